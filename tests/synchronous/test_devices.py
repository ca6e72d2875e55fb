"""The memory and the devices of a run with members, on simulated GPUs."""

from __future__ import annotations

import copy
import math
import weakref

import pytest
import simulated_gpu
import simulated_ranks
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from trainer_nodes import direct, run_machines

import dance
from dance.lowrank.rate_choice import RateChoice

pytestmark = [pytest.mark.processes, pytest.mark.slow]
WIDTH, DEPTH = 256, 8
NUMEL = DEPTH * WIDTH * WIDTH
GPU = simulated_ranks.GPU


class Memory(TorchDispatchMode):
    """Counts the bytes that operators have allocated on the GPU, and raises beyond ``limit``."""

    def __init__(self):
        super().__init__()
        self.sizes, self.peak, self.limit = {}, 0, math.inf

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **kwargs or {})
        for storage in (
            leaf.untyped_storage() for leaf in tree_leaves(result) if getattr(leaf, "is_cuda", False)
        ):
            if storage.data_ptr() not in self.sizes:
                self.sizes[storage.data_ptr()] = storage.nbytes()
                weakref.finalize(storage, self.sizes.pop, storage.data_ptr())
        if sum(self.sizes.values()) > self.limit:
            raise torch.OutOfMemoryError
        self.peak = max(self.peak, sum(self.sizes.values()))
        return result


def on_gpus(script, sizes, **options):
    simulated_gpu.require()
    return direct(run_machines, start, sizes, {"function": script, **options})


def start(rank, function, **options):
    simulated_ranks.start(default_device=False)
    return function(rank, **options)


def join(**options):
    members = dance.Members.per_machine(timeout_s=60.0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(DEPTH))).to(GPU)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return model, optimizer, dance.attach(model, optimizer, members=members, **options)


def backward(model, size=4):
    model.zero_grad()
    model(torch.ones(size, WIDTH, device=GPU)).sum().backward()


def register_tensors(rank):
    _, _, run = join()
    values = {size: torch.full((size,), rank, device=GPU) for size in (2, 200)}
    values["host"] = torch.tensor(rank)
    if rank == 0:
        values["later"] = [torch.zeros(1, device=GPU), torch.zeros(1)]
    run.register(values=values)
    list(run.steps(0))
    return [(tensor.is_cuda, tensor.sum().item()) for tensor in tree_leaves(values)]


def test_registered_tensors_keep_their_devices():
    assert on_gpus(register_tensors, (2,)) == [[(True, 0), (True, 0), (False, 0), (True, 0), (False, 0)]] * 2


def measure_peak(rank, free_nbytes=1 << 40, **options):
    """Returns the bytes per weight and the last rate, on a link that would carry any rate."""
    RateChoice.propose = lambda self, bits: min(32.0, 2 * bits)
    torch.cuda.mem_get_info = lambda device: (free_nbytes if rank else 1 << 40, 1 << 40)
    with Memory() as memory:
        model, optimizer, run = join(**options)
        for _ in run.steps(3 if options else 10):
            backward(model)
            optimizer.step()
    return memory.peak / NUMEL, run.stats()["bits"]


def test_a_lone_machine_needs_no_more_memory_than_at_the_lowest_rate():
    [(lowest, _)] = on_gpus(measure_peak, (1,), codec="lowrank:bits=0.25")
    [(alone, _)] = on_gpus(measure_peak, (1,))
    assert alone <= lowest


@pytest.mark.parametrize(("spare", "expected_bits"), [(10, 1), (20, 2), (24, 32)])
def test_the_rate_rises_only_as_far_as_the_fullest_gpu_allows(spare, expected_bits):
    _, (lowest, _) = on_gpus(measure_peak, (1, 1), codec="lowrank:bits=0.25")
    _, (peak, bits) = on_gpus(measure_peak, (1, 1), free_nbytes=spare * NUMEL)
    assert bits == expected_bits
    assert peak <= lowest + spare


def train_alone(rank):
    model, optimizer, run = join()
    for _ in run.steps(3):
        twin = copy.deepcopy(model)
        backward(twin)
        backward(model)
        assert torch.equal(model[0].weight.grad, twin[0].weight.grad)
        optimizer.step()


def test_a_lone_machine_steps_on_its_exact_gradients():
    on_gpus(train_alone, (1,))


def fill_memory(rank):
    skipped = []
    with Memory() as memory:
        model, optimizer, run = join(codec="lowrank:bits=0.25")
        for index, size in run.enumerate([4, 4, 4, 1024 if rank else 4, 4]):
            if index == 3:
                memory.limit = 1.1 * memory.peak
            try:
                backward(model, size)
            except torch.OutOfMemoryError:
                run.skip_batch()
                skipped.append(index)
            optimizer.step()
    return skipped, run.nodes


def test_a_batch_that_fills_the_gpu_can_be_skipped_within_the_handler():
    assert on_gpus(fill_memory, (1, 1)) == [([], (0, 1)), ([3], (0, 1))]
