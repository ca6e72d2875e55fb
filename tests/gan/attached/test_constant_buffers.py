"""A new site gets the constants of a resumed discriminator, or is told which buffers it lacks."""

import logging
from unittest import mock

import pytest
import torch
import torch.distributed.checkpoint as dcp
from own_gans import adams, descend
from processes import run_ranks
from torch import nn

from dance.base.packing import pack
from dance.gan import attach
from dance.gan.attached.saving import checkpoint_files

pytestmark = pytest.mark.processes


class Script:
    def __init__(self, rank):
        torch.manual_seed(rank)
        self.d = nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1))
        self.d.register_buffer("projection", torch.randn(4))
        self.d.register_buffer("fade", torch.zeros(()))
        [self.adam] = adams(self.d)

    def attach(self, **options):
        g = nn.Linear(2, 2)
        return attach(g, self.d, *adams(g), self.adam, method="ac-gan", pipeline=1, **options)

    def train(self, gan):
        self.d.fade.fill_(0.4)
        for real, _ in gan.samples(torch.rand(2, 8, 2) if gan.rank else None, lambda _: torch.ones(8, 2)):
            descend(self.adam, self.d(real).square().mean())

    def resume(self, **options):
        """Returns the projection, and the buffers that the log names."""
        with mock.patch.object(logging.getLogger("dance.gan"), "warning") as log:
            self.attach(**options).close()
        names = [name for name in ("projection", "fade", "running") if name in str(log.call_args_list)]
        return self.d.projection.tolist(), names


def resumes_by_itself(rank, old_site, has_mark):
    """The first run has two stages."""
    first, second = Script(rank), Script(10 + rank)
    for _ in range(2):
        gan = first.attach()
        first.train(gan)
        gan.close()
    state = first.adam.state_dict()
    if not has_mark:  # as before version 0.12
        state["param_groups"][0].pop("dance_constants", None)
    if rank == old_site:
        second.d.load_state_dict(first.d.state_dict())
        second.adam.load_state_dict(state)
    return second.resume()


@pytest.mark.parametrize("old_site", [1, 2])
def test_the_scripts_own_checkpoint_lists_the_constants(old_site):
    results = run_ranks(resumes_by_itself, 3, old_site, True)
    projection, names = results[old_site]
    assert names == []
    assert results[3 - old_site] == (projection, ["fade"])


def test_without_that_list_every_new_site_is_warned():
    results = run_ranks(resumes_by_itself, 4, 2, False)
    assert ["projection" in names for _, names in results] == [False, True, False, True]


def pack_as_in_0_10(fields, name):
    del fields["constant_buffers"]
    fields["role"]["optimizers"][0]["param_groups"][0].pop("dance_constants", None)
    return pack(fields, name)


def resumes_from_0_10(rank, folder):
    script = Script(rank)
    with mock.patch.object(checkpoint_files, "pack", pack_as_in_0_10):
        gan = script.attach(checkpoints=folder)
        script.train(gan)
        gan.close()
    return Script(rank).resume(checkpoints=folder / "new" if rank == 2 else folder)


def test_a_buffer_that_an_old_checkpoint_leaves_as_it_was_built_is_a_constant(tmp_path):
    _, (projection, _), new = run_ranks(resumes_from_0_10, 3, tmp_path)
    assert new == (projection, ["fade"])


def loads_distributed_checkpoint(rank, folder):
    g, d = nn.Linear(1, 1), nn.BatchNorm1d(1)
    g_optimizer, d_optimizer = (torch.optim.SGD(net.parameters(), 0.1) for net in (g, d))
    gan = attach(g, d, g_optimizer, d_optimizer, method="ac-gan", pipeline=1)
    if rank:
        state = d_optimizer.state_dict()
        state["param_groups"][0].pop("dance_constants", None)
        state["param_groups"][0]["lr"] = 0.5
        dcp.save({"optimizer": state}, checkpoint_id=folder, no_dist=True)
        dcp.load({"optimizer": d_optimizer}, checkpoint_id=folder, no_dist=True)
    gan.close()
    return d_optimizer.param_groups[0]["lr"]


def test_a_distributed_checkpoint_without_constants_loads_after_attach(tmp_path):
    assert run_ranks(loads_distributed_checkpoint, 2, tmp_path)[1] == 0.5
