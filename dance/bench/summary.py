"""The last screen of `dance bench`: one line for each codec, at the largest size."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from dance.base.write_text import format_rows
from dance.bench.config import OPERATIONS, STEP, BenchConfig, sized
from dance.bench.results import Measurement, Measurements

_MAIN_OPERATIONS = ("encode", "encode_feedback", "decode", "reduce")


def summarize(config: BenchConfig, run: Measurements) -> str:
    """Returns the summary, which for the default codecs has at most 24 lines of 80 columns."""
    numel = max(result.case.numel for result in run.results)
    results = [result for result in run.results if result.case.numel == numel and result.peer is None]
    operations = _choose_operations({result.case.operation for result in results})
    by_codec: dict[str, dict[str, Measurement]] = {}
    for result in results:
        if result.case.operation in operations:
            by_codec.setdefault(result.case.codec, {})[result.case.operation] = result
    rows = []
    for name, by_operation in zip(_shorten(list(by_codec)), by_codec.values(), strict=True):
        rows.append([name, *_format_cells(by_operation, operations)])
    device = run.gpu["name"] if run.gpu else f"{config.threads} CPU thread(s)"
    lines = [
        f"Summary in GB/s: {sized(numel)} {config.dtype} elements, {device}",
        format_rows(["codec", "B/elem.", "error", *operations], rows),
        f"The fastest bare pass reads and writes {run.roofs[numel]:.1f} GB/s.",
    ]
    if run.failed or run.not_built:
        lines.append(f"Missing rows: {len(run.failed)} failed, {len(run.not_built)} not built; see above.")
    return "\n".join(lines)


def _choose_operations(measured: set[str]) -> list[str]:
    """Returns the main operations, or others in place of those that were not measured."""
    operations = [name for name in dict.fromkeys((*_MAIN_OPERATIONS, *OPERATIONS)) if name in measured]
    chosen = operations[: len(_MAIN_OPERATIONS)]
    return [*chosen, STEP] if STEP in measured else chosen


def _shorten(codecs: Sequence[str]) -> list[str]:
    """Leaves out the options of codecs that differ in their names."""
    names = [codec.partition(":")[0] for codec in codecs]
    counts = Counter(names)
    return [name if counts[name] == 1 else codec for name, codec in zip(names, codecs, strict=True)]


def _format_cells(by_operation: dict[str, Measurement], operations: Sequence[str]) -> list[str]:
    first = by_operation.get("encode") or next(iter(by_operation.values()))
    _, _, size, error = first.format_cells()
    speeds = [f"{by_operation[name].gb_s:.2f}" if name in by_operation else "" for name in operations]
    return [size, error, *speeds]
