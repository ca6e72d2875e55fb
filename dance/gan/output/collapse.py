"""Detects a generator that has collapsed, and keeps the best one of a run in RUN/best."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from dance.gan.output import checkpoint
from dance.gan.output.commands import sample_command

BEST = "best"
Line = Mapping[str, Any]
_WORSE = 3  # times the best FID so far, and that of real images
_ALIKE = 0.25  # of the variety of real images, or of the run's earlier samples
_UNTRAINED = 500  # rounds, before which a generator may still produce one grey image


def variety(images: Tensor) -> float:
    """Returns how much a pixel differs between images (n, c, h, w): the root of its mean variance."""
    return float(images.float().var(0, correction=0).mean().sqrt())


def collapse(line: Line, earlier: Sequence[Line], real_variety: float | None) -> str | None:
    """Returns in words how the generator of a line of metrics.jsonl has collapsed; None if it has not."""
    best = min(_comparable(line, earlier), key=lambda each: each["fid"], default=None)
    if best is not None and line["fid"] > _WORSE * max(best["fid"], line["fid_real"] or 0):
        return f"FID rose from {best['fid']:.3g} after round {best['round']} to {line['fid']:.3g}"
    usual = real_variety or max((each.get("variety") or 0 for each in earlier), default=0)
    if line["round"] >= _UNTRAINED and line["variety"] < _ALIKE * usual:
        whose = "real images" if real_variety else "earlier ones"
        return (
            f"its images are nearly all alike, with {line['variety'] / usual:.0%} of the variety of {whose}"
        )
    return None


def is_best(line: Line, earlier: Sequence[Line]) -> bool:
    """Returns whether a line has the lowest FID so far; without an FID, whether it has not collapsed."""
    sound = [each for each in _comparable(line, earlier) if "collapsed" not in each]
    return "collapsed" not in line and all(line["fid"] <= each["fid"] for each in sound)


def _comparable(line: Line, earlier: Sequence[Line]) -> list[Line]:
    """Returns the earlier lines whose FID used the same real images and number of samples."""
    same = ("num_images", "num_real", "fid_real")
    scored = [each for each in earlier if each.get("fid") is not None and line["fid"] is not None]
    return [each for each in scored if all(each.get(name) == line[name] for name in same)]


def keep(run: Path, state: Mapping[str, Tensor], meta: Mapping[str, Any], done: int) -> None:
    """Replaces the generator in RUN/best, which `load_generator` reads as it does a checkpoint."""
    checkpoint.save(run / BEST, 0, state, {**meta, checkpoint.GENERATOR_ONLY: True}, round=done, keep=1)


def remedy(run: Path) -> str:
    """Returns what to do about a collapsed run."""
    again = "train again with lower learning rates"
    if (kept := checkpoint.latest(run / BEST, 0)) is None:
        return again
    best = f"the best generator, of round {checkpoint.round_of(kept)}"
    config = checkpoint.config_of(kept, checkpoint.load(kept, 0))
    return f"{sample_command(run / BEST, config)} uses {best}; or {again}"
