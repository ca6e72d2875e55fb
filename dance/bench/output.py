"""Formats the output of `dance bench` as tables or JSON.

The *roof* of a size is the speed of its fastest bare pass.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

import dance
from dance.base.write_text import print_full_width
from dance.bench.config import BenchConfig, sized
from dance.bench.gpu import Clocks
from dance.bench.results import Measurement, Measurements

_COLUMNS = ("GB/s", "x bare pass", "min..max", "B/elem.", "error")
_GPU_COLUMNS = ("eager GB/s", "marks")
_MARKS = {
    "graph": "timed by replays of a CUDA graph",
    "eager": "no CUDA graph can hold the call; its time includes the host",
    "cached": "the calls touch less than four times the L2 cache, which may hold their arrays",
    "throttled": "the GPU had lowered its clocks",
}

_NO_PEERS = (
    "no peers: they need torch (others: docs/kernels.md), float32, a multiple of 256 elements, and a lossy "
    "codec with its default options"
)


def report(config: BenchConfig, run: Measurements) -> dict[str, Any]:
    """Returns the output of `dance bench --json`: the machine and an object for each case."""
    info = dance.info()
    return {
        "version": info["version"],
        "device": config.device,
        "dtype": config.dtype,
        "data": [path.name for path in config.data],
        "cpu_target": info["cpu_target"],
        "threads": config.threads,
        "repetitions": config.repetitions,
        "gpu": run.gpu,
        "peak_gb_s": run.peak_gb_s,
        "roof": [{"numel": numel, "gb_s": gb_s} for numel, gb_s in run.roofs.items()],
        "results": run.rows,
        "not_built": [{**asdict(case), "reason": reason} for case, reason in run.not_built],
        "failed": [{**asdict(case), "reason": reason} for case, reason in run.failed],
    }


def print_table(config: BenchConfig, run: Measurements) -> None:
    """Prints the measurements, with a table for each size."""
    from rich.console import Console

    for numel in run.roofs:
        _print_size(config, run, numel)
    console = Console(highlight=False)
    if run.gpu:
        for note in gpu_notes(run):
            console.print(note, markup=False)
    codec_results = [result for result in run.results if result.case.operation != "mix"]
    if config.peers and all(result.peer is None for result in codec_results or run.results):
        console.print(_NO_PEERS)
    names_by_reason: dict[str, list[str]] = {}
    for case, reason in run.not_built:
        names_by_reason.setdefault(reason, []).append(f"{case.codec} {case.operation}")
    for reason, names in names_by_reason.items():
        console.print(f"not built: {', '.join(dict.fromkeys(names))}: {reason}", markup=False)


def _print_size(config: BenchConfig, run: Measurements, numel: int) -> None:
    from rich import box
    from rich.table import Table

    columns = list(_COLUMNS)
    if run.gpu:
        device = run.gpu["name"]
        columns += _GPU_COLUMNS
    else:
        device = f"CPU, {dance.info()['cpu_target']}, {config.threads} thread(s)"
        columns.append("x read")
    caption = f"fastest bare pass: {run.roofs[numel]:.1f} GB/s read and written"
    if run.peak_gb_s:
        caption += f", of the memory's peak of {run.peak_gb_s:.0f}"
    table = Table(
        title=f"{sized(numel)} {config.dtype} elements{' of your data' if config.data else ''} - {device}",
        title_justify="left",
        caption=caption,
        caption_justify="left",
        box=box.SIMPLE_HEAD,
        pad_edge=False,
        padding=(0, 1, 0, 0),
    )
    table.add_column("", min_width=19, overflow="fold")
    for column in columns:
        table.add_column(column, justify="right", no_wrap=True)
    codec = None
    for result in run.results:
        if result.case.numel != numel:
            continue
        if result.case.codec != codec:
            codec = result.case.codec
            table.add_row("no codec" if codec == "-" else codec)
        cells = _format_cells(result)
        if run.gpu:
            cells += [f"{result.eager_gb_s:.2f}", ", ".join(marks(result))]
        elif result.read_ratio is not None:
            cells.append(f"{result.read_ratio:.2f}")
        table.add_row(*cells)
    print_full_width(table)


def _format_cells(result: Measurement) -> list[str]:
    ratios = result.ratios(result.bare_s)
    name = f"  {result.case.operation}" if result.peer is None else f"    {result.peer}"
    speed, ratio, size, error = result.format_cells()
    return [name, speed, ratio, f"{ratios[0]:.2f}..{ratios[-1]:.2f}", size, error]


def marks(result: Measurement) -> list[str]:
    """Returns the words that qualify a row of a GPU; `gpu_notes` explains them."""
    words = [result.timing] if result.timing else []
    if result.may_be_cached:
        words.append("cached")
    if result.clocks is not None and result.clocks.throttled:
        words.append("throttled")
    return words


def gpu_notes(run: Measurements) -> list[str]:
    """Returns sentences about the GPU, its clocks, and the marks that rows have."""
    assert run.gpu is not None
    gpu: dict[str, Any] = {name: "unknown" if value is None else value for name, value in run.gpu.items()}
    cupy = f", CuPy {gpu['cupy']}" if run.gpu["cupy"] else ""
    notes = [
        f"{gpu['name']}: compute capability {gpu['capability']}, {gpu['memory_nbytes'] / 2**30:.0f} GiB, "
        f"L2 cache of {gpu['l2_nbytes'] / 2**20:g} MiB, driver {gpu['driver']}.",
        f"dance {gpu['dance']} (CUDA {gpu['dance_cuda']}), torch {gpu['torch']} (CUDA {gpu['torch_cuda']})"
        f"{cupy}.",
    ]
    readings = [result.clocks for result in run.results if result.clocks is not None]
    notes.append(_describe_clocks(readings))
    notes.append("GB/s are from CUDA graphs, without the host; eager GB/s include its calls.")
    for case, reason in run.failed:
        notes.append(f"failed: {case.codec} {case.operation} of {sized(case.numel)} elements: {reason}.")
    return notes + _explain_marks(run.results)


def _explain_marks(results: list[Measurement]) -> list[str]:
    """Returns one sentence per mark that occurs, with the reasons for eager calls and throttling."""
    used_marks = set()
    eager_reasons = {result.eager_reason for result in results if result.eager_reason}
    throttle_reasons = set()
    for result in results:
        used_marks.update(marks(result))
        if result.clocks is not None and result.clocks.throttled:
            throttle_reasons.update(result.clocks.throttled)
    explanations = dict(_MARKS)
    explanations["eager"] += f" ({'; '.join(sorted(eager_reasons))})"
    explanations["throttled"] += f" ({', '.join(sorted(throttle_reasons))})"
    return [f"{mark}: {text}." for mark, text in explanations.items() if mark in used_marks]


def _describe_clocks(readings: list[Clocks]) -> str:
    if not readings:
        return "Clocks and throttling are unknown: nvidia-smi did not answer."
    cores = _format_range([(clocks.sm_mhz, clocks.max_sm_mhz) for clocks in readings])
    memory = _format_range([(clocks.memory_mhz, clocks.max_memory_mhz) for clocks in readings])
    return f"Clocks under load: cores {cores}, memory {memory}."


def _format_range(readings: list[tuple[int | None, int | None]]) -> str:
    """Describes pairs of a frequency and its maximum."""
    frequencies = sorted(mhz for mhz, _ in readings if mhz)
    if not frequencies:
        return "unknown"
    text = str(frequencies[0])
    if frequencies[-1] != frequencies[0]:
        text += f" to {frequencies[-1]}"
    limit = max(max_mhz or 0 for _, max_mhz in readings)
    return f"{text} of {limit} MHz" if limit else f"{text} MHz"
