"""The programs of stage `two` of `make gpu-check`, on simulated GPUs."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any
from unittest import mock

import pytest
import simulated_gpu
import simulated_ranks
import torch
import torch.distributed as dist
from processes import run_ranks
from test_gpu_streams import before_messages

from benchmarks.collectives import hierarchy
from benchmarks.gpu import overlap as gpu_overlap
from dance.distributed.devices.streams import SideStream

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.benchmarks]


def verdicts(rank: int) -> tuple[bool, bool, int]:
    """Returns what the check of overlap says with side streams and without, and that of two levels."""
    simulated_ranks.start(default_device=False)
    gpu, marks = simulated_ranks.GPU, []

    class Event(simulated_gpu.Event):
        """It is reached very late if its stream is ordered behind a message since the first event."""

        def record(self, stream: Any = None) -> None:
            super().record(stream)
            if stream is None:  # by the program, not by dance
                assert simulated_gpu.faults() == []
                torch.ops.simulated.use(marks[:1], [], gpu.index, "probe")
                self.at_s += 1e6 * (bool(marks) and not simulated_gpu.faults())

    def note(_: torch.Tensor) -> None:
        marks.append(torch.ops.aten.empty([1], device=gpu))
        torch.ops.simulated.use([], marks[-1:], gpu.index, "message")

    def synchronize(wait: Any = torch.cuda.synchronize) -> None:
        wait()
        if not simulated_gpu._CLOCK.is_read:
            marks.clear()

    with (
        mock.patch.multiple(torch.cuda, Event=Event, synchronize=synchronize, _sleep=lambda _: None),
        mock.patch.object(gpu_overlap, "_SIDE", 160),
        before_messages(dist.group.WORLD, note),
    ):
        beside = gpu_overlap.main()
        with mock.patch.object(SideStream, "run_after_current", return_value=nullcontext()):
            behind = gpu_overlap.overlaps("no side stream", gpu_overlap.backward_pass("int8"))
    levels = hierarchy.check(gpu)
    assert simulated_gpu.faults() == []
    return beside, behind, levels


def test_overlap_and_two_levels_pass_and_a_lack_of_overlap_is_found() -> None:
    simulated_gpu.require()
    assert run_ranks(verdicts, 2) == [(True, False, 0), (True, True, 0)]  # rank 0 judges overlap
