"""Nodes of a GAN, and ranks of a DDP module, compare their settings before they begin."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch
from processes import HANGS_S, run_once
from sessions import gather_objects
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import dance
from dance.data import ImageData
from dance.errors import DanceError, VersionError
from dance.gan import AcganConfig, RunConfig
from dance.gan.builtin.config.named_settings import list_given
from dance.gan.builtin.launch.agreement import check_data, follow_plan
from dance.gan.builtin.launch.hub_settings import list_shared_settings
from dance.gan.builtin.meeting import Plan, RunMeeting
from dance.gan.builtin.stopping import Stop
from dance.gan.common.meeting import SharedError
from dance.local_sgd import LocalSGD

pytestmark = pytest.mark.processes

BASE = RunConfig(d_nodes=2)
# What node 2 has of its own, and what is said of it; None: it may.
CASES: dict[str, tuple[dict[str, Any], str | None]] = {
    "seed": ({"seed": 7}, "--seed: the hub's run has 0, not 7"),
    "rounds": ({"rounds": 10}, "--rounds: the hub's run has 2000, not 10"),
    "nodes": ({"d_nodes": 3}, "--d-nodes: the hub's run has 2, not 3"),
    "codec": ({"codecs": {"image": "int8"}}, "--codecs.image: the hub's run has the default, not int8"),
    "group": ({"acgan": AcganConfig(period=3)}, "--acgan.period: the hub's run has None, not 3"),
    "data": ({"data": "mnist"}, "--data: the hub's run has digits, not mnist"),
    "folder": ({"data": "/secret/place"}, "--data: the hub's run has digits, not files"),
    "evaluation": ({"evaluate_every": 3}, "--evaluate-every: the hub's run has 500, not 3"),
    "privacy": ({"epsilon": 1.0}, "adds no noise"),
    "own": ({"out": "elsewhere", "threads": 2, "image_size": 8}, None),
}


def _meet_with_another_version(rank: int) -> str:
    with pytest.MonkeyPatch.context() as patched:
        for name, value in {"RANK": rank, "WORLD_SIZE": 3, "MASTER_ADDR": "", "MASTER_PORT": 0}.items():
            patched.setenv(name, str(value))
        if rank == 0:
            patched.setattr(dance, "__version__", "9.9")
        with Stop() as stop, RunMeeting(stop, HANGS_S) as meeting:
            with pytest.raises(VersionError) as error:
                meeting.agree(Plan("run", False, {}))
            torch.distributed.barrier()
    return str(error.value)


def _agree(rank: int, _: int) -> dict[str, Any]:
    said = {"version": _meet_with_another_version(rank)}
    labels = torch.arange(6) % (3 if rank == 2 else 2)
    images = torch.zeros(6, 1, 4, 4)
    data = ImageData(
        name="mine", images=images, labels=labels, test_images=images, test_labels=labels, num_classes=3
    )
    with pytest.raises(DanceError) as other:
        check_data(data, gather_objects)
    said["images"] = str(other.value)
    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 3))
    with pytest.raises(ValueError, match="attach") as error:
        dance.ddp.attach(ddp, "none" if rank == 1 else "int8")
    said["ddp"] = str(error.value)
    dance.ddp.attach(ddp, "int8")  # nothing has happened to the module
    ddp(torch.ones(1, 3)).sum().backward()
    wrong: dict[str, Callable[[], object]] = {
        "local_sgd": lambda: LocalSGD(torch.nn.Linear(3, 3), every=5 + rank % 2),
        "gossip": lambda: dance.ChocoGossip(
            torch.nn.Linear(3, 3), dance.topology.ring(3), "topk" if rank == 1 else "sign"
        ),
        "fsdp": lambda: dance.fsdp.attach(
            fully_shard(torch.nn.Linear(3, 3), mesh=mesh), "int8", gather_codec="bf16" if rank == 1 else None
        ),
    }
    mesh = init_device_mesh("cpu", (3,))
    for name, make in wrong.items():
        with pytest.raises(ValueError, match="ranks differ") as error:
            make()
        said[name] = str(error.value)
    return said


@pytest.mark.parametrize("name", CASES)
def test_a_setting_that_differs_from_the_hubs_is_named(name: str) -> None:
    changes, message = CASES[name]
    plan = Plan("run", False, list_shared_settings(BASE))
    own = replace(BASE, **changes)
    if message is None:
        assert follow_plan(own, list_given(own), plan, 2) == own
        return
    with pytest.raises(DanceError, match=message):
        follow_plan(own, list_given(own), plan, 2)


def test_a_node_takes_the_settings_that_it_was_not_given() -> None:
    hub = replace(BASE, seed=7, data="mnist", codecs={"image": "fp16"}, acgan=AcganConfig(period=3))
    config = follow_plan(RunConfig(), (), Plan("run", False, list_shared_settings(hub)), 2)
    assert config == replace(hub, out="runs/ac-gan-mnist")


def test_a_resumed_node_takes_the_hubs_settings_but_neither_paths_nor_code() -> None:
    hub = replace(BASE, seed=7, data="/secret/hub", partition="folders", out="/secret/out", threads=3)
    settings = list_shared_settings(hub)
    assert "secret" not in str(settings)
    own = RunConfig(data="photos", resume="mine")
    plan = Plan("run", True, settings)
    assert follow_plan(own, (), plan, 2) == replace(hub, data="photos", out="mine", resume="mine", threads=1)
    with pytest.raises(DanceError, match="--seed: the hub's run has 7"):
        follow_plan(own, ["seed"], plan, 2)
    for name in ("out", "data"):
        with pytest.raises(DanceError, match=f"the hub has sent '{name}'"):
            follow_plan(own, (), Plan("run", True, {**settings, name: "/elsewhere"}), 2)
    with pytest.raises(DanceError, match="--generator: the hub's run uses the code"):
        follow_plan(own, (), Plan("run", True, {**settings, "generator": "some:code"}), 2)
    with pytest.raises(DanceError, match="--resume is given at node 2, but not at node 0"):
        follow_plan(own, (), Plan("run", False, settings), 2)


def test_another_version_is_named_first() -> None:
    for said in run_once(_agree, 3):
        assert said["version"].startswith("nodes run different versions of dance: 9.9 at node 0, ")
        assert said["images"].startswith("--data differs between the nodes: labels ")


def _refuse_while_a_node_is_late(rank: int, _: int) -> str:
    read_plan = RunMeeting._read_open_plan

    def read_late(meeting: RunMeeting) -> bytes | None:
        time.sleep(1)
        return read_plan(meeting)

    def meet() -> None:
        with Stop() as stop, RunMeeting(stop, HANGS_S) as meeting:
            meeting.agree(Plan("run", False, {}))
            if rank == 2:
                raise SharedError("it refuses the seed")
            meeting.begin()

    with pytest.MonkeyPatch.context() as patched:
        for name, value in {"RANK": rank, "WORLD_SIZE": 3, "MASTER_ADDR": "", "MASTER_PORT": 0}.items():
            patched.setenv(name, str(value))
        if rank == 1:
            patched.setattr(RunMeeting, "_read_open_plan", read_late)
        with pytest.raises(DanceError) as error:
            meet()
    torch.distributed.barrier()
    return str(error.value)


@pytest.mark.slow
def test_a_node_that_reads_the_plan_late_hears_of_a_refusal() -> None:
    for message in run_once(_refuse_while_a_node_is_late, 3):
        assert message.endswith("it refuses the seed")


def test_ranks_whose_settings_differ_hear_so_instead_of_waiting_for_each_other() -> None:
    for said in run_once(_agree, 3):
        assert "ranks differ in codec: int8:block=256 at ranks 0, 2, none at rank 1;" in said["ddp"]
        assert "ranks differ in every: 5 at ranks 0, 2, 6 at rank 1;" in said["local_sgd"]
        assert "ranks differ in codec: sign:block=256 at ranks 0, 2, topk" in said["gossip"]
        assert "ranks differ in gather_codec: None at ranks 0, 2, bf16 at rank 1;" in said["fsdp"]
