"""Nodes of a GAN, and ranks of a DDP module, compare their settings before they begin."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import torch
from processes import run_once
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import dance
from dance.data import ImageData
from dance.errors import DanceError
from dance.gan import AcganConfig, RunConfig
from dance.gan.builtin.launch.rank import _all_gather
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.launch.agreement import agree_on_settings, check_data
from dance.gan.builtin.session.resuming import find_common_checkpoint
from dance.local_sgd import LocalSGD

pytestmark = pytest.mark.processes

BASE = RunConfig(d_nodes=2)
# The rounds that three nodes have saved, in which starts of the run, who may take the model of a peer, and
# where all go on.
SAVED = [
    (([5, 10, 15], [5, 10], [10, 15, 20]), "aaa", (), "10, of all"),
    (([5, 10, 15], [5, 10], [10, 15, 20]), "aaa", (1, 2), "10, of all"),
    (([5, 10], [15], [10]), "aaa", (), "resume: node 1 of 3 has no checkpoint in FOLDER of a round that all"),
    (([5, 10], [15], [10]), "aaa", (1, 2), "10, without 1"),
    (([30, 40], [10], [30, 40]), "aaa", (1, 2), "40, without 1"),
    (([10, 20, 30], [10], [10, 20, 30]), "aaa", (1, 2), "30, without 1"),
    (([30, 40], [], [30]), "aaa", (1, 2), "30, without 1"),
    (([30, 40], [], [10]), "aaa", (1, 2), "resume: node"),
    (([10], [30, 40], [40]), "aaa", (0, 1, 2), "40, without 0"),
    (([5], [5], [5]), "aba", (), "resume: the nodes' checkpoints of round 5 in FOLDER are not of one run"),
]
# What node 2 has of its own, and what all must say of it; None: it may.
CASES: dict[str, tuple[dict[str, Any], str | None]] = {
    "seed": ({"seed": 7}, "--seed differs between the nodes: 0 at nodes 0, 1, 7 at node 2"),
    "rounds": ({"rounds": 10}, "--rounds differs between the nodes: 2000 at nodes 0, 1, 10 at node 2"),
    "nodes": ({"d_nodes": 3}, "--d-nodes differs between the nodes: 2 at nodes 0, 1, 3 at node 2"),
    "codec": (
        {"codec": "int8"},
        "--codec differs between the nodes: not given at nodes 0, 1, int8 at node 2",
    ),
    "group": ({"acgan": AcganConfig(period=3)}, "--acgan.period differs between the nodes: 1 at"),
    "widths": (
        {"g_widths": (9,)},
        "--g-widths differs between the nodes: 256 256 at nodes 0, 1, 9 at node 2",
    ),
    "data": ({"data": "mnist"}, "--data differs between the nodes: digits at nodes 0, 1, mnist at node 2"),
    "folder": ({"data": "/secret/place"}, "--data differs between the nodes: digits at nodes 0, 1, files at"),
    "own": ({"out": "elsewhere", "threads": 2, "image_size": 8}, None),
    "evaluation": ({"evaluate_every": 3, "evaluate_at": (4,), "evaluate_images": 5}, None),
}


def _agree(rank: int, _: int) -> dict[str, Any]:
    said = {
        name: _outcome(replace(BASE, **changes) if rank == 2 else BASE)
        for name, (changes, _) in CASES.items()
    }
    with pytest.MonkeyPatch.context() as patched:
        if rank == 0:
            patched.setattr(dance, "__version__", "9.9")
        said["version"] = _outcome(BASE)
    said["rounds-saved"] = [_last_common(rank, *saved) for saved in SAVED]
    labels = torch.arange(6) % (3 if rank == 2 else 2)
    images = torch.zeros(6, 1, 4, 4)
    data = ImageData(
        name="mine", images=images, labels=labels, test_images=images, test_labels=labels, num_classes=3
    )
    with pytest.raises(DanceError) as other:
        check_data(data, _all_gather)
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
        with pytest.raises(ValueError, match=name) as error:
            make()
        said[name] = str(error.value)
    return said


def _last_common(
    rank: int, rounds: Sequence[Sequence[int]], sessions: Sequence[str], d_nodes: Sequence[int], _: str
) -> str:
    """Where a run goes on whose nodes have folders of their own, with these rounds."""
    with TemporaryDirectory() as folder:
        for number in rounds[rank]:
            checkpoint.save(
                Path(folder), rank, {}, {"session": sessions[rank]}, round=number, num_nodes=3, keep=9
            )
        try:
            start = find_common_checkpoint(Path(folder), rank, _all_gather, d_nodes)
            who = f"without {min(start.joined)}" if start.joined else "of all"
            return f"{checkpoint.round_of(start.folder)}, {who}"
        except DanceError as error:
            return str(error).replace(folder, "FOLDER")


def _outcome(config: RunConfig) -> Any:
    try:
        return agree_on_settings(config, _all_gather)
    except DanceError as error:
        return str(error)


@pytest.mark.parametrize("name", CASES)
def test_the_first_setting_that_differs_is_named_at_every_node(name: str) -> None:
    changes, message = CASES[name]
    found = [said[name] for said in run_once(_agree, 3)]
    if message is not None:
        assert found[0] == found[1] == found[2]
        assert found[0].startswith(message)
        return
    assert len({run for _, run in found}) == 1
    assert [config for config, _ in found[:2]] == [BASE, BASE]
    kept = {field: value for field, value in changes.items() if not field.startswith("evaluate")}
    assert found[2][0] == replace(BASE, **kept)  # evaluations are node 0's


def test_another_version_is_named_first() -> None:
    for said in run_once(_agree, 3):
        assert said["version"].startswith("nodes run different versions of dance: 9.9 at node 0, ")
        assert said["images"].startswith("--data differs between the nodes: labels ")


def test_nodes_without_a_common_folder_go_on_after_the_newest_round_that_all_have() -> None:
    for said in run_once(_agree, 3):
        for found, (*_, expected) in zip(said["rounds-saved"], SAVED, strict=True):
            assert found.startswith(expected)


def test_ranks_whose_settings_differ_hear_so_instead_of_waiting_for_each_other() -> None:
    for said in run_once(_agree, 3):
        assert "ranks differ in codec: int8:block=256 at ranks 0, 2, none at rank 1;" in said["ddp"]
        assert "ranks differ in every: 5 at ranks 0, 2, 6 at rank 1;" in said["local_sgd"]
        assert "ranks differ in codec: sign:block=256 at ranks 0, 2, topk" in said["gossip"]
        assert "ranks differ in gather_codec: not given at ranks 0, 2, bf16 at rank 1;" in said["fsdp"]
