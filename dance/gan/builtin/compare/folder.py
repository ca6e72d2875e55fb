"""Reads the state, settings and metrics of a run from its folder."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from dance.base.files import write_file
from dance.base.write_text import quote_for_shell
from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.data_paths import reveal_data
from dance.gan.builtin.config.settings import OUTPUT_AND_BUDGET_FIELDS
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.report import read_metrics

# done: the run has spent its budget. diverged: it ended in NaN or infinity. begun: it has a checkpoint to
# resume from. new: it has none. changed: the folder holds a run with other settings.
State = Literal["done", "diverged", "begun", "new", "changed"]
DIVERGED_FILE = "diverged.json"


@dataclass(frozen=True, kw_only=True)
class Finished:
    """A run that has ended.

    Attributes:
        label: The name of its method, which it shares with the runs of other seeds.
        summary: Its summary.json.
        lines: The lines of its metrics.jsonl, one per evaluation.
        diverged: The error message, if it ended in NaN or infinity.
    """

    label: str
    seed: int
    folder: Path
    config: RunConfig
    summary: Mapping[str, Any]
    lines: tuple[Mapping[str, Any], ...]
    diverged: str | None = None

    @property
    def has_clock(self) -> bool:
        """Whether links or compute were given, without which the virtual clock does not advance."""
        return self.config.links is not None or self.config.compute is not None


def state_of(folder: Path, config: RunConfig) -> State:
    """Returns how far the run of `config` is in `folder`."""
    saved_config = read_config(folder)
    if saved_config is None:
        return "new"
    if not config.num_classes:  # the run has taken it from the data
        config = dataclasses.replace(config, num_classes=saved_config.num_classes)
    if without_limits(saved_config) != without_limits(config):
        return "changed"
    if _read_json_object(folder / DIVERGED_FILE):
        return "diverged"
    summary = _read_json_object(folder / "summary.json")
    if summary and not summary.get("interrupted") and share_done(summary, config) >= 1:
        return "done"
    return "begun" if checkpoint.latest(folder) is not None else "new"


def share_done(metrics: Mapping[str, Any], config: RunConfig) -> float:
    """Returns a run's progress: the largest spent fraction of its rounds, bytes or seconds.

    `metrics` is summary.json, which has "rounds", or a line of metrics.jsonl, which has "round".
    """
    rounds = metrics.get("rounds", metrics.get("round", 0))
    shares: list[float] = [rounds / config.rounds]
    if config.megabytes is not None:
        shares.append(metrics.get("bytes_per_node", 0) / (config.megabytes * 1e6))
    if config.virtual_seconds is not None:
        shares.append(metrics.get("virtual_s", 0) / config.virtual_seconds)
    return min(1.0, max(shares))


def read_config(folder: Path) -> RunConfig | None:
    """Returns the config of the run in `folder`; None where there is none that can be read."""
    values = _read_json_object(folder / "config.json")
    if not values:
        return None
    try:
        return RunConfig.from_json(reveal_data(values, folder))
    except ValueError:
        return None


def read_run(folder: Path, label: str | None = None) -> Finished:
    """Returns the run in `folder`. Raises DanceError where it holds none that has ended."""
    config = read_config(folder)
    if config is None:
        raise DanceError(
            f"compare: {folder} holds no run (no config.json that can be read); give the --out folder of "
            "`dance train`"
        )
    summary: Mapping[str, Any] = _read_json_object(folder / "summary.json")
    divergence = _read_json_object(folder / DIVERGED_FILE)
    lines = read_metrics(folder / "metrics.jsonl")
    if not (summary or divergence or lines):
        raise DanceError(
            f"compare: the run in {folder} has no result; resume it: dance train --resume "
            f"{quote_for_shell(folder)}"
        )
    if not summary and lines:
        summary = lines[-1]
    return Finished(
        label=label or config.algorithm,
        seed=config.seed,
        folder=folder,
        config=config,
        summary=summary,
        lines=tuple(lines),
        diverged=str(divergence["error"]) if divergence else None,
    )


def by_label(runs: Sequence[Finished]) -> dict[str, list[Finished]]:
    """Returns the runs of each method, in order."""
    runs_by_label: dict[str, list[Finished]] = {}
    for run in runs:
        runs_by_label.setdefault(run.label, []).append(run)
    return runs_by_label


def mark_diverged(folder: Path, error: str) -> None:
    """Remembers that the run diverged: with equal settings it would do so the next time."""
    write_file(folder / DIVERGED_FILE, (json.dumps({"error": error}) + "\n").encode())


def without_limits(config: RunConfig) -> RunConfig:
    """Returns the config with defaults for the settings that do not affect a round: budgets and output."""
    defaults = RunConfig()
    # A budget in `sized_by` does affect the rounds: it determines the size of the messages.
    names = set(OUTPUT_AND_BUDGET_FIELDS) - set(config.spec.sized_by)
    overrides = {name: getattr(defaults, name) for name in names}
    return dataclasses.replace(config, **overrides)


def _read_json_object(path: Path) -> dict[str, Any]:
    """Returns the object in a JSON file; an empty one where there is none that can be read."""
    try:
        values = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
    return values if isinstance(values, dict) else {}
