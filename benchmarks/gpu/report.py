"""Checks a GPU's bits against the CPU's, measures the codecs beside torch and CuPy, and writes a page.

    python -m benchmarks.gpu.report [--numel 1Mi 64Mi] [--codec int8 sign] [--out FOLDER]

The exit code is 1 if bits differ. docs/kernels.md explains the page.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any

import torch

import dance
from benchmarks import markdown
from dance.cli import bench
from dance.cli.bench.output import gpu_notes, marks
from dance.cli.roofline import torch_with_gpu
from dance.codecs import CODECS

_DTYPES = (torch.float32, torch.float16, torch.bfloat16)
_CHECKED_NUMEL = 1 << 21  # from here on other kernels take the whole blocks of an array
_COLUMNS = ("codec", "operation", "library", "marks", "GB/s", "x bare pass", "eager GB/s", "B/elem.")


def outputs(x: torch.Tensor, codec: str) -> Iterator[tuple[str, bytes]]:
    """Yields the bytes that each operation makes of ``x``, on its device."""

    def raw(tensor: torch.Tensor) -> bytes:
        return tensor.cpu().view(torch.uint8).numpy().tobytes()

    packet = dance.encode(x, codec, seed=1)
    yield "encode", packet.to_bytes()
    yield "decode", raw(dance.decode(packet))
    yield "decode_add", raw(dance.decode(packet, out=x.clone(), add=True, weight=0.5))
    for name in ("encode_feedback", "encode_difference"):
        state = x.float().flip(0)
        yield name, getattr(dance, name)(x, state, codec, seed=2).to_bytes() + raw(state)
    yield "reduce", dance.reduce([packet, dance.encode(-x.flip(0), codec, seed=3)], codec=codec).to_bytes()


def differences(sizes: Sequence[int]) -> tuple[int, list[str]]:
    """Returns the number of comparisons between GPU and CPU, over all codecs, and those that failed."""
    count, failed = 0, []
    for numel, dtype in product(sizes, _DTYPES):
        x = torch.randn(numel, generator=torch.Generator().manual_seed(numel)).to(dtype)
        _say(f"comparing {numel} elements of {dtype}")
        for codec in (example for kind in CODECS for example in kind.examples):
            case = f"`{codec}` of {numel} elements of {dtype}"
            for (name, expected), (_, found) in zip(outputs(x, codec), outputs(x.cuda(), codec), strict=True):
                count += 1
                if found != expected:
                    failed.append(f"{name}, {case}")
    return count, failed


def bits_section(count: int, failed: Sequence[str]) -> str:
    if not failed:
        return f"## Bits\n\nAll {count} results of the GPU equal those of the CPU, bit for bit."
    listed = "\n".join(f"- {each}" for each in failed)
    return f"## Bits\n\n**{len(failed)} of {count} results of the GPU differ from the CPU's:**\n\n{listed}"


def speed_sections(run: bench.Measurements) -> Iterator[str]:
    """Yields a table for each size, and what was left out."""
    for numel, roof in run.roofs.items():
        rows = [
            (
                *(
                    f"`{each.case.codec}`",
                    each.case.operation,
                    each.peer or "**dance**",
                    ", ".join(marks(each)),
                ),
                *(f"{each.gb_s:.1f}", markdown.spread(each.ratios(each.bare_s)), f"{each.eager_gb_s:.1f}"),
                "" if each.bytes_per_element is None else f"{each.bytes_per_element:.3f}",
            )
            for each in run.results
            if each.case.numel == numel
        ]
        peak = f"; the memory's peak is {run.peak_gb_s:.0f} GB/s" if run.peak_gb_s else ""
        yield f"## {bench.sized(numel)} float32 elements"
        yield f"The fastest bare pass moves {roof:.0f} GB/s{peak}."
        yield markdown.table(_COLUMNS, rows, 4)
    peers = bench.load_peers()
    absent = {} if peers.installed("cupy") else {"cupy": "not installed"}
    absent |= peers.FAILURES | {f"{case.codec} {case.operation}": why for case, why in run.not_built}
    if absent:
        yield "## Not measured\n\n" + "\n".join(f"- {name}: {why}" for name, why in absent.items())


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser("python -m benchmarks.gpu.report", description=__doc__.splitlines()[0])
    parser.add_argument("--numel", nargs="+", default=["1Mi", "64Mi"], help="sizes to time")
    codecs = ["int8", "int4", "fp8", "sign", "qsgd", "eden:bits=2", "topk:ratio=0.01"]
    parser.add_argument("--codec", nargs="+", default=codecs, help="codecs to time; bits are checked of all")
    parser.add_argument("--repetitions", type=int, default=9, help="rounds; the median counts")
    parser.add_argument("--out", type=Path, default=Path("benchmarks/results"), help="folder of the page")
    given = parser.parse_args(arguments)
    config = bench.BenchConfig(
        codec=tuple(given.codec),
        operation=("encode", "encode_feedback", "decode_add"),
        numel=tuple(given.numel),
        device="cuda",
        repetitions=given.repetitions,
        peers=True,
    )
    try:
        largest = max(case.numel for case in bench.cases(config))
        torch_with_gpu("gpu_report")
    except (ValueError, dance.UnavailableError) as error:
        parser.error(str(error).removesuffix(", or use --device cpu"))
    name = torch.cuda.get_device_name()
    given.out.mkdir(parents=True, exist_ok=True)
    path = given.out / f"gpu_{re.sub(r'[^A-Za-z0-9]+', '-', name)}.json"
    command = f"`{markdown.command_of(['python', '-m', 'benchmarks.gpu.report', *arguments])}`"

    count, failed = differences((1000, min(largest, _CHECKED_NUMEL) + 77))
    found: dict[str, Any] = {"compared": count, "different": failed}
    parts = [command, bits_section(count, failed), "The speed was not measured: the run ended early."]
    try:
        run = bench.measure(config, lambda case: _say(f"timing {case.codec} {case.operation} {case.numel}"))
        found["bench"] = bench.report(config, run)
        notes = "\n".join(f"- {note}" for note in gpu_notes(run))
        parts = [command, notes, parts[1], *speed_sections(run)]
    finally:
        path.write_text(json.dumps(found, indent=1) + "\n", encoding="utf-8")
        markdown.write_page(path, f"dance on {name}", *parts)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
