"""A new site gets the constants of a resumed discriminator, or is told which buffers it lacks."""

import logging
from copy import deepcopy
from unittest import mock

import pytest
import torch
import torch.distributed.checkpoint as dcp
from own_gans import adams, descend
from processes import run_ranks
from torch import nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_optimizer_state_dict,
    set_optimizer_state_dict,
)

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


def resumes_by_itself(rank, old_site, form):
    """The first run has two stages."""
    first, second = Script(rank), Script(10 + rank)
    for _ in range(2):
        gan = first.attach()
        first.train(gan)
        gan.close()
    state = first.adam.state_dict()
    words = state["param_groups"][0].pop("dance_constants", {})
    if form is not None:  # versions before 0.12 wrote none
        state["param_groups"][0]["dance_constants"] = form(words)
    if rank == old_site:
        second.d.load_state_dict(first.d.state_dict())
        second.adam.load_state_dict(state)
    return second.resume()


@pytest.mark.parametrize(("old_site", "form"), [(1, dict), (2, " ".join)], ids=["today", "0.13"])
def test_the_scripts_own_checkpoint_lists_the_constants(old_site, form):
    results = run_ranks(resumes_by_itself, 3, old_site, form)
    projection, names = results[old_site]
    assert names == []
    assert results[3 - old_site] == (projection, ["fade"])


def test_without_that_list_every_new_site_is_warned():
    results = run_ranks(resumes_by_itself, 4, 2, None)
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


def rolls_back(rank, folder):
    """Returns the rates after loading each kind of checkpoint into a trained optimizer."""
    g, d = nn.Linear(2, 2), nn.Linear(2, 1)
    d.register_buffer("mean", torch.ones(2))
    g_optimizer, d_optimizer = (torch.optim.SGD(net.parameters(), 0.5) for net in (g, d))
    states = {"before attach": d_optimizer.state_dict()}
    gan = attach(g, d, g_optimizer, d_optimizer, method="ac-gan")
    states["step 0"] = d_optimizer.state_dict()
    for real, _ in gan.samples(torch.rand(2, 8, 2) if rank else None, lambda _: torch.ones(8, 2)):
        descend(d_optimizer, d(real).square().mean())
    states["trained"] = d_optimizer.state_dict()
    old_marks = {
        "0.11": {"dance_sectors": "directions"},
        "0.13": {"dance_sectors": "directions", "dance_constants": "12 345"},
    }
    for name, marks in old_marks.items():
        states[name] = deepcopy(states["before attach"])
        states[name]["param_groups"][0].update(marks)
    rates = []
    for name, state in states.items() if rank else ():
        dcp.save({"optimizer": state}, checkpoint_id=folder / name, no_dist=True)
        d_optimizer.param_groups[0]["lr"] = 9.0
        dcp.load({"optimizer": d_optimizer}, checkpoint_id=folder / name, no_dist=True)
        rates.append(d_optimizer.param_groups[0]["lr"])
        torch.save(state, folder / "state.pt")
        d_optimizer.param_groups[0]["lr"] = 9.0
        d_optimizer.load_state_dict(torch.load(folder / "state.pt"))
        rates.append(d_optimizer.param_groups[0]["lr"])
    for flatten in (False, True) if rank else ():
        options = StateDictOptions(flatten_optimizer_state_dict=flatten)
        state = get_optimizer_state_dict(d, d_optimizer, options=options)
        dcp.save(state, checkpoint_id=folder / str(flatten), no_dist=True)
        d_optimizer.param_groups[0]["lr"] = 9.0
        dcp.load(state, checkpoint_id=folder / str(flatten), no_dist=True)
        set_optimizer_state_dict(d, d_optimizer, state, options=options)
        rates.append(d_optimizer.param_groups[0]["lr"])
    gan.close()
    return rates


def test_a_script_loads_its_checkpoints_of_any_step_and_release(tmp_path):
    assert run_ranks(rolls_back, 2, tmp_path)[1] == [0.5] * 12
