"""The output of `dance bench`: tables, or JSON."""

from __future__ import annotations

import statistics
from dataclasses import asdict
from typing import Any

import dance
from dance.base.write_text import print_whole
from dance.cli.bench.config import BenchConfig, elements, sized
from dance.cli.bench.results import Measurement, Measurements

_COLUMNS = ("GB/s", "x bare pass", "min..max", "B/elem.", "error")
_GPU_COLUMNS = ("eager GB/s", "marks")
_MARKS = {
    "eager": "the call waits for the GPU, so no CUDA graph can hold it; its time includes the host",
    "cached": "the calls touch less than four times the L2 cache, which may hold their arrays",
    "throttled": "the GPU had lowered its clocks",
}


def report(config: BenchConfig, run: Measurements) -> dict[str, Any]:
    """Returns the output of `dance bench --json`: the machine and an object for each case."""
    info = dance.info()
    return {
        "version": info["version"],
        "device": config.device,
        "dtype": config.dtype,
        "cpu_target": info["cpu_target"],
        "threads": config.threads,
        "repetitions": config.repetitions,
        "gpu": run.gpu,
        "peak_gb_s": run.peak_gb_s,
        "roof": [{"numel": numel, "gb_s": gb_s} for numel, gb_s in run.roofs.items()],
        "results": [result.entry() for result in run.results],
        "not_built": [{**asdict(case), "reason": reason} for case, reason in run.not_built],
        "failed": [{**asdict(case), "reason": reason} for case, reason in run.failed],
    }


def print_table(config: BenchConfig, run: Measurements) -> None:
    """Prints the measurements, with a table for each size."""
    from rich import box
    from rich.console import Console
    from rich.table import Table

    console = Console(highlight=False)
    where = f"CPU, {dance.info()['cpu_target']}, {config.threads} thread(s)"
    where = run.gpu["name"] if run.gpu else where
    for numel, roof in run.roofs.items():
        peak = f", of the memory's peak of {run.peak_gb_s:.0f}" if run.peak_gb_s else ""
        table = Table(
            title=f"{sized(numel)} {config.dtype} elements - {where}",
            title_justify="left",
            caption=f"fastest bare pass: {roof:.1f} GB/s read and written{peak}",
            caption_justify="left",
            box=box.SIMPLE_HEAD,
            pad_edge=False,
            padding=(0, 1, 0, 0),
        )
        table.add_column("", min_width=19, overflow="fold")
        for column in _COLUMNS + _GPU_COLUMNS * bool(run.gpu):
            table.add_column(column, justify="right", no_wrap=True)
        last = None
        for result in (r for r in run.results if r.case.numel == numel):
            if result.case.codec != last:
                last = result.case.codec
                table.add_row("no codec" if last == "-" else last)
            ratios = result.ratios(result.bare_s)
            table.add_row(
                f"  {result.case.operation}" if result.peer is None else f"    {result.peer}",
                f"{result.gb_s:.2f}",
                f"{statistics.median(ratios):.2f}",
                f"{ratios[0]:.2f}..{ratios[-1]:.2f}",
                "" if result.bytes_per_element is None else f"{result.bytes_per_element:.3f}",
                "" if result.relative_error is None else f"{result.relative_error:.1e}",
                *((f"{result.eager_gb_s:.2f}", ", ".join(marks(result))) if run.gpu else ()),
            )
        print_whole(table)
    for note in gpu_notes(run) if run.gpu else ():
        console.print(note, markup=False)
    if config.peers and all(result.peer is None for result in run.results):
        console.print(f"no peers: {_why_no_peers(config)}")
    for reason in dict.fromkeys(reason for _, reason in run.not_built):
        without = dict.fromkeys(f"{c.codec} {c.operation}" for c, found in run.not_built if found == reason)
        console.print(f"not built: {', '.join(without)}: {reason}", markup=False)


def _why_no_peers(config: BenchConfig) -> str:
    sizes = [elements(text) for text in config.numel]
    if "lossless" in config.codec:
        return "`python -m benchmarks.kernels.lossless` compares that codec"
    if config.dtype != "float32":
        return "they need --dtype float32"
    if all(numel % 256 for numel in sizes):
        return f"they need a multiple of 256 elements; pass --numel {sizes[0] + -sizes[0] % 256}"
    return "they need torch (others: docs/kernels.md), and the codec's default options"


def marks(result: Measurement) -> list[str]:
    """Returns the words that qualify a row of a GPU; `gpu_notes` explains them."""
    found = result.timing == "eager", result.may_be_cached, result.clocks and result.clocks.throttled
    return [mark for mark, applies in zip(_MARKS, found, strict=True) if applies]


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
    clocks = [each.clocks for each in run.results if each.clocks is not None]
    cores = _range([each.sm_mhz for each in clocks], [each.max_sm_mhz for each in clocks])
    memory = _range([each.memory_mhz for each in clocks], [each.max_memory_mhz for each in clocks])
    notes.append(
        f"Clocks under load: cores {cores}, memory {memory}."
        if clocks
        else "Clocks and throttling are unknown: nvidia-smi did not answer."
    )
    notes.append("GB/s are from CUDA graphs, without the host; eager GB/s include its calls.")
    reasons = ", ".join(sorted({reason for each in clocks for reason in each.throttled or ()}))
    used = {mark for result in run.results for mark in marks(result)}
    texts = {**_MARKS, "throttled": f"{_MARKS['throttled']} ({reasons})"}
    for case, reason in run.failed:
        notes.append(f"failed: {case.codec} {case.operation} of {sized(case.numel)} elements: {reason}.")
    return notes + [f"{mark}: {text}." for mark, text in texts.items() if mark in used]


def _range(seen: list[int | None], most: list[int | None]) -> str:
    known, limit = sorted(filter(None, seen)), max(filter(None, most), default=None)
    if not known:
        return "unknown"
    text = " to ".join(map(str, dict.fromkeys((known[0], known[-1]))))
    return f"{text} of {limit} MHz" if limit else f"{text} MHz"
