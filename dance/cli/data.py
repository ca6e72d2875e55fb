"""The commands `dance data list`, `fetch` and `spent`.

`Account` is imported late, since it needs torch.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dance.base.write_text import escape_invisible, quote_for_shell
from dance.cli.dispatch import Command, NoConfig, dispatch
from dance.cli.parsing import parse
from dance.data.common.folder_tree import LEDGER
from dance.data.sets import cells, labs
from dance.data.sets.sources import available, fetch

if TYPE_CHECKING:
    from dance.gan.one_shot.private.account import Account


def _list_datasets(arguments: list[str]) -> int:
    parse(NoConfig, "dance data list", "List the built-in data sets and their folders.", arguments)
    for dataset in available():
        print(f"{dataset.name:<15}{dataset.title}")
        if dataset.folder is None:
            print(f"{'':<15}not downloaded; `dance data fetch {dataset.name}`")
        else:
            print(f"{'':<15}{dataset.folder}")
    for name, title in ((cells.NAME, cells.TITLE), (labs.NAME, labs.TITLE)):
        print(f"{name:<15}{title}")
        print(f"{'':<15}`dance data fetch {name}` downloads them if need be, and names their folders")
    print("\nYour own data: --data PATH of a folder of images (sub-folders are classes) or a file of arrays")
    print("(.npz, .npy, .pt ...); see help(dance.data.load). --partition folders: one folder per node.")
    return 0


@dataclass(frozen=True, kw_only=True)
class FetchConfig:
    name: str
    """labs, cells, mnist, fashion-mnist or cifar10"""


def _fetch_dataset(arguments: list[str]) -> int:
    description = """Download a data set into $DANCE_DATA/NAME or the cache folder, and verify its SHA-256.
Files that are complete are kept.

example:
  dance data fetch fashion-mnist"""
    config = parse(FetchConfig, "dance data fetch", description, arguments)
    folder = fetch(config.name)
    print(f"{config.name} is in {folder}")
    if config.name == cells.NAME:
        folders = " ".join(quote_for_shell(folder / site) for site in cells.SITES)
        print(f"{cells.CREDITS}\nTo train on them: dance fit {folders} --turn --out run")
    if config.name == labs.NAME:
        folders = " ".join(quote_for_shell(folder / site) for site in labs.TRAINED_CLASSES)
        print(f"{labs.CREDITS}\nTo train on them: dance fit {folders} --labels --turn --out run")
    return 0


@dataclass(frozen=True, kw_only=True)
class SpentConfig:
    data: str
    """Folder or file of images, as given to --data, or a folder above or below it."""
    limit: float | None = None
    """Maximum total epsilon of each image there over all runs; a run that would exceed it is refused. 0
    allows no run."""
    delta: float = 1e-5
    """Delta of the limit, and of the printed totals."""


def _show_budget(arguments: list[str]) -> int:
    description = """Show the runs with --epsilon that have used these images, and the budget spent on the
most used image. Runs are recorded in privacy.json next to the images; parent folders and subfolders count.

examples:
  dance data spent photos
  dance data spent photos --limit 3"""
    config = parse(SpentConfig, "dance data spent", description, arguments)
    from dance.gan.one_shot.private.account import Account, set_limit
    from dance.gan.one_shot.private.terms import checked_delta

    delta = checked_delta(config.delta)
    path = os.path.expanduser(config.data)
    remedy = "give the folder or file of the images"
    if not os.path.exists(path):
        raise ValueError(f"{escape_invisible(config.data)} does not exist; {remedy}")
    if os.path.isfile(path) and path.endswith(LEDGER):
        raise ValueError(f"{escape_invisible(config.data)} is a ledger; {remedy}")
    if config.limit is not None:
        if not config.limit >= 0:  # also refuses NaN
            raise ValueError(f"--limit: expected an epsilon of 0 or more, for example 3, got {config.limit}")
        set_limit(path, (config.limit, delta))
    account = Account(path)
    _print_account(account, delta)
    if config.limit is not None and account.link_targets:
        link_target = min(account.link_targets)
        print(
            escape_invisible(f"links lead to {link_target}; to bind runs that name it, set a limit there too")
        )
    return 0


def _print_account(account: Account, delta: float) -> None:
    """Prints the recorded runs, their total epsilon at `delta`, the limits, and the epsilon that is left."""
    for run in account.runs():
        path = next(path for path, ledger in account.ledgers.items() if run in ledger.runs)
        print(escape_invisible(f"{run.date}  epsilon {run.epsilon:.3g}, delta {run.delta:g}  in {path}"))
    print(f"together: epsilon {account.total(delta):.3g}, delta {delta:g}, for the most used image")
    limits = {path: ledger.limit for path, ledger in account.ledgers.items() if ledger.limit is not None}
    for path, limit in limits.items():
        print(escape_invisible(f"allowed: epsilon {limit.epsilon:g}, delta {limit.delta:g} in {path}"))
    if limits:
        print(f"{account.remaining_epsilon(delta):g} is left for one more run on all of these images")


COMMANDS = {
    "list": Command("list the built-in data sets and their folders", _list_datasets),
    "fetch": Command("download labs, cells, mnist, fashion-mnist or cifar10", _fetch_dataset),
    "spent": Command("show or limit the privacy budget of images", _show_budget),
}


def choose_command(arguments: list[str]) -> int:
    return dispatch("dance data", COMMANDS, arguments)
