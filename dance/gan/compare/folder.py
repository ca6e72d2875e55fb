"""Reads the state, settings and metrics of a run from its folder."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from dance.base.write_text import in_shell
from dance.errors import DanceError
from dance.gan.config import RunConfig
from dance.gan.config.settings import WHERE_AND_WHEN
from dance.gan.output import checkpoint
from dance.gan.output.report import read_metrics, write_file

State = Literal["done", "diverged", "begun", "new", "changed"]
DIVERGED_FILE = "diverged.json"


@dataclass(frozen=True, kw_only=True)
class Finished:
    """A run that has ended: its name, summary.json and the lines of metrics.jsonl."""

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
    saved = saved_config(folder)
    if saved is None:
        return "new"
    config = dataclasses.replace(config, num_classes=config.num_classes or saved.num_classes)  # from the data
    if without_limits(saved) != without_limits(config):
        return "changed"
    if _read(folder / DIVERGED_FILE):
        return "diverged"
    summary = _read(folder / "summary.json")
    if summary and not summary.get("interrupted") and share_done(summary, config) >= 1:
        return "done"
    return "begun" if checkpoint.latest(folder) is not None else "new"


def share_done(figures: Mapping[str, Any], config: RunConfig) -> float:
    """Returns a run's progress: the largest spent fraction of its rounds, bytes or seconds.

    figures: summary.json or a line of metrics.jsonl.
    """
    shares: list[float] = [figures.get("rounds", figures.get("round", 0)) / config.rounds]
    if config.megabytes is not None:
        shares.append(figures.get("bytes_per_node", 0) / (config.megabytes * 1e6))
    if config.virtual_seconds is not None:
        shares.append(figures.get("virtual_s", 0) / config.virtual_seconds)
    return min(1.0, max(shares))


def saved_config(folder: Path) -> RunConfig | None:
    """Returns the config of the run in `folder`; None where there is none that can be read."""
    values = _read(folder / "config.json")
    with suppress(ValueError):
        return RunConfig.from_json(values) if values else None
    return None


def read_run(folder: Path, label: str | None = None) -> Finished:
    """Returns the run in `folder`. Raises DanceError where it holds none that has ended."""
    config = saved_config(folder)
    if config is None:
        raise DanceError(
            f"compare: {folder} holds no run (no config.json that can be read); give the --out folder of "
            "`dance train`"
        )
    summary, diverged = _read(folder / "summary.json"), _read(folder / DIVERGED_FILE)
    lines = read_metrics(folder / "metrics.jsonl")
    if not (summary or diverged or lines):
        raise DanceError(
            f"compare: the run in {folder} has no result; resume it: dance train --resume {in_shell(folder)}"
        )
    return Finished(
        label=label or config.algorithm,
        seed=config.seed,
        folder=folder,
        config=config,
        summary=summary or (lines[-1] if lines else {}),
        lines=tuple(lines),
        diverged=str(diverged["error"]) if diverged else None,
    )


def by_label(runs: Sequence[Finished]) -> dict[str, list[Finished]]:
    """Returns the runs of each method, in order."""
    found: dict[str, list[Finished]] = {}
    for run in runs:
        found.setdefault(run.label, []).append(run)
    return found


def mark_diverged(folder: Path, error: str) -> None:
    """Remembers that the run diverged: with equal settings it would do so the next time."""
    write_file(folder / DIVERGED_FILE, (json.dumps({"error": error}) + "\n").encode())


def without_limits(config: RunConfig) -> RunConfig:
    """Returns the config with defaults for all settings that do not affect a round."""
    default, names = RunConfig(), {*WHERE_AND_WHEN} - {*config.spec.sized_by}
    return dataclasses.replace(config, **{name: getattr(default, name) for name in names})


def _read(path: Path) -> dict[str, Any]:
    """Returns the object in a JSON file; an empty one where there is none that can be read."""
    try:
        values = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
    return values if isinstance(values, dict) else {}
