"""A program for `dance join` with three or more ranks: each training method in turn, against its oracle."""

from __future__ import annotations

import json
import os
import resource
import sys
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import dance
from dance.base.site_names import INVITATION_VARIABLE, NEW_GROUP_RANKS
from dance.distributed.members import Members
from dance.distributed.transports.hierarchy import get_hierarchy
from dance.patches import Follower, Publisher
from dance.sites import invitation
from dance.sites.inside import tunnel_gloo

RANK, WORLD = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
MEAN = (WORLD - 1) / 2  # of the ranks
default_store = dist.distributed_c10d._get_default_store


def zeros() -> torch.nn.Linear:
    model = torch.nn.Linear(1000, 100, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


def ddp() -> None:
    model = torch.nn.parallel.DistributedDataParallel(zeros())
    dance.ddp.attach(model, codec="fp16")
    model(torch.full((1, 1000), float(RANK))).sum().backward()
    assert (model.module.weight.grad == MEAN).all()


def subgroup() -> None:
    pair, total = dist.new_group([0, 2]), torch.tensor(float(RANK))
    if RANK in (0, 2):
        dist.all_reduce(total, group=pair)
        assert total == 2


def nccl_between_sites() -> None:
    with pytest.raises(dance.errors.DanceError, match=r'would use nccl .* ddp_backend="gloo"'):
        dist.new_group(backend="nccl")


def two_levels() -> None:
    levels = get_hierarchy(None, torch.device("cpu"))
    assert levels is not None
    assert len(levels.sites) == int(os.environ["GROUP_WORLD_SIZE"])
    values = torch.full((100_000,), float(RANK))
    dance.distributed.all_reduce(values, codec="fp16")
    assert (values == WORLD * MEAN).all()


def local_sgd(**options: object) -> None:
    local = dance.local_sgd.LocalSGD(model := zeros(), every=1, codec="fp16", **options)  # type: ignore[arg-type]
    model.weight.data += RANK
    local.step()
    assert torch.allclose(model.weight, torch.tensor(MEAN), rtol=2**-9)  # two roundings to fp16


def gossip(**options: object) -> None:
    ring = dance.topology.ring(WORLD)
    choco = dance.ChocoGossip(model := zeros(), ring, "fp16", **options)  # type: ignore[arg-type]
    model.weight.data += RANK
    for _ in range(40):
        choco.step()
    assert torch.allclose(model.weight, torch.tensor(MEAN), atol=0.01)


def patches() -> None:
    model, world = zeros(), dist.group.WORLD
    end = Follower(model, world) if RANK else Publisher(model, world)
    for version in (1.0, 2.0):
        if isinstance(end, Publisher):
            model.weight.data[0] = version
            end.publish()
        else:
            end.update()
        assert model.weight.sum() == 1000 * version


def places_of_others() -> None:
    """Ranks 1 and 2 take each other's places in a group whose nodes are known, as those of `Members` are."""
    store = dist.PrefixStore("swapped", default_store())
    before = NEW_GROUP_RANKS.set(range(WORLD))
    with pytest.raises(RuntimeError, match="taken the rank of another"):
        dist.ProcessGroupGloo(store, {1: 2, 2: 1}.get(RANK, RANK), WORLD, timedelta(seconds=180))
    NEW_GROUP_RANKS.reset(before)


def stranger_in_a_subgroup() -> None:
    """Rank 2 comes to the group of ranks 0 and 1 in the place of rank 1."""
    if RANK:
        dist.new_group([0, 2])
        return
    with pytest.raises(RuntimeError, match=r"taken the rank of another in the group of nodes \[0, 1\]"):
        dist.new_group([0, 1])


def call_under_another_name() -> None:
    """Rank 0 does all that rank 1 would in a group with the last rank: only its invitation differs."""
    if os.environ.get("SITES_ARE_APART") is None:  # on one machine, calls do not pass through the hub
        return
    if RANK == WORLD - 1:
        with pytest.raises(RuntimeError, match="taken the rank of another"):
            dist.ProcessGroupGloo(dist.PrefixStore("posed", default_store()), 1, 2, timedelta(seconds=180))
    elif RANK == 0:
        honest = dist.ProcessGroupGloo.__init__
        dist.ProcessGroupGloo.__init__ = honest.__wrapped__
        tunnel_gloo(invitation.read(Path(os.environ[INVITATION_VARIABLE])).network, 1)
        dist.ProcessGroupGloo(dist.PrefixStore("posed", default_store()), 0, 2, timedelta(seconds=180))
        dist.ProcessGroupGloo.__init__ = honest


assert len({*resource.getrlimit(resource.RLIMIT_NOFILE)}) == 1
dist.init_process_group("gloo")  # the next default group has the same keys in the store
dist.barrier()
dist.destroy_process_group()
dist.init_process_group("gloo", "tcp://unused.invalid:1", rank=RANK, world_size=WORLD)  # the hub replaces it
for program in (ddp, subgroup, nccl_between_sites, two_levels, local_sgd, gossip, patches, places_of_others):
    program()
stranger_in_a_subgroup()
call_under_another_name()
members = Members.from_env(timeout_s=180.0)
local_sgd(members=members)
dist.barrier()
members.close()
places = [int(os.environ[name]) for name in ("GROUP_RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE")]
Path(f"{RANK}.json").write_text(json.dumps([*places, *sys.argv[2:]]))
dist.destroy_process_group()
sys.exit(0 if RANK else int(sys.argv[1]))
