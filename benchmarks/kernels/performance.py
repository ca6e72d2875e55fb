"""The speed of twelve kernels on one CPU thread, beside the other libraries that are installed.

    python -m benchmarks.kernels.performance    one or two minutes

It stores the measurements of `dance bench --peers` for the manual's plot, with a table, in
benchmarks/results/cpu_<name of the CPU>_<instruction set>. `dance bench` itself covers the other codecs,
16-bit input and several threads.
"""

from __future__ import annotations

import contextlib
import re
import sys
import time
from dataclasses import dataclass
from unittest import mock

import dance
from benchmarks.findings import RESULTS, Findings, cpu_name, findings, heading
from benchmarks.markdown import table, write_page
from dance.cli import bench

MODULE = "benchmarks.kernels.performance"
KERNELS = {
    ("int8", "encode"): "int8, encode",
    ("int8", "encode_feedback"): "int8, encode with feedback",
    ("int8", "decode"): "int8, decode",
    ("int8", "decode_add"): "int8, decode and add",
    ("int4", "encode"): "int4, encode",
    ("int4", "decode"): "int4, decode",
    ("fp16", "encode"): "fp16, encode",
    ("fp16", "decode"): "fp16, decode",
    ("bf16", "encode"): "bf16, encode",
    ("sign", "encode_feedback"): "sign, encode with feedback",
    ("qsgd", "encode"): "qsgd, encode",
    ("topk", "encode"): "top 1 %, encode",
}
"""Titles by codec and operation."""


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    numel: tuple[str, ...] = ("16Mi", "1Mi")
    """Sizes in float32 elements."""
    repetitions: int = 7
    """Rounds over all cases of a size; the median counts."""
    cpu_time: bool = False
    """Count CPU time instead of elapsed time, for a machine that has other load."""


def measure(config: Config) -> list[bench.Measurement]:
    """Returns a measurement for each size, kernel and library."""
    cases = []
    for size in config.numel:
        numel = bench.elements(size)
        for codec, operation in KERNELS:
            cases.append(bench.Case(codec=str(dance.codec(codec)), operation=operation, numel=numel))
    with contextlib.ExitStack() as stack:
        if config.cpu_time:
            stack.enter_context(mock.patch("time.perf_counter", time.process_time))
        run = bench.measure(bench.BenchConfig(repetitions=config.repetitions, peers=True), chosen=cases)
    return run.results


def tabulate(results: Findings) -> str:
    """Returns a table with a row for each kernel and library, and a column for each size."""
    sizes = results.values("numel")
    rows = []
    for kernel in results.values("kernel"):
        for record in results.of(kernel=kernel, numel=sizes[0]):
            library = record["library"]
            speeds = {
                run["numel"]: f"{run['gb_s']:.2f}" for run in results.of(kernel=kernel, library=library)
            }
            names = [kernel, "**dance**"] if library == "dance" else ["", library]
            error = "" if record["error"] is None else f"{record['error']:.1e}"
            rows.append([*names, *(speeds.get(numel, "") for numel in sizes), error])
    columns = [f"{bench.sized(numel)}, GB/s" for numel in sizes]
    return table(["kernel", "library", *columns, "relative error"], rows, left=2)


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    cpu = re.sub(r"[^A-Za-z0-9]+", "-", cpu_name()).strip("-")
    path = RESULTS / f"cpu_{cpu}_{dance.info()['cpu_target']}.json"
    peers = bench.load_peers()
    with findings(MODULE, path) as results:
        for measurement in measure(config):
            case = measurement.case
            if measurement.peer is not None and measurement.peer.endswith("nothing sent"):
                continue  # a bare addition, which encodes nothing
            results.records.append(
                {
                    "kernel": KERNELS[dance.codec(case.codec).name, case.operation],
                    "library": measurement.peer or "dance",
                    "numel": case.numel,
                    "gb_s": measurement.gb_s,
                    "error": measurement.relative_error,
                }
            )
        results.failures += [f"{name} ({reason})" for name, reason in peers.FAILURES.items()]
    if not results.records:
        return 1
    versions = ", ".join(f"{name} {version}" for name, version in peers.versions().items() if version)
    note = f"Medians of {config.repetitions} rounds on one thread, with Gaussian input. Peers: {versions}."
    parts = heading(results), note, tabulate(results)
    print(*parts, sep="\n\n")
    write_page(path, f"Kernels on {cpu_name()}", *parts)
    return 0 if results.complete else 1


if __name__ == "__main__":
    sys.exit(main())
