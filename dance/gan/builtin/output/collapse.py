"""Detects a generator that has collapsed, and the best one, which a run keeps in RUN/best.

The "fid_real" of a line is the FID of real images, the best to expect.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.commands import sample_command
from dance.gan.common.settings import BEST

Line = Mapping[str, Any]
_MAX_FID_RATIO = 3  # times the best FID so far, and that of real images
_MIN_VARIETY_RATIO = 0.25  # of the variety of real images, or of the run's earlier samples
_WARMUP_ROUNDS = 500  # rounds, before which a generator may still produce one grey image


def variety(images: Tensor) -> float:
    """Returns how much a pixel differs between images (n, c, h, w): the root of its mean variance."""
    return float(images.float().var(0, correction=0).mean().sqrt())


def collapse(line: Line, history: Sequence[Line], real_variety: float | None) -> str | None:
    """Returns in words how the generator of a line of metrics.jsonl has collapsed; None if it has not."""
    best_line = min(_comparable_lines(line, history), key=lambda old_line: old_line["fid"], default=None)
    if best_line is not None and line["fid"] > _MAX_FID_RATIO * max(best_line["fid"], line["fid_real"] or 0):
        return f"FID rose from {best_line['fid']:.3g} after round {best_line['round']} to {line['fid']:.3g}"
    if real_variety:
        reference_variety = real_variety
        reference_name = "real images"
    else:
        varieties = [old_line["variety"] for old_line in history if old_line.get("variety") is not None]
        reference_variety = max(varieties, default=0)
        reference_name = "earlier ones"
    if line["round"] >= _WARMUP_ROUNDS and line["variety"] < _MIN_VARIETY_RATIO * reference_variety:
        ratio = line["variety"] / reference_variety
        return f"its images are nearly all alike, with {ratio:.0%} of the variety of {reference_name}"
    return None


def is_best(line: Line, history: Sequence[Line]) -> bool:
    """Returns whether a line has the lowest FID so far; without an FID, whether it has not collapsed."""
    rivals = [old_line for old_line in _comparable_lines(line, history) if "collapsed" not in old_line]
    return "collapsed" not in line and all(line["fid"] <= old_line["fid"] for old_line in rivals)


def _comparable_lines(line: Line, history: Sequence[Line]) -> list[Line]:
    """Returns the earlier lines whose FID used the same real images and number of samples."""
    lines = []
    for old_line in history:
        if old_line.get("fid") is None or line["fid"] is None:
            continue
        if all(old_line.get(name) == line[name] for name in ("num_images", "num_real", "fid_real")):
            lines.append(old_line)
    return lines


def remedy(run: Path) -> str:
    """Returns what to do about a collapsed run."""
    advice = "train again with lower learning rates"
    best_folder = checkpoint.latest(run / BEST)
    if best_folder is None:
        return advice
    description = f"the best generator, of round {checkpoint.round_of(best_folder)}"
    config = checkpoint.config_of(best_folder, checkpoint.load(best_folder))
    return f"{sample_command(run / BEST, config)} uses {description}; or {advice}"
