"""Checks a GPU's bits and its training, measures the codecs beside torch and CuPy, and writes a page.

    python -m benchmarks.gpu.report [--numel 1Mi 64Mi] [--codec int8 sign] [--out FOLDER]

The exit code is 1 if bits differ, or if a check or a row has failed. docs/kernels.md explains the page.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from itertools import product
from pathlib import Path

import torch

import dance
from benchmarks import markdown
from benchmarks.gpu.checks import Verdict, format_verdicts, list_checks, run_check
from dance import bench
from dance.bench.output import gpu_notes, marks, report
from dance.bench.roofline import torch_with_gpu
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
            try:
                pairs = zip(outputs(x, codec), outputs(x.cuda(), codec), strict=True)
                for (name, expected), (_, found) in pairs:
                    count += 1
                    if found != expected:
                        failed.append(f"{name}, {case}")
            except Exception as error:  # the other codecs still count
                count += 1
                failed.append(f"{error!r:.200}, {case}")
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


@dataclass
class Page:
    """The results so far, as ``sections`` of text and as ``figures``. They are saved after each addition."""

    path: Path
    title: str
    sections: dict[str, str]
    figures: dict[str, object] = field(default_factory=dict)

    def add(self, name: str, text: str, **figures: object) -> None:
        self.sections[name] = text
        self.figures |= figures
        self.path.write_text(json.dumps(self.figures, indent=1) + "\n", encoding="utf-8")
        markdown.write_page(self.path, self.title, *self.sections.values())


def add_checks(page: Page) -> bool:
    """Returns whether no check has failed."""
    verdicts: list[Verdict] = []
    for check in list_checks(torch.cuda.device_count()):
        _say(f"checking that {check.name}")
        verdicts.append(run_check(check))
        page.add("checks", format_verdicts(verdicts), checks=[asdict(verdict) for verdict in verdicts])
    return all(verdict.result != "failed" for verdict in verdicts)


def add_bits(page: Page, sizes: Sequence[int]) -> bool:
    """Returns whether all bits are equal."""
    count, failed = differences(sizes)
    page.add("bits", bits_section(count, failed), compared=count, different=failed)
    return not failed


def add_speeds(page: Page, config: bench.BenchConfig) -> bool:
    """Returns whether no row has failed."""
    try:
        run = bench.measure(config, lambda case: _say(f"timing {case.codec} {case.operation} {case.numel}"))
    except (RuntimeError, dance.UnavailableError) as error:
        page.add("speeds", f"The speed was not measured: {error!r:.200}")
        return False
    page.sections["notes"] = "\n".join(f"- {note}" for note in gpu_notes(run))
    page.add("speeds", "\n\n".join(speed_sections(run)), bench=report(config, run))
    return not run.failed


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
        parser.error(str(error).removesuffix("; or use --device cpu"))
    name = torch.cuda.get_device_name()
    given.out.mkdir(parents=True, exist_ok=True)
    path = given.out / f"gpu_{re.sub(r'[^A-Za-z0-9]+', '-', name)}.json"
    command = f"`{markdown.command_of(['python', '-m', 'benchmarks.gpu.report', *arguments])}`"

    sections = {"command": command, "notes": "", "checks": "", "bits": ""}
    sections["speeds"] = "The speed was not measured: the run ended early."
    page = Page(path, f"dance on {name}", sections)
    sizes = (1000, min(largest, _CHECKED_NUMEL) + 77)
    successes = [add_checks(page), add_bits(page, sizes), add_speeds(page, config)]
    return int(not all(successes))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
