"""The speed of the main kernels on one CPU thread, beside the other libraries that are installed.

    python -m benchmarks.kernels.performance    about two minutes

It stores the measurements of `dance bench --peers` for the manual's plot, and those of `--ac-gan`, with
tables, in benchmarks/results/cpu_<name of the CPU>_<instruction set>. `dance bench` itself covers the other
codecs, 16-bit input and several threads.
"""

from __future__ import annotations

import contextlib
import re
import sys
import time
from dataclasses import dataclass, replace
from unittest import mock

import dance
from benchmarks.findings import RESULTS, Findings, cpu_name, findings, heading
from benchmarks.markdown import table, write_page
from dance import bench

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
    ("topk", "encode_feedback"): "top 1 %, encode with feedback",
    ("-", "mix"): "gossip, mix",
}
"""Titles by codec and operation."""
AC_GAN_KERNELS = {
    ("int4", "encode"): "images in int4, encode",
    ("int4", "decode"): "images in int4, decode",
    ("eden", "encode"): "feedback in 2-bit eden, encode",
    ("eden", "decode"): "feedback in 2-bit eden, decode",
    ("eden", "encode_difference"): "gossip in 3-bit eden, encode the difference",
    ("eden", "decode_add"): "gossip in 3-bit eden, decode and add",
    ("-", "mix"): "gossip, mix",
}


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    numel: tuple[str, ...] = ("16Mi", "1Mi")
    """Sizes in float32 elements."""
    repetitions: int = 7
    """Rounds over all cases of a size; the median counts."""
    cpu_time: bool = False
    """Count CPU time instead of elapsed time, for a machine that has other load."""


def measure(config: Config, results: Findings) -> None:
    """Adds a record for each size, kernel and library."""
    cases = []
    for numel in map(bench.elements, config.numel):
        cases += [bench.Case(codec=codec, operation=operation, numel=numel) for codec, operation in KERNELS]
    flags = bench.BenchConfig(repetitions=config.repetitions, peers=True)
    with contextlib.ExitStack() as stack:
        if config.cpu_time:
            stack.enter_context(mock.patch("time.perf_counter", time.process_time))
        _record(results, bench.measure(flags, chosen=cases), network=None)
        for network in ("dcgan", "stylegan"):
            _record(results, bench.measure(replace(flags, ac_gan=(network,))), network)


def _record(results: Findings, run: bench.Measurements, network: str | None) -> None:
    titles = KERNELS if network is None else AC_GAN_KERNELS
    for measurement in run.results:
        case = measurement.case
        if measurement.peer is not None and measurement.peer.endswith("nothing sent"):
            continue  # a bare addition, which encodes nothing
        results.records.append(
            {
                "network": network,
                "kernel": titles[case.codec.partition(":")[0], case.operation],
                "library": measurement.peer or "dance",
                "numel": case.numel,
                "gb_s": measurement.gb_s,
                "roof_share": measurement.roof_share,
                "error": measurement.relative_error,
            }
        )


def tabulate(results: Findings) -> str:
    """Returns a table with a row for each kernel and library, and two columns for each size."""
    sizes = list(dict.fromkeys(record["numel"] for record in results.of(network=None)))
    rows = []
    for record in results.of(network=None, numel=sizes[0]):
        kernel, library = record["kernel"], record["library"]
        row = [kernel, "**dance**"] if library == "dance" else ["", library]
        for numel in sizes:
            runs = results.of(network=None, kernel=kernel, library=library, numel=numel)
            row += [f"{runs[0][name]:.2f}" if runs else "" for name in ("gb_s", "roof_share")]
        rows.append([*row, "" if record["error"] is None else f"{record['error']:.1e}"])
    columns = [title for numel in sizes for title in (f"{bench.sized(numel)}, GB/s", "x bare pass")]
    return table(["kernel", "library", *columns, "relative error"], rows, left=2)


def tabulate_ac_gan(results: Findings) -> str:
    """Returns a table of the time of each kernel of AC-GAN, beside its fastest peer."""
    rows = []
    for record in results.of(library="dance"):
        network, kernel, numel = record["network"], record["kernel"], record["numel"]
        if network is None:
            continue
        speeds = {run["library"]: run["gb_s"] for run in results.of(network=network, kernel=kernel)}
        gb_s = speeds.pop("dance")
        peer = max(speeds, key=speeds.__getitem__, default="")
        speedup = f"{gb_s / speeds[peer]:.2f}" if peer else ""
        call_us = 4e-3 * numel / gb_s
        figures = [f"{numel:,}", f"{call_us:,.0f}", f"{record['roof_share']:.2f}", speedup]
        rows.append([network, kernel, peer, *figures])
    columns = ["network", "kernel", "fastest peer", "elements", "dance, µs", "x bare pass", "x peer"]
    return table(columns, rows, left=3)


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    cpu = re.sub(r"[^A-Za-z0-9]+", "-", cpu_name()).strip("-")
    path = RESULTS / f"cpu_{cpu}_{dance.info()['cpu_target']}.json"
    peers = bench.load_peers()
    with findings(MODULE, path) as results:
        measure(config, results)
        results.failures += [f"{name} ({reason})" for name, reason in peers.FAILURES.items()]
    if not results.records:
        return 1
    versions = ", ".join(f"{name} {version}" for name, version in peers.versions().items() if version)
    note = f"Medians of {config.repetitions} rounds on one thread, with Gaussian input. Peers: {versions}."
    parts = heading(results), note, tabulate(results), "## A step of AC-GAN", tabulate_ac_gan(results)
    print(*parts, sep="\n\n")
    write_page(path, f"Kernels on {cpu_name()}", *parts)
    return 0 if results.complete else 1


if __name__ == "__main__":
    sys.exit(main())
