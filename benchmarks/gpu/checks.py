"""Runs the checks of `lowrank`, of the image codec and of training for the report.

Each has a process of its own, since a faulty kernel leaves its process without a usable GPU.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from tempfile import TemporaryFile

_LIMIT_S = 300
_TIMED_OUT = 124  # the exit code of `timeout`
_MAX_FINDINGS = 12
# The lines of a failed check that the page quotes. Tracebacks would show the user's folders.
_FINDING = re.compile(r"failed: .*|(?:\[rank\d\]: )?[\w.]+Error: .+|=+ (?:Invalid|ERROR SUMMARY).*")


@dataclass(frozen=True)
class Check:
    """A ``command`` that exits with 0 if all is right, or the ``obstacle`` that keeps it from running."""

    name: str
    command: Sequence[str]
    obstacle: str | None = None


@dataclass(frozen=True)
class Verdict:
    """Whether a check has "passed", "failed" or was "not run", with the reasons for the last two."""

    name: str
    result: str
    reasons: Sequence[str] = ()


def list_checks(num_gpus: int) -> list[Check]:
    bits = [sys.executable, "-m", "benchmarks.gpu.lowrank_bits"]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    training = [*torchrun, "-m", "benchmarks.gpu.training"]
    sanitizer = shutil.which("compute-sanitizer", path=f"{os.environ.get('PATH', '')}:/usr/local/cuda/bin")
    # Each tensor is an allocation of its own, or torch's cache would hide what lies outside.
    memcheck = ["env", "PYTORCH_NO_CUDA_MEMORY_CACHING=1", str(sanitizer), "--tool", "memcheck"]
    memcheck += ["--kernel-name", "kns=dance4cuda", "--error-exitcode", "9", "--print-limit", "20"]
    return [
        Check("`lowrank` has the CPU's bits, with and without TF32", bits),
        Check("`dance.attach` trains", [*training, "attach"]),
        Check("a synchronous GAN trains", [*training, "gan"]),
        Check("the image codec has the CPU's bits", [sys.executable, "-m", "benchmarks.gpu.image_bits"]),
        Check("a pipelined AC-GAN trains on images", [*training, "ac-gan"]),
        Check(
            "a machine of two ranks trains",
            [*training, "machine"],
            None if num_gpus > 1 else "it needs two GPUs",
        ),
        Check(
            "`lowrank` passes memcheck",
            [*memcheck, *bits],
            None if sanitizer else "compute-sanitizer is not installed",
        ),
    ]


def run_check(check: Check, limit_s: int = _LIMIT_S) -> Verdict:
    """Runs a check, and copies its output to stderr."""
    if check.obstacle is not None:
        return Verdict(check.name, "not run", [check.obstacle])
    with TemporaryFile("w+", errors="replace") as log:  # a rank that hangs would keep a pipe open
        command = ["timeout", "-k", "40", str(limit_s), *check.command]
        code = subprocess.run(command, stdout=log, stderr=log, check=False).returncode
        log.seek(0)
        output = log.read()
    print(output, end="", file=sys.stderr, flush=True)
    if code == 0:
        return Verdict(check.name, "passed")
    findings = [line for line in output.splitlines() if _FINDING.fullmatch(line)]
    ending = f"no end within {limit_s} s" if code == _TIMED_OUT else f"exit code {code}"
    return Verdict(check.name, "failed", [*findings[:_MAX_FINDINGS], ending])


def format_verdicts(verdicts: Sequence[Verdict]) -> str:
    lines = ["## Checks", ""]
    for verdict in verdicts:
        lines.append(f"- **{verdict.result}**: {verdict.name}")
        lines += [f"  - {reason}" for reason in verdict.reasons]
    return "\n".join(lines)
