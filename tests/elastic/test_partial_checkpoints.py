"""Checkpoints that only some ranks have written."""

from __future__ import annotations

import errno
import shutil
import warnings
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock, call, patch

import pytest
import torch
from processes import run_ranks
from torch import nn

from dance.elastic import Checkpoints
from dance.elastic.files import read_manifests, write_states

pytestmark = [pytest.mark.processes, pytest.mark.slow]

FULL_DISK = OSError(errno.ENOSPC, "No space left on device")


def _save_five_steps(saved: Checkpoints, model: nn.Linear, rank: int) -> None:
    """Rank 0's disk is full after the first."""
    for step in range(1, 6):
        nn.init.constant_(model.weight, 10 * step + rank)
        with patch("os.fsync", side_effect=FULL_DISK) if rank == 0 and step > 1 else nullcontext():
            saved.save(step)


def _resume_after_full_disk(rank: int, root: Path) -> tuple[int, float, float, str]:
    torch.manual_seed(rank)
    model = nn.Linear(1, 1)
    saved = Checkpoints(root / str(rank), model=model)
    with warnings.catch_warnings(record=True) as records:
        warnings.simplefilter("always")
        _save_five_steps(saved, model, rank)
        with patch("os.fsync", side_effect=FULL_DISK):  # failures at all ranks must not displace step 5
            for step in (6, 7, 8):
                saved.save(step)
        nn.init.zeros_(model.weight)
        step = Checkpoints(root / str(rank), model=model).resume()
    return (
        step,
        model.weight.item(),
        torch.rand(1).item(),
        "\n".join(str(record.message) for record in records),
    )


def test_one_full_disk_loses_no_step(tmp_path: Path) -> None:
    steps, weights, draws, logs = zip(*run_ranks(_resume_after_full_disk, 3, tmp_path), strict=True)
    assert steps == (5, 5, 5)
    assert weights == (51, 51, 52)
    assert len(set(draws)) == 3
    assert "its own model" in logs[0]
    assert "--out" not in logs[0]


def _resume_shards(rank: int, root: Path) -> list[int]:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Replicate, Shard, distribute_tensor

    mesh = init_device_mesh("cpu", (2,))
    steps = []
    for name, placement in {"sharded": Shard(0), "replicated": Replicate()}.items():
        model = nn.Linear(4, 4, bias=False)
        model.weight = nn.Parameter(distribute_tensor(model.weight.detach(), mesh, [placement]))
        saved = Checkpoints(root / name / str(rank), model=model)
        _save_five_steps(saved, model, rank)
        steps.append(saved.resume())
    return steps


def test_a_step_without_all_shards_is_skipped(tmp_path: Path) -> None:
    assert run_ranks(_resume_shards, 2, tmp_path) == [[1, 5], [1, 5]]


def _resume_after_interrupted_save(rank: int, root: Path) -> int:
    saved = Checkpoints(root / str(rank), model=nn.Linear(1, 1))
    saved.save(1)
    with patch.object(saved, "_confirm_save"):
        saved.save(2)
    if rank == 1:
        shutil.rmtree(root / "1" / "step-00000002")
    return saved.resume()


def test_an_interrupted_save_does_not_count(tmp_path: Path) -> None:
    assert run_ranks(_resume_after_interrupted_save, 2, tmp_path) == [1, 1]


def test_members_learn_of_each_checkpoint_before_they_regroup(tmp_path: Path) -> None:
    part = Mock(state_dict=dict)
    part.members.node = 0
    saved = Checkpoints(tmp_path, local=part)
    saved.save(1)
    with patch("os.fsync", side_effect=FULL_DISK), pytest.warns(UserWarning, match="disk is full"):
        saved.save(2)
    saved.resume()
    assert part.mock_calls == [call.members.record_checkpoint(1)] * 2 + [call.rejoin({})]


def _resume_torn_save_without_marks(rank: int, root: Path) -> tuple[int, float]:
    """Version 0.5 wrote each manifest once, without the key "pending"."""
    model = nn.Linear(1, 1)
    folder = root / str(rank)
    saved = Checkpoints(folder, model=model)
    for step in (1, 2):
        nn.init.constant_(model.weight, 10 * step + rank)
        saved.save(step)
    for manifest in read_manifests(folder):
        del manifest["pending"]
        write_states(folder, manifest, {})
    if rank == 1:
        shutil.rmtree(folder / "step-00000002")
    return saved.resume(), model.weight.item()


@pytest.mark.released
def test_an_interrupted_save_of_version_0_5_does_not_count(tmp_path: Path) -> None:
    assert run_ranks(_resume_torn_save_without_marks, 2, tmp_path) == [(1, 10.0), (1, 11.0)]
