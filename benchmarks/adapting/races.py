"""A race: the settings of one method train over the same recorded trace, until they reach a target."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

import numpy as np

from benchmarks.findings import Findings, heading
from benchmarks.markdown import table, write_page
from dance.bandwidth import Trace, read_trace

AUTO = "auto"
_TARGET_SHARE = 0.75  # of the evaluations, after which the automatic setting has set the target
_LEGEND = """\
Each trace has a seed of its own. Its target is the best {measure} of `auto` in the first three quarters of
its run. The cells are seconds to that target, interpolated between evaluations; lower is better. The last
column is the mean ratio to `auto`; `>` marks a run that ended before it reached the target."""


@dataclass(frozen=True, kw_only=True)
class Result:
    """A run of ``setting``: the quality at some times, where lower is better."""

    trace: str
    setting: str
    times_s: list[float]
    scores: list[float]
    nbytes: int
    note: str

    def find_time_s(self, target: float) -> float | None:
        """Returns when the score first was at most ``target``, or None."""
        for index, score in enumerate(self.scores):
            if score <= target:
                start = max(0, index - 1)
                # `interp` needs ascending scores.
                scores = [score, self.scores[start]]
                return float(np.interp(target, scores, [self.times_s[index], self.times_s[start]]))
        return None


def cut_trace(path: Path, *, start_s: float, seconds: float, scale: float, floor_mbps: float) -> Trace:
    """Returns a part of a recording, with its rates times ``scale`` and at least ``floor_mbps``."""
    trace = read_trace(path)
    starts_s = trace.times_s[: len(trace.mbps)]
    is_inside = (starts_s >= start_s) & (starts_s < start_s + seconds)
    if is_inside.sum() < 2:
        raise SystemExit(f"{path} ends after {trace.period_s:g} s; pass a --start-s below that")
    times_s = starts_s[is_inside]
    return Trace(times_s=times_s - times_s[0], mbps=np.maximum(scale * trace.mbps[is_inside], floor_mbps))


def name_trace(path: Path, trace: Trace) -> str:
    return f"{path.stem}, {trace.mbps.min():.2g} to {trace.mbps.max():.0f} Mbit/s"


def write_report(found: Findings, out: Path, title: str, task: str, measure: str) -> None:
    results = [Result(**record) for record in found.records]
    traces = [result.trace for result in results if result.setting == AUTO]
    rows = [_make_row(results, setting, traces) for setting in found.values("setting")]
    details = [
        [result.trace, result.setting, f"{result.scores[-1]:.3g}", f"{result.nbytes / 1e6:.1f}", result.note]
        for result in results
    ]
    parts = [
        heading(found),
        task,
        _LEGEND.format(measure=measure),
        table(["setting", *traces, "ratio"], rows, left=1),
        table(["trace", "setting", f"final {measure}", "MB", "course"], details, left=2),
    ]
    print(*parts, sep="\n\n")
    write_page(out, title, *parts)


def _make_row(results: Sequence[Result], setting: str, traces: Sequence[str]) -> list[str]:
    by_run = {(result.trace, result.setting): result for result in results}
    cells = []
    ratios = []
    for trace in traces:
        auto = by_run[trace, AUTO]
        target = min(auto.scores[: round(_TARGET_SHARE * len(auto.scores))])
        result = by_run.get((trace, setting))
        if result is None:
            cells.append("")
            continue
        time_s = result.find_time_s(target)
        cells.append(f"> {result.times_s[-1]:.1f}" if time_s is None else f"{time_s:.1f}")
        ratios.append((time_s or result.times_s[-1]) / (auto.find_time_s(target) or auto.times_s[-1]))
    bound = "> " if any(cell.startswith(">") for cell in cells) else ""
    return [setting, *cells, f"{bound}{fmean(ratios):.2f}" if ratios else ""]
