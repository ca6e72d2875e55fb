"""The command `dance data spent`: the privacy budget that images have spent, and their limit."""

from __future__ import annotations

import os
from dataclasses import dataclass

from dance.base.write_text import visible
from dance.cli.parsing import parse


@dataclass(frozen=True, kw_only=True)
class SpentConfig:
    data: str
    """Folder or file of images, as given to --data, or a folder above or below it."""
    limit: float | None = None
    """Maximum total epsilon of each image there over all runs; a run that would exceed it is refused. 0
    allows no run."""
    delta: float = 1e-5
    """Delta of the limit, and of the printed totals."""


def spent(arguments: list[str]) -> int:
    description = """Show the runs with --epsilon that have used these images, and the budget spent on the
most used image. Runs are recorded in privacy.json next to the images; parent folders and subfolders count.

examples:
  dance data spent photos
  dance data spent photos --limit 3"""
    config = parse(SpentConfig, "dance data spent", description, arguments)
    from dance.data.folder_tree import LEDGER
    from dance.gan.algorithms.moments.account import Account, allow
    from dance.gan.algorithms.moments.terms import checked_delta

    place, delta = os.path.expanduser(config.data), checked_delta(config.delta)
    if not os.path.exists(place) or (os.path.isfile(place) and place.endswith(LEDGER)):
        what = "is a ledger" if os.path.exists(place) else "does not exist"
        raise ValueError(f"{visible(config.data)} {what}; give the folder or file of the images")
    if config.limit is not None:
        if not config.limit >= 0:
            raise ValueError(f"--limit: expected an epsilon of 0 or more, for example 3, got {config.limit}")
        allow(place, (config.limit, delta))
    account = Account(place)
    for run in account.runs():
        where = next(place for place, ledger in account.ledgers.items() if run in ledger.runs)
        print(visible(f"{run.date}  epsilon {run.epsilon:.3g}, delta {run.delta:g}  in {where}"))
    print(f"together: epsilon {account.total(delta):.3g}, delta {delta:g}, for the most used image")
    limits = {place: ledger.limit for place, ledger in account.ledgers.items() if ledger.limit is not None}
    for place, limit in limits.items():
        print(visible(f"allowed: epsilon {limit[0]:g}, delta {limit[1]:g} in {place}"))
    if limits:
        print(f"{account.left(delta):g} is left for one more run on all of these images")
    if config.limit is not None and account.linked:
        print(
            visible(f"links lead to {min(account.linked)}; to bind runs that name it, set a limit there too")
        )
    return 0
