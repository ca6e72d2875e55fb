"""What the generator's code reads and writes decides which passes are repeated, and which are joined."""

import itertools
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from own_gans import adams
from processes import run_ranks
from torch import nn

from dance.gan import attach
from dance.gan.attached.g_node.graphs import Graph
from dance.gan.attached.methods.pipelined_ac_gan import generator

pytestmark = pytest.mark.processes
CONFIG = SimpleNamespace(gain=1, counts={"passes": 0})
COUNTER = itertools.count()
num_passes = 0


def count_pass():
    global num_passes
    num_passes += 1


class Plain(nn.Linear):
    def forward(self, noise):
        self.prepare()
        return torch.tanh(super().forward(noise))

    def prepare(self, gain=1.0, labels=None):
        pass


class ReadsGlobal(Plain):
    def prepare(self):
        return CONFIG.gain


class ReadsDefault(Plain):
    def prepare(self, config=CONFIG):
        return config.gain


class ReadsKeywordDefault(Plain):
    def prepare(self, *, config=CONFIG):
        return config.gain


class ReadsByText(Plain):
    gain = 1

    def prepare(self):
        return getattr(self, "gain", 0)


class ReadsImport(Plain):
    def prepare(self):
        import processes

        return processes.HANGS_S


class CountsInObject(Plain):
    def prepare(self):
        CONFIG.counts["passes"] += 1


class CountsInFunction(Plain):
    @torch.no_grad()
    def prepare(self):
        count_pass()


class CountsInClass(Plain):
    passes = 0

    def prepare(self):
        type(self).passes += 1


class CountsInIterator(Plain):
    def prepare(self):
        next(COUNTER)


def accumulate(rank, g, *, main_has_data=False, after_attach=lambda: None):
    d = nn.Linear(1, 1)
    gan = attach(g, d, *adams(g, d), method="ac-gan", pipeline=1, codec="none", main_has_data=main_has_data)
    after_attach()
    for _, fake in gan.samples(range(4) if rank or main_has_data else None, lambda _: torch.ones(2, 1)):
        fake.sum().backward()
    gan.close()


def lists_freed(rank, main_has_data):
    mock.patch.object(generator, "_SMALL_GRAPHS_NBYTES", -float("inf")).start()
    freed = []
    for kind in (nn.Linear, Plain, *Plain.__subclasses__()):
        with mock.patch.object(Graph, "drop_activations") as drop:
            accumulate(rank, kind(1, 1), main_has_data=main_has_data)
        freed += [kind.__name__] * drop.called
    return freed


@pytest.mark.parametrize(
    ("main_has_data", "readers"),
    [
        (True, []),
        (False, ["ReadsGlobal", "ReadsDefault", "ReadsKeywordDefault", "ReadsByText", "ReadsImport"]),
    ],
)
def test_large_graphs_are_freed_unless_outer_variables_may_change(main_has_data, readers):
    assert run_ranks(lists_freed, 2, main_has_data)[0] == ["Linear", "Plain", *readers]


class Named(nn.BatchNorm1d):
    def __init__(self):
        super().__init__(1)
        self._name = ""

    @property
    def name(self):
        return self._name

    def rename(self, name):
        self._name = name


class ReadsProperty(Named):
    def forward(self, noise):
        return super().forward(noise) * len(self.name)


class ReadsComputedName(Named):
    def forward(self, noise):
        return super().forward(noise) * len(getattr(self, "_NAME".lower()))


def counts_batches(rank):
    counts = []
    for g in (Named(), ReadsProperty(), ReadsComputedName()):
        accumulate(rank, g, main_has_data=True, after_attach=lambda g=g: g.rename(f"site {rank}"))
        counts.append(rank or g.num_batches_tracked.item())
    return counts


def test_a_private_attribute_parts_the_sites_only_if_a_pass_may_read_it():
    assert run_ranks(counts_batches, 2)[0] == [4, 8, 8]
