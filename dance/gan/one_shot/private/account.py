"""The privacy budget of images, from the ledgers above them, below them and behind links.

An image is charged for the runs in all ledgers on its path, and is bound by all limits there. Runs on
different images do not add up, so a folder has spent as much as its most used image.

Budgets are counted in 1 / noise^2, where noise is the standard deviation of a run's Gaussian noise, because
this quantity adds up over runs.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path

from dance.base.write_text import escape_invisible, quote_for_shell
from dance.data.common.folder_tree import LEDGER
from dance.errors import DanceError
from dance.gan.builtin.process import say
from dance.gan.one_shot.private.budget import LEAST_EPSILON, compose, epsilon_of, noise_for
from dance.gan.one_shot.private.ledger import (
    Ledger,
    Limit,
    RunRecord,
    ledger_path,
    lock_ledgers,
    read_ledger,
    write_ledger,
)
from dance.gan.one_shot.private.stages import PrivacyParams

_noise_for = cache(noise_for)


class Account:
    """The ledgers that concern the images in a folder or file. Raises DanceError for a damaged one.

    `ledgers` has them by place. `places_by_path` has every path whose images may have a history of their own,
    with the places whose ledgers apply to it. `link_targets` has the files and folders elsewhere that links
    lead to.
    """

    def __init__(self, data: str | Path) -> None:
        self.place = os.path.realpath(data)
        self.link_targets: set[str] = set()
        self.places_by_path: dict[str, set[str]] = {}
        self._read_ledger = cache(read_ledger)
        # Limits above a link count as well as those above its target.
        self._walk({os.path.realpath(parent) for parent in Path(os.path.abspath(data)).parents})
        self.ledgers: dict[str, Ledger] = {}
        for place in sorted(set().union(*self.places_by_path.values())):
            ledger = self._read_ledger(place)
            if ledger is not None:
                self.ledgers[place] = ledger

    def _walk(self, parents: set[str]) -> None:
        """Fills `places_by_path` and `link_targets`. A path inherits the ledgers of every route to it."""
        stack = [(self.place, parents, False)]
        while stack:
            path, inherited_places, is_hidden = stack.pop()
            candidates = (*inherited_places, *_path_and_parents(path))
            places = {place for place in candidates if self._read_ledger(place) is not None}
            if path in self.places_by_path and places <= self.places_by_path[path]:
                continue  # this route adds no ledger, which also ends cycles of links
            self.places_by_path.setdefault(path, set()).update(places)
            for child, child_is_hidden in self._scan_folder(path, is_hidden):
                stack.append((child, places, child_is_hidden))

    def _scan_folder(self, folder: str, folder_is_hidden: bool) -> Iterator[tuple[str, bool]]:
        """Yields the paths in a folder that may have a history of their own, and whether they are hidden."""
        linked_files: set[str] = set()  # those that earlier runs read through links
        ledger = self._read_ledger(folder)
        if ledger is not None:
            for run in ledger.runs:
                if run.files is not None:
                    linked_files |= run.files
        for name in linked_files:
            yield os.path.join(folder, os.path.basename(name)), folder_is_hidden
        with suppress(OSError), os.scandir(folder) as entries:  # unreadable folders supply no images
            for entry in entries:
                is_hidden = folder_is_hidden or entry.name.startswith(".")
                if entry.name.endswith(LEDGER):
                    # The ledger's place is its path without the name and the "." or "/" before it.
                    yield entry.path.removesuffix(LEDGER)[:-1], is_hidden
                elif entry.is_symlink():
                    if not is_hidden and os.path.exists(entry.path):  # the reader follows no others
                        target = os.path.realpath(entry.path)
                        if self.place not in _path_and_parents(target):
                            self.link_targets.add(target)
                        yield target, False
                elif entry.is_dir():
                    yield entry.path, is_hidden

    def runs_at(self, path: str) -> dict[str, RunRecord]:
        """Returns the runs that have used the images at one of the paths; one in two ledgers counts once."""
        folder, name = os.path.split(path)
        records = {}
        for place in self.places_by_path[path]:
            for record in self.ledgers[place].runs:
                if record.files is None or (place == folder and name in record.files):
                    records[record.run] = record
        return records

    def runs(self) -> list[RunRecord]:
        """Returns the runs that have used any of the images, oldest first."""
        records: dict[str, RunRecord] = {}
        for path in self.places_by_path:
            records |= self.runs_at(path)
        return sorted(records.values(), key=lambda record: record.date)

    def total(self, delta: float) -> float:
        """Returns the epsilon, for this delta, that the most used image has spent."""
        total_noises = []
        for path in self.places_by_path:
            noises = self.noises_at(path)
            if noises:
                total_noises.append(compose(noises))
        if not total_noises:
            return 0.0
        return epsilon_of(min(total_noises), delta)

    def remaining_epsilon(self, delta: float) -> float:
        """Returns the largest epsilon, for this delta, of one more run on all of the images."""
        budget, _ = _find_tightest_limit([self])
        return _largest_epsilon(budget, delta)

    def noises_at(self, path: str) -> list[float]:
        """Returns the noise of each run that has used the images at one of the paths."""
        return [record.noise for record in self.runs_at(path).values()]

    def contains(self, path: str) -> bool:
        """Returns whether the images at a real path are among those of this account."""
        return any(parent in self.places_by_path for parent in _path_and_parents(path))

    def entries(self) -> dict[str, frozenset[str] | None]:
        """Returns the places whose ledgers record a run on these images, each with its `RunRecord.files`."""
        files: dict[str, set[str]] = {}
        for path in filter(os.path.isfile, self.link_targets):
            files.setdefault(os.path.dirname(path), set()).add(os.path.basename(path))
        entries: dict[str, frozenset[str] | None] = {
            folder: frozenset(names) for folder, names in files.items()
        }
        linked_folders = filter(os.path.isdir, self.link_targets)
        # Ledgers further down get the run too, for they go with their folder when that is moved.
        inner_places = self.ledgers.keys() & self.places_by_path.keys()
        for place in {self.place, *linked_folders, *inner_places}:
            entries[place] = None  # all of its images
        return entries


def _path_and_parents(path: str) -> Iterator[str]:
    yield path
    while os.path.dirname(path) != path:
        path = os.path.dirname(path)
        yield path


def _remaining_budget(limit: Limit, noises: Sequence[float]) -> float:
    """Returns the budget that is left under a limit after runs with these noises."""
    if not (limit.epsilon > 0 and 0 < limit.delta < 1):  # earlier versions stored limits without checks
        return 0.0
    budget = math.inf if limit.epsilon == math.inf else _noise_for(limit.epsilon, limit.delta) ** -2
    return max(0.0, budget - sum(noise**-2 for noise in noises))


def _find_tightest_limit(accounts: Sequence[Account]) -> tuple[float, Ledger | None]:
    """Returns the budget that each node, given by its account, may spend, and the ledger that decides."""
    min_budget = math.inf
    tightest_ledger = None
    for account in accounts:
        for path, places in account.places_by_path.items():
            noises = account.noises_at(path)
            for place in sorted(places):
                ledger = account.ledgers[place]
                if ledger.limit is None:
                    continue
                # Nodes that read the same images divide their budget.
                readers = [reader for reader in accounts if reader.contains(path)]
                budget = _remaining_budget(ledger.limit, noises) / len(readers)
                if budget <= min_budget:
                    min_budget = budget
                    tightest_ledger = ledger
    return min_budget, tightest_ledger


def _largest_epsilon(budget: float, delta: float) -> float:
    """Returns the largest epsilon with three digits that fits into `budget`; 0 if no run can have it."""
    if budget in (0, math.inf):
        return budget
    epsilon = epsilon_of(budget**-0.5, delta) * (1 + 1e-9)  # so that 0.999... is not rounded down
    if epsilon < LEAST_EPSILON:
        return 0.0
    third_digit = 10.0 ** (math.floor(math.log10(epsilon)) - 2)
    return float(f"{math.floor(epsilon / third_digit) * third_digit:.3g}")


def set_limit(data: str | Path, limit: tuple[float, float] | None) -> None:
    """Sets the epsilon and delta that each image in a folder or file may reach; None: no limit."""
    place = os.path.realpath(data)
    new_limit = None if limit is None else Limit(*limit)
    with lock_ledgers([place]):
        ledger = read_ledger(place) or Ledger(place)
        write_ledger(replace(ledger, limit=new_limit))


def check(places: Iterable[Path | None], params: PrivacyParams | None) -> None:
    """Raises DanceError if a run would exceed a limit.

    places: of each node's images, None where they have none. params: None for a run without noise.
    """
    paths = [place for place in places if place is not None]
    if params is None:  # no budget is divided between the nodes, so each path is read once
        paths = list(dict.fromkeys(paths))
    _check_accounts([Account(path) for path in paths], params)


def _check_accounts(accounts: Sequence[Account], params: PrivacyParams | None) -> None:
    """Raises DanceError if the run exceeds a limit; one without noise (no `params`) exceeds any limit."""
    budget, ledger = _find_tightest_limit(accounts)
    if ledger is None or ledger.limit is None:
        return
    if params is None:
        max_epsilon = _largest_epsilon(budget, ledger.limit.delta)
        reason = "this one adds no noise"
    else:
        if params.node_noise**-2 <= budget * (1 + 1e-6):  # with a tolerance for rounding
            return
        max_epsilon = _largest_epsilon(budget * params.node_noise_fraction**2, params.delta)
        reason = f"{_largest_epsilon(budget, params.delta):g} is left"
        if params.secure:
            reason += f"; with --secure-sums a run counts as {params.node_epsilon:.3g}, by a node's own noise"
    remedy = f"take --epsilon {max_epsilon:g} or less, or ask" if max_epsilon else "ask"
    raise DanceError(
        f"{escape_invisible(ledger.place)}: its owner allows epsilon {ledger.limit.epsilon:g} for all runs "
        f"together, and {reason}; {remedy} the owner (`dance data spent {quote_for_shell(ledger.place)}`)"
    )


def spend(places: Sequence[Path | None], params: PrivacyParams) -> None:
    """Records a run for each of these nodes in the ledgers of its images, under a new random id.

    Raises DanceError, before anything is written, if a limit would be exceeded or a ledger is read-only.
    """
    paths = [place for place in places if place is not None]
    if len(paths) < len(places):
        say("no ledger: these images were not read from a path, so runs on them are not added up")
    places_to_lock: set[str] = set()
    for account in map(Account, paths):
        places_to_lock.update(account.entries())
        places_to_lock.update(ledger.place for ledger in account.ledgers.values() if ledger.limit is not None)
    with lock_ledgers(places_to_lock):
        accounts = [Account(place) for place in paths]  # read again under the lock
        _check_accounts(accounts, params)
        for ledger in _append_run(accounts, params):
            write_ledger(ledger)


def _append_run(accounts: Sequence[Account], params: PrivacyParams) -> list[Ledger]:
    """Returns the ledgers that change, with a new record per account. Nothing is written yet."""
    ledgers: dict[str, Ledger] = {}
    for account in accounts:
        record = RunRecord(
            run=os.urandom(16).hex(),
            date=time.strftime("%Y-%m-%d %H:%M:%S"),
            epsilon=params.node_epsilon,
            delta=params.delta,
            noise=params.node_noise,
        )
        for place, files in account.entries().items():
            if not _is_writable(place, account):
                continue
            if place not in ledgers:
                ledgers[place] = read_ledger(place) or Ledger(place)
            runs = (*ledgers[place].runs, replace(record, files=files))
            ledgers[place] = replace(ledgers[place], runs=runs)
    return list(ledgers.values())


def _is_under_limit(place: str) -> bool:
    """Returns whether the ledger of this place, or of a folder above it, has a limit."""
    ledgers = map(read_ledger, _path_and_parents(place))
    return any(ledger is not None and ledger.limit is not None for ledger in ledgers)


def _is_writable(place: str, account: Account) -> bool:
    """Returns False for a read-only link target without a limit; other read-only places raise DanceError."""
    if os.access(os.path.dirname(os.path.realpath(ledger_path(place))), os.W_OK):
        return True
    if place == account.place or _is_under_limit(place):
        raise DanceError(
            f"{escape_invisible(ledger_path(place))} cannot be written; get permission to write there"
        )
    say(
        f"{escape_invisible(place)} is read-only: only the ledger of {escape_invisible(account.place)} shows "
        f"this run"
    )
    return False
