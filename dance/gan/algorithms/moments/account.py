"""The privacy budget of images, from the ledgers above them, below them and behind links.

A ledger is FOLDER/privacy.json, or FILE.privacy.json beside a file of arrays (docs/privacy.md). An image is
charged for the runs in all ledgers on its path, and is bound by all limits there. Runs on different images do
not add up, so a folder has spent as much as its most used image.
"""

from __future__ import annotations

import fcntl
import json
import math
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

from dance.base.files import write_atomic
from dance.base.write_text import in_shell, visible
from dance.data.folder_tree import LEDGER
from dance.errors import DanceError
from dance.gan.algorithms.moments.budget import LEAST_EPSILON, epsilon_of, noise_for, together
from dance.gan.algorithms.moments.stages import PrivacyParams
from dance.gan.config.process import say

_noise_for = cache(noise_for)
_VERSION = 1


@dataclass(frozen=True)
class _Balance:
    """For the images at one path: the noise of each run that used them, and the ledgers with limits."""

    noises: tuple[float, ...]
    limited: tuple[Ledger, ...]

    def rest(self, ledger: Ledger) -> float:
        """Returns a ledger's remaining budget as 1 / noise^2, which adds up over runs."""
        epsilon, delta = ledger.limit or (math.inf, 0.5)
        if not (epsilon > 0 and 0 < delta < 1):  # earlier versions stored limits without checking them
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
        self._read = cache(read_ledger)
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
        with suppress(OSError), os.scandir(folder) as entries:  # unreadable folders supply no images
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
        """Returns the places whose ledgers record a run on these images, each with its `Spent.files`."""
        files: dict[str, set[str]] = {}
        for path in filter(os.path.isfile, self.linked):
            files.setdefault(os.path.dirname(path), set()).add(os.path.basename(path))
        # Ledgers further down get the run too, for they go with their folder when that is moved.
        whole = {self.place, *filter(os.path.isdir, self.linked), *(self.ledgers.keys() & self._over.keys())}
        return {folder: frozenset(names) for folder, names in files.items()} | dict.fromkeys(whole)


def _upwards(path: str) -> Iterator[str]:
    yield path
    while path != (path := os.path.dirname(path)):
        yield path


def _tightest(accounts: Sequence[Account]) -> tuple[float, Ledger | None]:
    """Returns the budget of each of these nodes, as 1 / noise^2, and the ledger whose limit decides."""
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
        write_ledger(replace(read_ledger(place) or Ledger(place), limit=limit))


def check(places: Iterable[Path | None], params: PrivacyParams | None) -> None:
    """Raises DanceError if a run would exceed a limit.

    places: of each node's images, None where they have none. params: None for a run without noise.
    """
    known = [place for place in places if place is not None]
    _check([Account(place) for place in (known if params else dict.fromkeys(known))], params)


def _check(accounts: Sequence[Account], params: PrivacyParams | None) -> None:
    rest, ledger = _tightest(accounts)
    if ledger is None or ledger.limit is None or (params and params.own_noise**-2 <= rest * (1 + 1e-6)):
        return
    delta = params.delta if params else ledger.limit[1]
    most = _epsilon(rest * (params.part_of_noise**2 if params else 1), delta)
    why = f"{_epsilon(rest, delta):g} is left" if params else "this one adds no noise"
    if params and params.secure:
        why += f"; with --secure-sums a run counts as {params.own_epsilon:.3g}, by a node's own noise"
    remedy = f"take --epsilon {most:g} or less, or ask" if most else "ask"
    raise DanceError(
        f"{visible(ledger.place)}: its owner allows epsilon {ledger.limit[0]:g} for all runs together, and "
        f"{why}; {remedy} the owner (`dance data spent {in_shell(ledger.place)}`)"
    )


