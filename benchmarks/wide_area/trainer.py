"""distilgpt2 under transformers.Trainer, over 100 Mbit/s with a round trip of 150 ms and 1 % loss.

Two ranks run examples/trainer_gpt2.py as it is, with one thread each; the model is downloaded. The kernel
counts the time in which the training thread is ready to run outside of `LocalSGD.step` ("training"), and the
part in which it has a CPU, which it shares with the codec, the emulated link and other programs. The first
steps and the final average are left out.
"""

from __future__ import annotations

import contextlib
import os
import runpy
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch

from benchmarks import markdown
from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.profiles import PROFILES
from benchmarks.wide_area import launch
from dance.local_sgd import LocalSGD

EXAMPLE = Path(__file__).parents[2] / "examples" / "trainer_gpt2.py"
_DOWNLOAD = """from transformers import AutoModelForCausalLM, AutoTokenizer
for kind in AutoModelForCausalLM, AutoTokenizer:
    kind.from_pretrained("distilbert/distilgpt2")"""


class _MeasuredError(Exception):
    """Ends the example."""


def _clocks_s() -> torch.Tensor:
    """Returns the time, that in which this thread was ready to run, and that in which it ran."""
    running_ns, queued_ns, _ = map(int, Path("/proc/thread-self/schedstat").read_text().split())
    return torch.tensor([time.monotonic_ns(), running_ns + queued_ns, running_ns], dtype=torch.float64) / 1e9


def _train(rank: int, bed: Testbed, *, folder: str) -> list[float]:
    os.environ.update(HF_HUB_OFFLINE="1", TQDM_DISABLE="1")
    skipped, timed = 5, 10
    entered, left = [], []
    plain_step = LocalSGD.step

    def timed_step(local: LocalSGD) -> bool:
        entered.append(_clocks_s())
        has_ended = plain_step(local)
        left.append(_clocks_s())
        if len(left) == skipped + timed:
            raise _MeasuredError
        return has_ended

    LocalSGD.step = timed_step
    sys.argv = [str(EXAMPLE), f"--out={folder}"]
    with contextlib.suppress(_MeasuredError):
        runpy.run_path(str(EXAMPLE), run_name="__main__")
    seconds = float(left[-1][0] - left[skipped - 1][0])
    between_steps = torch.stack(entered[skipped:]) - torch.stack(left[skipped - 1 : -1])
    _, ready_s, running_s = between_steps.sum(dim=0).tolist()
    return [seconds / timed, ready_s / seconds, running_s / seconds]


def measure(run: int) -> list[dict[str, Any]]:
    if run == 0:  # the namespaces have no way out
        subprocess.run([sys.executable, "-c", _DOWNLOAD], check=True)
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        ranks = launch.run_nodes(partial(_train, folder=folder), 2, PROFILES["intercontinental"])
    for index, figure in enumerate(("step, s", "share training", "share training on a CPU")):
        value = statistics.mean(figures[index] for figures in ranks)
        rows.append({"method": "dance", "figure": figure, "value": value})
    return rows


def table(rows: list[dict[str, Any]]) -> str:
    return markdown.pivot(rows, "method", "figure", "value")
