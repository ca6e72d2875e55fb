"""The commands that measure: `dance info`, `bench`, `codecs` and `calibrate`.

Each parses its flags and prints the results. The module that measures is imported only when its command runs,
so that the other commands start fast.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

import dance
from dance.base.files import write_atomic
from dance.base.launch import EXIT_INTERRUPTED
from dance.base.progress import Progress
from dance.base.tcp.system import describe_tcp
from dance.base.write_text import print_rows
from dance.cli.parsing import parse
from dance.errors import needed_by


@dataclass(frozen=True, kw_only=True)
class InfoConfig:
    json: bool = False
    """Print JSON instead of a table."""


def _explain(cuda_problem: str) -> str:
    """CUDA calls a missing driver insufficient. For one that is too old, the core gives another remedy."""
    if "cudaErrorInsufficientDriver" in cuda_problem and "check nvidia-smi" in cuda_problem:
        return "there is no NVIDIA driver, so dance runs on the CPU; if you have a GPU, check nvidia-smi"
    return cuda_problem


def show_info(arguments: list[str]) -> int:
    description = (
        "Show the version, the CPU targets, threads, whether a CUDA kernel runs, and what TCP allows."
    )
    config = parse(InfoConfig, "dance info", description, arguments)
    info = dance.info(launch=True)
    if config.json:
        print(json.dumps(info))
        return 0
    min_driver = info["cuda_least_driver"]
    rows = {
        "version": info["version"],
        "CPU targets built": ", ".join(info["cpu_targets"]),
        "CPU target in use": f"{info['cpu_target']} (DANCE_CPU forces one)",
        "threads": info["threads"],
        "CUDA built": f"yes, with {info['cuda_version']}" if info["cuda_built"] else "no",
        "CUDA driver needed": f"{min_driver} or newer" if min_driver else "-",
        "CUDA available": "yes" if info["cuda_available"] else f"no: {_explain(info['cuda_problem'])}",
        "CUDA architectures": ", ".join(map(str, info["cuda_architectures"])) or "none",
        **describe_tcp(),
    }
    for name, text in rows.items():
        print(f"{name:<21}{text}")
    return 0


def run_bench(arguments: list[str]) -> int:
    from dance.bench.config import BenchConfig
    from dance.bench.suite import print_suite

    description = """Measure the speed of the codecs on this machine. The baseline is a bare pass: plain loops
of NumPy (on a GPU, of torch) that read and write the same arrays once and compute nothing.

columns (medians over rounds):
  GB/s         1e9 bytes of input per second
  x bare pass  speed relative to the bare pass; near 1, memory is the limit. Above 1 if a sparse codec skips
               most elements. min..max is its range over rounds
  B/elem.      bytes per element on the wire, header included
  error        ||decoded - x|| / ||x|| on Gaussian data, or on the tensors of --data
  x read       for an encode on the CPU, speed relative to only reading the input, as x.sum() does

A summary follows the tables, with one line for each codec at the largest size.

On a GPU the calls cycle through arrays of four times its L2 cache, and the output names the GPU, its driver
and its clocks (docs/kernels.md). A step of lowrank on the shapes of a Llama follows, for comparison with the
estimate in docs/other_models.md.

Below 64Ki elements, Python's call overhead takes most of the time.

examples:
  dance bench
  dance bench --codec int8 topk:ratio=0.01 --operation encode encode_feedback --numel 64Ki 16Mi
  dance bench --peers --codec int8    # with torch, fbgemm, piquant, bitsandbytes ... if installed
  dance bench --data gradients.pt     # on your own tensors
  dance bench --ac-gan dcgan stylegan # the kernels of a step of AC-GAN
  dance bench --images                # only the codecs of a GAN's images
  dance bench --device cuda --numel 64Mi --json > bench.json
  dance bench --device cuda --llama   # only that step"""
    print_suite(parse(BenchConfig, "dance bench", description, arguments))
    return 0


