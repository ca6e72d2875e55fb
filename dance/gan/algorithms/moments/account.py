"""The privacy budget of images, from all ledgers above them, below them and behind links.

An image has spent the runs in all ledgers on its way, and is bound by all limits there. Runs on different
images do not add up, so a folder has spent as much as its most used image.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from dance.base.write_text import in_shell, visible
from dance.data.folder_tree import LEDGER
from dance.errors import DanceError
from dance.gan.algorithms.moments.budget import LEAST_EPSILON, epsilon_of, noise_for, together
from dance.gan.algorithms.moments.ledger import Ledger, Spent, locked, path_of, read, write
from dance.gan.algorithms.moments.stages import Terms
from dance.gan.output.progress import say

_noise_for = cache(noise_for)


@dataclass(frozen=True)
class _Balance:
    """Of the images at one path: the noise of each run that has used them, and the ledgers with limits."""

    noises: tuple[float, ...]
    limited: tuple[Ledger, ...]

    def rest(self, ledger: Ledger) -> float:
        """Returns what is left of a ledger's limit as 1 / noise^2, which adds up over runs."""
        epsilon, delta = ledger.limit or (math.inf, 0.5)
        if not (epsilon > 0 and 0 < delta < 1):  # also what earlier versions stored unchecked
            return 0.0
        whole = math.inf if epsilon == math.inf else _noise_for(epsilon, delta) ** -2
        return max(0.0, whole - sum(noise**-2 for noise in self.noises))


class Account:
    """The ledgers that concern the images in a folder or file. Raises DanceError for a damaged one.

    ledgers: by place; places are real paths. linked: the files and folders elsewhere that links lead to.
    """

    def __init__(self, data: str | Path) -> None:
        self.place = os.path.realpath(data)
        self.linked: set[str] = set()
        self._read = cache(read)
        self._over: dict[str, set[str]] = {}  # by path: the places whose ledgers apply to it
        # Limits above a link count as well as those above its target.
        todo = [(self.place, {os.path.realpath(each) for each in Path(os.path.abspath(data)).parents}, False)]
        while todo:
            path, above, hidden = todo.pop()
            over = {each for each in (*above, *_upwards(path)) if self._read(each)}
            if path not in self._over or not over <= self._over[path]:
                self._over.setdefault(path, set()).update(over)
                todo += [(each, over, hides) for each, hides in self._inside(path, hidden)]
        places = sorted(set().union(*self._over.values()))
        self.ledgers = {place: ledger for place in places if (ledger := self._read(place))}

    def _inside(self, folder: str, hidden: bool) -> Iterator[tuple[str, bool]]:
        """Yields the paths in a folder that may have a history of their own, and whether they are hidden."""
        runs = ledger.runs if (ledger := self._read(folder)) else ()
        for name in {name for run in runs for name in run.files or ()}:
            yield os.path.join(folder, os.path.basename(name)), hidden
        with suppress(OSError), os.scandir(folder) as entries:  # what cannot be read holds no image either
            for entry in entries:
                hides = hidden or entry.name.startswith(".")
                if entry.name.endswith(LEDGER):
                    yield entry.path.removesuffix(LEDGER)[:-1], hides
                elif entry.is_symlink():
                    if not hides and os.path.exists(entry.path):  # the reader follows no others
                        target = os.path.realpath(entry.path)
                        self.linked |= set() if self.place in _upwards(target) else {target}
                        yield target, False
                elif entry.is_dir():
                    yield entry.path, hides

    def runs_at(self, path: str) -> dict[str, Spent]:
        """Returns the runs that have used the images at one of the paths; one in two ledgers counts once."""
        folder, name = os.path.split(path)
        return {
            run.run: run
            for place in self._over[path]
            for run in self.ledgers[place].runs
            if run.files is None or (place == folder and name in run.files)
        }

    def runs(self) -> list[Spent]:
        """Returns the runs that have used any of the images, oldest first."""
        found = {name: run for path in self._over for name, run in self.runs_at(path).items()}
        return sorted(found.values(), key=lambda run: run.date)

    def total(self, delta: float) -> float:
        """Returns the epsilon, for this delta, that the most used image has spent."""
        noises = [together(each.noises) for each in map(self._balance, self._over) if each.noises]
        return epsilon_of(min(noises), delta) if noises else 0.0

    def left(self, delta: float) -> float:
        """Returns the largest epsilon, for this delta, of one more run on all of the images."""
        return _epsilon(_tightest([self])[0], delta)

    def _balance(self, path: str) -> _Balance:
        ledgers = (self.ledgers[place] for place in sorted(self._over[path]))
        noises = tuple(run.noise for run in self.runs_at(path).values())
        return _Balance(noises, tuple(ledger for ledger in ledgers if ledger.limit is not None))

    def entries(self) -> dict[str, frozenset[str] | None]:
        """Returns the places that a run on these images is entered at, each with its `Spent.files`."""
        files: dict[str, set[str]] = {}
        for path in filter(os.path.isfile, self.linked):
            files.setdefault(os.path.dirname(path), set()).add(os.path.basename(path))
        # Ledgers further down get the run too, for they go with their folder when that is moved.
        whole = {self.place, *filter(os.path.isdir, self.linked), *(self.ledgers.keys() & self._over.keys())}
        return {folder: frozenset(names) for folder, names in files.items()} | dict.fromkeys(whole)


