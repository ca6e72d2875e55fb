"""Buffers of the generator that are large, or mapped from a file without the right to write."""

import weakref
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from own_gans import adams, descend
from processes import run_ranks
from torch import nn

from dance.gan import attach

pytestmark = pytest.mark.processes
PIPELINE = {"method": "ac-gan", "pipeline": 2, "codec": "none"}
LARGE = 1 << 19


class Lookup(nn.Linear):
    def __init__(self, table):
        super().__init__(1, 1)
        self.register_buffer("table", table, persistent=False)
        self.register_buffer("head", table[:2] if len(table) == 5 else None)

    def forward(self, index):
        return super().forward(self.table[index, None])


def start(g, **options):
    d = nn.Linear(1, 1)
    g_adam, d_adam = adams(g, d)
    return attach(g, d, g_adam, d_adam, **options), g_adam


def trains_and_resumes(rank, numel, options, folder):
    """Before the last start the file has changed."""
    for attempt, value in enumerate((1, 1, 2)):
        path = folder / f"{rank} {attempt}.npy"
        np.save(path, np.append(np.full(numel - 1, value), np.nan).astype(np.float32))
        g = Lookup(torch.from_numpy(np.load(path, mmap_mode="r")))
        gan, g_adam = start(g, checkpoints=folder / "run", **options)
        for _, fake in gan.samples(range(3) if rank else None, lambda _: torch.arange(2)):
            descend(g_adam, fake.sum())
        with pytest.raises(Exception, match="out of bounds") if rank else nullcontext():
            gan.preview(torch.tensor([rank * numel]))
        gan.close()
        assert rank or g.table[0] == 1


@pytest.mark.filterwarnings("ignore:The given NumPy array is not writable")
@pytest.mark.parametrize(
    ("numel", "options"), [(LARGE, PIPELINE), (4, PIPELINE), (4, {}), (5, {**PIPELINE, "recompute": True})]
)
def test_a_read_only_buffer_is_never_written(numel, options, tmp_path):
    run_ranks(trains_and_resumes, 2, numel, options, tmp_path)


def counts_copies(rank):
    copies, counts = weakref.WeakSet(), [0]

    class Projection(Lookup):
        def forward(self, _):
            copies.add(self.table.untyped_storage())
            counts.append(len(copies))
            return (self.weight * self.table[None]).mean()

    gan, g_adam = start(Projection(torch.ones(LARGE)), **PIPELINE)
    for _, fake in gan.samples(range(12) if rank else None, torch.tensor):
        descend(g_adam, fake)
    gan.close()
    return max(counts), len(copies)


def test_the_passes_share_one_copy_of_a_large_constant_and_then_free_it():
    most, last = run_ranks(counts_copies, 2)[0]
    assert most <= 2
    assert last <= 1


class Counting(Lookup):
    def forward(self, _):
        self.table.data.add_(1)
        return (self.weight * self.table[None]).mean()


def lists_gradients(rank, recompute):
    table, grads = torch.zeros(LARGE), []
    g = Counting(table.data)
    gan, g_adam = start(g, recompute=recompute, **PIPELINE)
    g_adam.register_step_pre_hook(lambda *_: grads.append(g.weight.grad.item()))
    for _, fake in gan.samples(range(4) if rank else None, torch.tensor):
        descend(g_adam, fake)
    gan.close()
    return grads, table[0].item()


@pytest.mark.parametrize("recompute", [False, True])
def test_a_large_buffer_that_changes_is_right_from_the_first_pass(recompute):
    assert run_ranks(lists_gradients, 2, recompute)[0] == ([1, 2, 3, 4], 4)