def compare_codecs(arguments: list[str]) -> int:
    from dance.cli import codecs

    description = """Compare the size, error and speed of the codecs, to choose one.

columns:
  bits          per element on the wire, the header of a packet of 2^20 elements included
  normal, heavy-tailed, your data
                the relative error ||decoded - x|| / ||x|| on normal numbers, on Student's t with 3 degrees of
                freedom, and on the tensors of --data
  your bits     per element of those tensors, in their dtype
  feedback      yes: train with error feedback (dance.ErrorFeedback), which sends later what was lost
  encode, + feedback, decode
                1e9 bytes of float32 per second, here, on one thread

examples:
  dance codecs
  dance codecs --data gradients.pt --plot errors.png
  dance codecs --codec int8 eden:bits=2 topk:ratio=0.001 --data step1.npy step2.npy --no-speed"""
    config = parse(codecs.CodecsConfig, "dance codecs", description, arguments)
    notes = ["", "Bits are per element, and the columns of data are relative errors."]
    data = codecs.make_data(config.data, notes.append)
    rows = codecs.compare(config, data)
    print(codecs.table(rows), *notes, sep="\n")
    if config.speed:
        print(f"Speeds are in GB/s. A copy of an array here: {codecs.copy_gb_s():.1f} GB/s.")
    if config.plot is not None:
        with needed_by("dance codecs --plot"):
            from dance.cli.codecs_plot import draw_errors

        draw_errors(rows, codecs.trace_rice(data)).savefig(config.plot)
        print(f"The plot is in {config.plot}.")
    return 0


def run_calibration(arguments: list[str]) -> int:
    if arguments and arguments[0] == "gan":
        return _calibrate_gan(arguments[1:])
    from dance.cli import calibrate

    description = """Measure the codecs on this machine and compute which of them is best for a collective,
by size of the tensor, mean rate of the link and deviation of that rate. The file is a lookup table for
dance.policy.Table, which measures the link during training. Takes seconds to a minute;
Ctrl-C writes the sizes that are done, but replaces no earlier file.

examples:
  dance calibrate --world 4
  dance calibrate --world 8 --numel 1Mi 25Mi --feedback --out here.json
  dance calibrate --mbps 5 20 80 --deviation 0 0.5 --codec none int8 topk:ratio=0.01
  dance calibrate gan --help    # the codecs that a GAN chooses on each link

then, at all ranks with the same file:
  dance.distributed.all_reduce(t, codec=dance.policy.Table("calibration.json"))"""
    config = parse(calibrate.CalibrateConfig, "dance calibrate", description, arguments)
    out = _parse_output_path("--out", config.out)
    with Progress("calibrating") as progress:
        calibration = calibrate.calibrate(config, progress.update)
    is_partial = "stopped" in calibration.about
    if is_partial and out.exists():  # A partial result must not replace a file that has all sizes.
        raise KeyboardInterrupt
    write_atomic(out, (calibration.to_json() + "\n").encode())
    calibrate.print_best(calibration)
    if is_partial:
        print(f"stopped {calibration.about['stopped']}")
    print(f"{out} is written; use it: dance.policy.Table({str(out)!r})")
    return EXIT_INTERRUPTED if is_partial else 0


def _calibrate_gan(arguments: list[str]) -> int:
    from dance.cli import calibrate_gan

    description = """Simulate some rounds of AC-GAN on links of each rate, and show the codecs that
`dance train --codec auto` chooses there, the time of a round, and its speed-up over no compression. The
simulation has no --acgan.pipeline, which hides a part of that time. Other flags are those of `dance train`:
data, networks, number of D-Nodes, and --compute for another machine's time.

examples:
  dance calibrate gan --d-nodes 4
  dance calibrate gan --data fashion-mnist --d-nodes 8 --mbps 1 10 100"""
    config = parse(calibrate_gan.CalibrateGanConfig, "dance calibrate gan", description, arguments)
    with Progress("calibrating") as progress:
        choices = calibrate_gan.calibrate_gan(config, progress.update)
    columns = ["Mbit/s", *calibrate_gan.KINDS, "ms per round", "speed-up"]
    print_rows(columns, [calibrate_gan.format_choice(choice) for choice in choices])
    return 0


def _parse_output_path(flag: str, text: str) -> Path:
    path = Path(text)
    if path.is_dir() or not path.parent.is_dir():
        raise ValueError(f"calibrate: {flag}: expected a file in an existing folder, got {path}")
    return path