def _upwards(path: str) -> Iterator[str]:
    """Yields an absolute path and the folders above it."""
    yield path
    while path != (path := os.path.dirname(path)):
        yield path


def _tightest(accounts: Sequence[Account]) -> tuple[float, Ledger | None]:
    """Returns what each of these nodes may spend, as 1 / noise^2, and the ledger whose limit decides."""
    found: tuple[float, Ledger | None] = math.inf, None
    for account in accounts:
        for path in account._over:
            balance = account._balance(path)
            for ledger in balance.limited:
                users = sum(not other._over.keys().isdisjoint(_upwards(path)) for other in accounts)
                if (rest := balance.rest(ledger) / users) <= found[0]:
                    found = rest, ledger
    return found


def _epsilon(rest: float, delta: float) -> float:
    """Returns the largest epsilon with three digits that fits into `rest`; 0 if no run can have it."""
    if rest in (0, math.inf):
        return rest
    epsilon = epsilon_of(rest**-0.5, delta) * (1 + 1e-9)
    if epsilon < LEAST_EPSILON:
        return 0.0
    unit = 10.0 ** (math.floor(math.log10(epsilon)) - 2)
    return float(f"{math.floor(epsilon / unit) * unit:.3g}")


def allow(data: str | Path, limit: tuple[float, float] | None) -> None:
    """Sets the epsilon and delta that each image in a folder or file may reach; None: no limit."""
    with locked([place := os.path.realpath(data)]):
        write(replace(read(place) or Ledger(place), limit=limit))


def check(places: Iterable[Path | None], terms: Terms | None) -> None:
    """Raises DanceError if a run would pass a limit.

    places: of each node's images, None where they have none. terms: None for a run without noise.
    """
    known = [place for place in places if place is not None]
    _check([Account(place) for place in (known if terms else dict.fromkeys(known))], terms)


def _check(accounts: Sequence[Account], terms: Terms | None) -> None:
    rest, ledger = _tightest(accounts)
    if ledger is None or ledger.limit is None or (terms and terms.own_noise**-2 <= rest * (1 + 1e-6)):
        return
    delta = terms.delta if terms else ledger.limit[1]
    most = _epsilon(rest * (terms.part_of_noise**2 if terms else 1), delta)
    why = f"{_epsilon(rest, delta):g} is left" if terms else "this one adds no noise"
    if terms and terms.secure:
        why += f"; with --secure-sums a run counts as {terms.own_epsilon:.3g}, by a node's own noise"
    remedy = f"take --epsilon {most:g} or less, or ask" if most else "ask"
    raise DanceError(
        f"{visible(ledger.place)}: its owner allows epsilon {ledger.limit[0]:g} for all runs together, and "
        f"{why}; {remedy} the owner (`dance data spent {in_shell(ledger.place)}`)"
    )


def spend(places: Sequence[Path | None], terms: Terms) -> None:
    """Enters a run for each of these nodes into the ledgers of its images, under names made here.

    Raises DanceError, before anything is written, if a limit would be passed or a ledger is read-only.
    """
    known = [place for place in places if place is not None]
    if len(known) < len(places):
        say("no ledger: these images were not read from a path, so runs on them are not added up")
    needed: set[str] = set()
    for account in map(Account, known):
        needed |= {*account.entries(), *(each.place for each in account.ledgers.values() if each.limit)}
    with locked(needed):
        accounts = [Account(place) for place in known]  # as they are now that nobody else can write
        _check(accounts, terms)
        changed: dict[str, Ledger] = {}
        for account in accounts:
            date = time.strftime("%Y-%m-%d %H:%M:%S")
            run = Spent(os.urandom(16).hex(), date, terms.own_epsilon, terms.delta, terms.own_noise)
            for place, files in account.entries().items():
                if _is_writable(place, account):
                    ledger = changed.get(place) or read(place) or Ledger(place)
                    changed[place] = replace(ledger, runs=(*ledger.runs, replace(run, files=files)))
        for ledger in changed.values():
            write(ledger)


def _is_writable(place: str, account: Account) -> bool:
    """Returns False for a read-only target of links without a limit. Raises DanceError for other such."""
    if os.access(os.path.dirname(os.path.realpath(path_of(place))), os.W_OK):
        return True
    if place == account.place or any(each.limit for each in map(read, _upwards(place)) if each):
        raise DanceError(f"{visible(path_of(place))} cannot be written; get permission to write there")
    say(f"{visible(place)} is read-only: only the ledger of {visible(account.place)} shows this run")
    return False
