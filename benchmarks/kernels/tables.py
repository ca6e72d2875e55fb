"""From the results of `benchmarks.kernels.performance` to tables in Markdown."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from benchmarks.kernels.targets import Row, operation_name
from dance.cli import bench
from dance.cli.bench import BenchConfig, Measurement, Measurements

_TARGETS = (
    "Targets are for one thread: from memory (16Mi) ratios to memcpy and to peers, in cache ratios to "
    "peers alone. The best peer is the fastest library at that size; torch.compile of our own formulas is "
    "no library. Roof: the rate of the bytes that must move, over that of the fastest bare loop over memory "
    "in the same rounds. What falls short near 100 % is held up by memory, else by its instructions."
)

_BARE = (
    "A bare loop reads the same elements, finds the largest magnitude of each block, reads the block again "
    "and writes as many bytes, without any arithmetic (`encode_vectors.cpp`). Calls from Python "
    "are not in these times; the best of 100 rounds counts."
)


@dataclass(frozen=True, kw_only=True)
class Results:
    """All that one run of `benchmarks.kernels.performance` measured; `brief`: targets and threads alone."""

    command: str
    machine: dict[str, Any]
    peers: dict[str, str | None]
    peer_failures: dict[str, str]
    config: BenchConfig
    run: Measurements
    halves: list[tuple[BenchConfig, Measurements]]  # input of 16 bits
    targets: list[Row]
    threads: list[Row]
    small: list[Row]
    avx2: list[Row]
    bare: list[Row]
    brief: bool = False

    def entry(self) -> dict[str, Any]:
        """The results as JSON has them."""
        parts = {"targets": self.targets, "two_threads": self.threads, "small": self.small}
        parts |= {"avx2": self.avx2, "bare_loops": self.bare}
        return {
            "command": self.command,
            "machine": self.machine,
            "peers": self.peers,
            "peer_failures": self.peer_failures,
            **{
                name: [{**asdict(row), "verdict": row.verdict} for row in rows]
                for name, rows in parts.items()
            },
            "bench": bench.report(self.config, self.run),
            "halves": [bench.report(config, run) for config, run in self.halves],
        }


def document(results: Results) -> str:
    """All tables, for the CPU target of these results."""
    target = results.machine["cpu_target"]
    parts = [
        _heading(results),
        f"## Targets, {target}\n\n{_TARGETS}\n\n{_rows(results.targets, 'case')}",
        f"## Kernels beside bare loops\n\n{_BARE}\n\n{_rows(results.bare, 'case')}",
        "## Two threads against one\n\n" + _rows(results.threads, "case"),
    ]
    if target == "avx512":
        parts.insert(2, f"## Targets, avx2 (`DANCE_CPU=avx2`)\n\n{_rows(results.avx2, 'case')}")
    else:
        parts.insert(2, "## Targets, avx512\n\nThis CPU lacks AVX-512, or DANCE_CPU forbids it.")
    if results.brief:
        return "\n\n".join(parts)
    parts += [
        "## 4 Ki elements from Python, codec as text, packet reused, microseconds a call\n\n"
        + _rows(results.small, "call"),
        "## Beside peers\n\n" + _peers(results),
        "## Every codec and operation\n\n" + _all(results.run),
        *(f"## Input of {config.dtype}\n\n{_all(run)}" for config, run in results.halves),
    ]
    return "\n\n".join(parts)


def _heading(results: Results) -> str:
    m, rounds = results.machine, results.config.repetitions
    roofs = [f"{bench.sized(numel)} {gb_s:.1f} GB/s" for numel, gb_s in results.run.roofs.items()]
    versions = ", ".join(f"{name} {version}" for name, version in results.peers.items() if version) or "none"
    lines = [
        "Codecs on one thread unless a table says otherwise, Gaussian input of seed 0, medians over rounds. "
        "[What the columns mean, and what falls short](../../docs/results.md).\n",
        f"`{results.command}` on {m['cpu']}, {m['cpus']} CPUs, {rounds} rounds; "
        f"dance {m['dance']} with {m['cpu_target']}, Python {m['python']}, NumPy {m['numpy']}.",
        f"Fastest bare pass, bytes read and written: {'; '.join(roofs)}.",
        f"Peers: {versions}.",
    ]
    if results.peer_failures:
        failed = "; ".join(f"{name} ({why})" for name, why in sorted(results.peer_failures.items()))
        lines.append(f"Installed, but not working: {failed}.")
    return "\n".join(lines)


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]], left: int = 1) -> str:
    rule = [":--"] * left + ["--:"] * (len(columns) - left)
    lines = [columns, rule, *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _rows(rows: Sequence[Row], what: str) -> str:
    if not rows:
        return "not measured"
    cells = []
    for row in rows:
        sense = "<=" if row.most else ">="
        wanted = "" if row.wanted is None else f"{sense} {row.wanted:.3g}"
        values = row.values
        median = f"{statistics.median(values):.3g}" if values else ""
        spread = f"{values[0]:.3g}..{values[-1]:.3g}" if values else ""
        cells.append(
            [
                *(row.what, bench.sized(row.size), row.unit, wanted, median, spread, row.verdict),
                "" if row.roof is None else f"{row.roof:.0%}",
            ],
        )
    columns = [what, "size", "unit", "target", "median", "min..max", "verdict", "of a bare pass"]
    if all(row.roof is None for row in rows):
        columns, cells = columns[:-1], [line[:-1] for line in cells]
    return _table(columns, cells, left=3)


def _key(result: Measurement) -> tuple[str, str, str]:
    return result.case.codec, result.case.operation, result.peer or ""


def _by_size(run: Measurements) -> dict[tuple[str, str, str], dict[int, Measurement]]:
    found: dict[tuple[str, str, str], dict[int, Measurement]] = {}
    for result in run.results:
        found.setdefault(_key(result), {})[result.case.numel] = result
    return found


def _gb_s(at: dict[int, Measurement], numels: Iterable[int]) -> list[str]:
    return [f"{at[numel].gb_s:.2f}" if numel in at else "" for numel in numels]


def _peers(results: Results) -> str:
    numels = list(results.run.roofs)
    grouped = _by_size(results.run)
    with_peers = {key[:2] for key in grouped if key[2]}
    cells = []
    for (codec, operation, peer), at in grouped.items():
        if (codec, operation) not in with_peers:
            continue
        one = at[max(at)]
        name = operation_name(codec.partition(":")[0], operation)
        size = "" if one.bytes_per_element is None else f"{one.bytes_per_element:.3f}"
        error = "" if one.relative_error is None else f"{one.relative_error:.2e}"
        cells.append(["" if peer else f"**{name}**", peer or "**dance**", *_gb_s(at, numels), size, error])
    if not cells:
        return "not measured"
    sizes = [f"{bench.sized(numel)} GB/s" for numel in numels]
    return _table(["case", "by", *sizes, "B/elem.", "rel. error"], cells, left=2)


def _all(run: Measurements) -> str:
    numels = list(run.roofs)
    cells = []
    for (codec, operation, peer), at in _by_size(run).items():
        if peer:
            continue
        one = at[max(at)]
        cells.append(
            [
                "no codec" if codec == "-" else codec,
                operation,
                f"{one.bytes_moved:.2f}",
                *_gb_s(at, numels),
                *(f"{statistics.median(at[n].memcpy_ratios):.2f}" if n in at else "" for n in numels),
                *(f"{at[n].roof_share:.0%}" if n in at else "" for n in numels),
                "" if one.bytes_per_element is None else f"{one.bytes_per_element:.3f}",
                "" if one.relative_error is None else f"{one.relative_error:.2e}",
            ]
        )
    sizes = [bench.sized(numel) for numel in numels]
    columns = ["codec", "operation", "bytes moved"]
    columns += [f"{size} {unit}" for unit in ("GB/s", "x memcpy", "of a bare pass") for size in sizes]
    text = _table([*columns, "B/elem.", "rel. error"], cells, left=2)
    without = dict.fromkeys(f"{case.codec} {case.operation}" for case, _ in run.not_built)
    return f"{text}\n\nNot built: {', '.join(without)}." if without else text
