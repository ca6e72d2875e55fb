"""Buffers of the generator that are large, or mapped from a file without the right to write."""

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


def averages_with_mapped_tables(rank, folder):
    def load(name, value):
        np.save(folder / f"{name} {rank}.npy", np.full(4, value))
        return torch.from_numpy(np.load(folder / f"{name} {rank}.npy", mmap_mode="r"))

    g = Lookup(load("table", np.float32(1 + rank)))
    g.frozen = nn.Parameter(load("frozen", np.float32(2)), requires_grad=False)
    g.register_buffer("indices", load("indices", 3))
    address = g.indices.data_ptr()
    d = nn.Linear(1, 1)
    g_adam, d_adam = torch.optim.Adam([g.weight, g.bias]), torch.optim.Adam(d.parameters())
    gan = attach(g, d, g_adam, d_adam, layout="data-parallel", every=2)
    for _ in gan.batches(range(4)):
        descend(g_adam, g(g.indices).sum())
    gan.close()
    return g.table[0].item(), g.frozen[0].item(), g.indices.data_ptr() == address


@pytest.mark.filterwarnings("ignore:The given NumPy array is not writable")
def test_local_sgd_copies_only_the_read_only_tensors_that_it_averages(tmp_path):
    assert run_ranks(averages_with_mapped_tables, 2, tmp_path) == [(1, 2, True)] * 2
