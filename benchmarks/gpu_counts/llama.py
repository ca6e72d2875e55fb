"""What a step of "lowrank" asks of a GPU for a Llama of 1.24 billion weights, on two ranks over NCCL.

The real DDP module, hook and optimizer run on the real shapes, with DDP's default buckets. Only the
arithmetic is left out (`dry_run`). Each rank reserves about 40 GB of addresses, and touches few of them.
Late directions are counted as calls of NCCL, because gloo would refuse their undefined packets. So the counts
lack their copies to the host, and the work of gloo's thread.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from statistics import mean
from unittest import mock

import simulated_gpu
import simulated_nccl
import torch
from processes import run_ranks

import dance.ddp
from benchmarks.gpu_counts.count import Count
from benchmarks.gpu_counts.dry_run import DryRun, Tally
from dance.bench.llama import CODEC, LLAMA_1B
from dance.distributed.groups.torch_internals import get_store
from dance.lowrank import peers
from dance.synchronous import riders

NUMEL = sum(shape.numel() for shape in LLAMA_1B.list_shapes())
LATE_CODEC = f"{CODEC},wait=0.125"
_FIRST_STEPS = 5  # DDP regroups its buckets, plans are made, and the hook looks for masked gradients


@dataclass(frozen=True, kw_only=True)
class Tallies:
    """The tallies of an even and an odd step, of a save, and of a new loss scale with the step after it."""

    num_buckets: int
    steps: Sequence[Tally]
    save: Tally
    rescale: Tally


class _Weights(torch.nn.Module):
    """Its gradients arrive in the order of the Llama's."""

    def __init__(self) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(
            torch.empty(shape, device="cuda") for shape in LLAMA_1B.list_shapes()
        )

    def forward(self) -> torch.Tensor:
        return torch.stack([weight.sum() for weight in self.weights]).sum()


def count_steps(*, is_distant: bool, codec: str = CODEC) -> Tallies:
    return run_ranks(_count_at_rank, 2, is_distant, codec)[0]


def _count_at_rank(rank: int, is_distant: bool, codec: str) -> Tallies:
    simulated_gpu.start(simulated_gpu.build())
    torch.ops.simulated.fill_new_memory(False)
    group = simulated_nccl.new_group()
    get_store(group).set("dance/is_distant", str(is_distant))
    run = DryRun()
    late_over_nccl = mock.patch.object(peers, "find_gloo_twin", return_value=group)
    with late_over_nccl, run, run.replace_kernels(), torch.autograd.set_multithreading_enabled(False):
        ddp = torch.nn.parallel.DistributedDataParallel(_Weights(), process_group=group, init_sync=False)
        optimizer = torch.optim.AdamW(ddp.parameters(), foreach=True)
        state = dance.ddp.attach(ddp, codec, optimizer=optimizer)

        def step() -> None:
            optimizer.zero_grad()
            ddp().backward()
            optimizer.step()

        for _ in range(_FIRST_STEPS):
            step()
        steps = []
        for _ in range(2):
            with run.count() as tally:
                step()
            steps.append(tally)
        with run.count() as save:
            state.state_dict()
        with run.count() as rescale:
            state.rescale(2.0)
            step()
    return Tallies(num_buckets=len(state.layout.buckets), steps=steps, save=save, rescale=rescale)


def count_with_members() -> Tally:
    """Returns the tally of two late steps at a lone node, which lacks only the packets of the transport."""
    return run_ranks(_count_at_node, 1)[0]


def _count_at_node(rank: int) -> Tally:
    simulated_gpu.start(simulated_gpu.build())
    torch.ops.simulated.fill_new_memory(False)
    members = dance.Members(get_store(), rank, [rank], timeout_s=600.0)
    dry_run = DryRun()
    constants = mock.patch.object(riders, "_compute_checksums", lambda tensors: [0.0 for _ in tensors])
    with constants, dry_run, dry_run.replace_kernels(), torch.autograd.set_multithreading_enabled(False):
        model = _Weights()
        optimizer = torch.optim.AdamW(model.parameters(), foreach=True)
        run = dance.attach(model, optimizer, members=members, codec=LATE_CODEC)
        steps = run.steps(2 * _FIRST_STEPS)

        def take_steps(num_steps: int) -> None:
            for _ in islice(steps, num_steps):
                optimizer.zero_grad()
                model().backward()
                optimizer.step()

        take_steps(_FIRST_STEPS)
        with dry_run.count() as tally:
            take_steps(2)
        run.close()
    return tally


def measure() -> list[Count]:
    counts = list_counts("distant", count_steps(is_distant=True))
    counts += list_counts("near", count_steps(is_distant=False))
    counts += list_counts("near, late", count_steps(is_distant=False, codec=LATE_CODEC))
    peak_nbytes = count_with_members().peak_nbytes
    return [
        *counts,
        Count("`lowrank`, Llama, late, with members", "bytes per weight: peak memory", peak_nbytes / NUMEL),
    ]


def list_counts(distance: str, tallies: Tallies) -> list[Count]:
    steps = tallies.steps
    values = {
        "buckets": tallies.num_buckets,
        "collectives in a row": mean(len(step.collective_nbytes) for step in steps),
        "MB sent": mean(sum(step.collective_nbytes) for step in steps) / 1e6,
        "MB in the last message": mean(step.collective_nbytes[-1] for step in steps) / 1e6,
        "launches": mean(step.launches for step in steps),
        "thread blocks of a pass over tiles, at least": min(min(step.tile_launches) for step in steps),
        "calls of Python functions": mean(step.calls for step in steps),
        "bytes per weight: traffic of compression": mean(step.traffic_nbytes for step in steps) / NUMEL,
        "bytes per weight: traffic of the look-ahead": mean(step.look_ahead_nbytes for step in steps) / NUMEL,
        "bytes per weight: peak memory": max(step.peak_nbytes for step in steps) / NUMEL,
        "the same at a save": tallies.save.peak_nbytes / NUMEL,
        "the same at a new loss scale": tallies.rescale.peak_nbytes / NUMEL,
    }
    return [Count(f"`lowrank`, Llama, {distance}", quantity, value) for quantity, value in values.items()]
