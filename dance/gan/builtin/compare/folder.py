"""Reads the settings, the state and the metrics of a run from its folder."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.data_paths import reveal_data
from dance.gan.builtin.config.settings import OUTPUT_AND_BUDGET_FIELDS
from dance.gan.builtin.output.files import read_metrics

DIVERGED_FILE = "diverged.json"  # equal settings would end in NaN again


@dataclass(frozen=True)
class Finished:
    """A run with its summary.json and metrics.jsonl. The summary of one that has diverged is an "error"."""

    label: str
    folder: Path
    config: RunConfig
    summary: Mapping[str, Any]
    lines: Sequence[Mapping[str, Any]]


def read_run(folder: Path, label: str = "") -> Finished:
    """Raises DanceError if ``folder`` has no settings. A run that has not ended counts as stopped."""
    values = _read_object(folder / "config.json")
    if not values:
        raise DanceError(f"compare: {folder} has no config.json; give the --out folder of `dance train`")
    config = RunConfig.from_json(reveal_data(values, folder))
    lines = read_metrics(folder / "metrics.jsonl")
    summary = _read_object(folder / DIVERGED_FILE) or _read_object(folder / "summary.json")
    if not summary and lines:
        summary = {**lines[-1], "rounds": lines[-1]["round"], "interrupted": True}
    return Finished(label or config.algorithm, folder, config, summary, lines)


def find_state(config: RunConfig) -> Literal["new", "begun", "done"]:
    """Returns how far the run of ``config`` is. It is new if its folder holds one with other settings."""
    try:
        run = read_run(config.folder)
    except (DanceError, ValueError):
        return "new"
    config = replace(config, num_classes=config.num_classes or run.config.num_classes)
    if drop_limits(run.config) != drop_limits(config):
        return "new"
    is_spent = not run.summary.get("interrupted") and measure_progress(run.summary, config) >= 1
    return "done" if is_spent or "error" in run.summary else "begun"


def measure_progress(metrics: Mapping[str, Any], config: RunConfig) -> float:
    """Returns the largest spent share of any budget, by summary.json or a line of metrics.jsonl."""
    seconds = metrics.get("virtual_s") if config.simulate else metrics.get("seconds", metrics.get("wall_s"))
    budgets = (
        (metrics.get("rounds", metrics.get("round")), config.rounds),
        (metrics.get("bytes_per_node"), 1e6 * (config.megabytes or 0)),
        (seconds, config.virtual_seconds),
    )
    return min(1.0, max(float(spent or 0) / limit for spent, limit in budgets if limit))


def drop_limits(config: RunConfig) -> RunConfig:
    """Resets the settings that change no round. The megabytes of the Gaussians size their messages."""
    names = set(OUTPUT_AND_BUDGET_FIELDS) - ({"megabytes"} if config.algorithm == "gaussians" else set())
    return replace(config, **{name: getattr(RunConfig, name) for name in names})


def _read_object(path: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(path.read_bytes()))
    return {}