def spend(places: Sequence[Path | None], params: PrivacyParams) -> None:
    """Records a run for each of these nodes in the ledgers of its images, under a new random id.

    Raises DanceError, before anything is written, if a limit would be exceeded or a ledger is read-only.
    """
    known = [place for place in places if place is not None]
    if len(known) < len(places):
        say("no ledger: these images were not read from a path, so runs on them are not added up")
    needed: set[str] = set()
    for account in map(Account, known):
        needed |= {*account.entries(), *(each.place for each in account.ledgers.values() if each.limit)}
    with locked(needed):
        accounts = [Account(place) for place in known]  # read again under the lock
        _check(accounts, params)
        changed: dict[str, Ledger] = {}
        for account in accounts:
            date = time.strftime("%Y-%m-%d %H:%M:%S")
            run = Spent(os.urandom(16).hex(), date, params.own_epsilon, params.delta, params.own_noise)
            for place, files in account.entries().items():
                if _is_writable(place, account):
                    ledger = changed.get(place) or read_ledger(place) or Ledger(place)
                    changed[place] = replace(ledger, runs=(*ledger.runs, replace(run, files=files)))
        for ledger in changed.values():
            write_ledger(ledger)


def _is_writable(place: str, account: Account) -> bool:
    """Returns False for a read-only link target without a limit; other read-only places raise DanceError."""
    if os.access(os.path.dirname(os.path.realpath(path_of(place))), os.W_OK):
        return True
    if place == account.place or any(each.limit for each in map(read_ledger, _upwards(place)) if each):
        raise DanceError(f"{visible(path_of(place))} cannot be written; get permission to write there")
    say(f"{visible(place)} is read-only: only the ledger of {visible(account.place)} shows this run")
    return False


@dataclass(frozen=True)
class Spent:
    """A run in a ledger.

    run: a random name, made at the node. noise: the deviation of one message that reveals as much as all of
    the run's. files: those in the ledger's folder that the run read through links; None: all below it.
    """

    run: str
    date: str
    epsilon: float
    delta: float
    noise: float
    files: frozenset[str] | None = None


@dataclass(frozen=True)
class Ledger:
    """The ledger of a folder or file. limit: the epsilon and delta that each image may reach, or None."""

    place: str
    runs: tuple[Spent, ...] = ()
    limit: tuple[float, float] | None = None


def path_of(place: str) -> str:
    return os.path.join(place, LEDGER) if os.path.isdir(place) else f"{place}.{LEDGER}"


def read_ledger(place: str) -> Ledger | None:
    """Returns the ledger of a folder or file, None if it has none. Raises DanceError for a damaged one."""
    if not os.path.lexists(path := path_of(place)):
        return None
    try:
        found = json.loads(Path(path).read_text(encoding="utf-8"))
        if found["version"] != _VERSION:
            raise ValueError(f"version {found['version']}")
        runs, limit = tuple(_spent(**run) for run in found["runs"]), found["limit"]
        if not all(0 < run.noise < math.inf for run in runs):
            raise ValueError("a run without noise")
        return Ledger(
            place, runs, None if limit is None else (float(limit["epsilon"]), float(limit["delta"]))
        )
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DanceError(
            f"{visible(path)} cannot be read ({error}), so the budget of these images is unknown; restore it "
            "from a copy"
        ) from None


def _spent(run: Any, date: Any, epsilon: Any, delta: Any, noise: Any, files: Any = None) -> Spent:
    some = None if files is None else frozenset(map(str, files))
    return Spent(str(run), str(date), float(epsilon), float(delta), float(noise), some)


def write_ledger(ledger: Ledger) -> None:
    """Replaces the file. Raises DanceError if that is not possible."""
    limit = None if ledger.limit is None else dict(zip(("epsilon", "delta"), ledger.limit, strict=True))
    runs = [{name: value for name, value in vars(run).items() if value is not None} for run in ledger.runs]
    text = json.dumps({"version": _VERSION, "limit": limit, "runs": runs}, indent=1, default=sorted)
    path = path_of(ledger.place)
    try:
        write_atomic(Path(os.path.realpath(path)), f"{text}\n".encode())
    except DanceError as error:
        raise DanceError(
            f"{visible(path)} cannot be written ({error.__cause__}); get permission to write there"
        ) from error


@contextmanager
def locked(places: Iterable[str]) -> Iterator[None]:
    """Keeps other processes from changing these ledgers, where the file system has locks."""
    with ExitStack() as stack:
        for folder in sorted({os.path.dirname(path_of(place)) for place in places}):  # one order: no deadlock
            try:
                handle = os.open(folder, os.O_RDONLY)
            except OSError as error:
                text = f"{visible(folder)} cannot be opened ({error.strerror}); check the path"
                raise DanceError(text) from None
            stack.callback(os.close, handle)
            with suppress(OSError):
                fcntl.flock(handle, fcntl.LOCK_EX)
        yield
