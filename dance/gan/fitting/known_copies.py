"""Whether a run's own scores have found training images among its samples. Such a run gives no samples."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from dance.base.write_text import quote_for_shell
from dance.data.common.reading import reading
from dance.gan.common.settings import BEST
from dance.gan.fitting.findings import ClassCopies
from dance.gan.fitting.history import History
from dance.gan.scores.at_sites.table import SiteScores
from dance.gan.scores.copies import estimate_share_error
from dance.gan.styled.runs import RunInfo

_MAX_COPIES = 0.05
_EVALUATION = "evaluation.json"  # which `dance train` has written until version 0.13
_REMEDY = (
    "train a new run for fewer steps or on more images. To draw all the same, pass --allow-copies "
    "(allow_copies=True), and let the sites run `dance check`"
)


def has_copies(scores: SiteScores) -> bool:
    return _is_high(scores.copies or 0, scores.copies_error or 0)


def describe_class_copies(rows: Sequence[ClassCopies]) -> list[str]:
    return [
        f"{row.share:.0%} of {row.site}'s samples of the class {row.class_name!r} copy its training images"
        for row in rows
        if _is_high(row.share, estimate_share_error(row.share, row.count))
    ]


def describe_copies(history: History, info: RunInfo, step: int) -> list[str]:
    """Returns what the sites have found at their last scores up to this step."""
    texts = []
    for rank, site in enumerate(info.sites, 1):
        steps = [each for each, scores in history.scores.items() if each <= step and rank in scores.sites]
        if steps and has_copies(row := history.scores[max(steps)].sites[rank]):
            text = f"{row.copies:.0%} of {site.name}'s samples copy its training images"
            texts.append(f"at step {max(steps):,}, {text}")
    if history.scores and (last_step := max(history.scores)) <= step:
        texts += [f"at step {last_step:,}, {x}" for x in describe_class_copies(history.findings.class_copies)]
    return texts


def refuse_copies(run: Path, info: RunInfo, step: int) -> None:
    """Raises ValueError for all styles and classes, since they share the weights that hold the images."""
    history = History.read(run, info)
    if texts := describe_copies(history, info, step):
        is_best_sound = history.best_step and not describe_copies(history, info, history.best_step)
        other = f"take {quote_for_shell(run / BEST)}, or " if is_best_sound else ""
        raise ValueError(f"{run} would give real images: {texts[0]}; {other}{_REMEDY}")


def refuse_judged_copies(run: Path) -> None:
    """As `refuse_copies`, for a run of `dance train`."""
    if not (run / _EVALUATION).is_file():
        return
    with reading(run / _EVALUATION, "restore or remove it"):
        rows = json.loads((run / _EVALUATION).read_bytes())["rows"].values()
        shares = [(row.get("copies") or 0, row["num_images"]) for row in rows]
    for share, count in shares:
        if _is_high(share, estimate_share_error(share, count)):
            raise ValueError(
                f"{run} would give real images: {share:.0%} of its samples copy training images; {_REMEDY}"
            )


def _is_high(share: float, error: float) -> bool:
    return share - 2 * error > _MAX_COPIES
