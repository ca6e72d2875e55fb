"""Checkpoints: bits kept, corruption found and named, atomic replacement, a full disk."""

from __future__ import annotations

import json
import math
import multiprocessing
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from processes import HANGS_S
from released.run_states import write_earlier
from safetensors import safe_open

from dance.base import files
from dance.base.store import CheckpointStore
from dance.errors import DanceError
from dance.gan.builtin.output import checkpoint


def state(seed: int = 0) -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    flat = torch.randn(100, generator=generator)
    return {
        "theta": flat,
        "view": flat[10:20].view(2, 5),  # shares memory with theta
        "slanted": torch.randn(6, 4, generator=generator).t(),
        "nothing": torch.empty(0),
        "step": torch.tensor(7),
        "odd": torch.tensor([float("nan"), -0.0, float("inf"), 1e-45]),
        "mask": torch.tensor([True, False]),
    }


META = {"seed": 2**63, "losses": [0.1, None], "skew": math.inf, "name": "7"}
# By format: the node, and its files.
FILES = {"today": (0, ["finished.safetensors"]), "0.13": (1, ["node-001.safetensors", "node-001.json"])}
EACH_FILE = [(form, name) for form, (_, names) in FILES.items() for name in names]


def save(folder: Path, round_: int, form: str = "today", keep: int = 3) -> Path:
    if form == "0.13":
        return [write_earlier(folder, node, state(node), META, round_) for node in range(2)][-1]
    checkpoint.save(folder, state(), META, round=round_, keep=keep)
    return folder / f"round-{round_:08d}"


@pytest.mark.parametrize("form", FILES)
def test_bits_survive(tmp_path: Path, form: str) -> None:
    node, _ = FILES[form]
    found = save(tmp_path / "checkpoints", 40, form)
    for place in (tmp_path, tmp_path / "checkpoints", found):
        assert checkpoint.latest(place, node) == found
    assert checkpoint.round_of(found) == 40
    loaded = checkpoint.load(found, node)
    assert loaded.round == 40
    assert loaded.meta.items() >= META.items()
    for name, tensor in state(node).items():
        same = loaded.tensors[name]
        assert same.dtype == tensor.dtype
        assert same.shape == tensor.shape
        assert same.contiguous().numpy().tobytes() == tensor.contiguous().numpy().tobytes()


def test_equal_content_gives_equal_bytes(tmp_path: Path) -> None:
    assert len({(save(tmp_path, 5) / "finished.safetensors").read_bytes() for _ in range(4)}) == 1


def test_a_new_generator_precedes_the_files_of_an_earlier_release(tmp_path: Path) -> None:
    path = save(tmp_path, 10, "0.13")
    checkpoint.save(tmp_path, {"new": torch.ones(1)}, {}, round=10)
    assert (list(checkpoint.load(path).tensors), checkpoint.load(path, 1).tensors.keys()) == (
        ["new"],
        state().keys(),
    )
    save(tmp_path, 20, keep=1)
    assert [checkpoint.round_of(checkpoint.find(tmp_path, node)) for node in (0, 1)] == [20, 10]
    assert sorted(os.listdir(path)) == ["node-001.json", "node-001.safetensors"]


def test_an_earlier_save_without_its_manifest_counts_for_nothing(tmp_path: Path) -> None:
    whole = save(tmp_path, 10, "0.13")
    (save(tmp_path, 20, "0.13") / "node-000.json").unlink()
    assert checkpoint.find(tmp_path) == whole


def test_the_last_few_are_kept_and_so_are_the_users_files(tmp_path: Path) -> None:
    (save(tmp_path, 5) / "generator.safetensors").write_text("a user's export")
    for round_ in range(10, 70, 10):
        save(tmp_path, round_, keep=2)
    assert sorted(os.listdir(tmp_path)) == ["round-00000005", "round-00000050", "round-00000060"]
    assert os.listdir(tmp_path / "round-00000005") == ["generator.safetensors"]


@pytest.mark.parametrize("form", FILES)
def test_a_resume_from_an_earlier_round_leaves_the_later_ones_behind(tmp_path: Path, form: str) -> None:
    for round_ in (40, 60, 80):
        save(tmp_path, round_, form)
    save(tmp_path, 45)
    assert [path.name for path in checkpoint.rounds(tmp_path)] == ["round-00000040", "round-00000045"]


def test_nothing_to_resume_from(tmp_path: Path) -> None:
    assert checkpoint.latest(tmp_path) is None
    with pytest.raises(DanceError, match="holds no complete checkpoint"):
        checkpoint.find(tmp_path)
    with pytest.raises(DanceError, match="does not exist"):
        checkpoint.find(tmp_path / "nowhere")


@pytest.mark.parametrize(("form", "name"), EACH_FILE)
def test_every_changed_byte_is_found(tmp_path: Path, form: str, name: str) -> None:
    node, _ = FILES[form]
    path = save(tmp_path, 5, form)
    whole = (path / name).read_bytes()
    for position in range(len(whole)):
        (path / name).write_bytes(whole[:position] + bytes([whole[position] ^ 1]) + whole[position + 1 :])
        with pytest.raises(DanceError, match=f"(?s){name}: damaged file.*--resume"):
            checkpoint.load(path, node)
    (path / name).write_bytes(whole)
    checkpoint.load(path, node)


@pytest.mark.parametrize(("form", "name"), EACH_FILE)
@pytest.mark.parametrize("kept", [0, 1, 8, 50, -1])
def test_truncated_and_missing_files_are_named(tmp_path: Path, form: str, name: str, kept: int) -> None:
    node, _ = FILES[form]
    path = save(tmp_path, 5, form)
    whole = (path / name).read_bytes()
    (path / name).write_bytes(whole[:kept])
    with pytest.raises(DanceError, match=f"{name}: damaged file"):
        checkpoint.load(path, node)
    (path / name).unlink()
    with pytest.raises(DanceError, match=f"{name}: cannot be read"):
        checkpoint.load(path, node)


def test_another_nodes_file_is_refused(tmp_path: Path) -> None:
    path = save(tmp_path, 5, "0.13")
    for end in ("json", "safetensors"):
        (path / f"node-001.{end}").write_bytes((path / f"node-000.{end}").read_bytes())
    with pytest.raises(DanceError, match="belongs to node 0"):
        checkpoint.load(path, 1)


def test_corrupt_newest_round_is_an_error_not_a_silent_step_back(tmp_path: Path) -> None:
    save(tmp_path, 10)
    (save(tmp_path, 20) / "finished.safetensors").write_bytes(b"{")
    with pytest.raises(DanceError, match=r"round-00000020/finished\.safetensors: damaged"):
        checkpoint.load(checkpoint.find(tmp_path))


def _save_for_ever(folder: str) -> None:
    round_ = 0
    while True:
        round_ += 1
        tensors = {"x": torch.full((200_000,), float(round_))}
        checkpoint.save(Path(folder), tensors, {}, round=round_, keep=2)


@pytest.mark.processes
def test_killed_while_writing_leaves_a_whole_checkpoint(tmp_path: Path) -> None:
    context = multiprocessing.get_context("spawn")
    process = context.Process(target=_save_for_ever, args=(str(tmp_path),))
    process.start()
    deadline = time.monotonic() + HANGS_S
    while checkpoint.latest(tmp_path) is None and time.monotonic() < deadline:
        time.sleep(0.01)
    time.sleep(0.2)
    assert process.pid is not None
    os.kill(process.pid, signal.SIGKILL)
    process.join()
    loaded = checkpoint.load(checkpoint.find(tmp_path), 0)
    assert bool((loaded.tensors["x"] == loaded.round).all())


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 256 KiB, where this user may mount one."""
    folder = tmp_path / "small"
    folder.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=256k", "none", str(folder)]
    if os.geteuid() != 0 or subprocess.run(command, capture_output=True, check=False).returncode != 0:
        pytest.skip("needs root to mount a small file system")
    yield folder
    subprocess.run(["umount", str(folder)], check=True)


@pytest.mark.processes
def test_full_disk_keeps_the_old_checkpoint(small_disk: Path) -> None:
    first = save(small_disk, 1)
    with pytest.raises(DanceError, match="disk is full") as error:
        checkpoint.save(small_disk, {"x": torch.zeros(100_000)}, {}, round=2)
    assert "finished.safetensors" in str(error.value)
    assert "another path" in str(error.value)
    assert checkpoint.find(small_disk) == first
    checkpoint.load(first, 0)
    assert not list(small_disk.rglob("*.tmp"))


@pytest.mark.processes
def test_full_disk_error_of_any_writer() -> None:
    expected = pytest.raises(DanceError, match=r"/dev/full.*disk is full")
    with (
        expected,
        files.explain_write_errors(Path("/dev/full")),
        open("/dev/full", "wb", buffering=0) as file,
    ):
        file.write(b"x" * 10)


def test_a_file_in_the_place_of_the_folder(tmp_path: Path) -> None:
    (tmp_path / "out").write_text("mine")
    with pytest.raises(DanceError, match="a file stands where a folder is needed"):
        checkpoint.save(tmp_path / "out" / "checkpoints", {}, {}, round=1)
    assert (tmp_path / "out").read_text() == "mine"


def test_the_library_alone_reads_the_description(tmp_path: Path) -> None:
    with safe_open(save(tmp_path, 5) / "finished.safetensors", "pt") as file:
        meta = {key: json.loads(text) for key, text in file.metadata().items()}
    assert meta.items() >= {**META, "round": 5}.items()


@pytest.mark.parametrize(
    "store", [checkpoint.STORE, CheckpointStore("step", "rank", 4)], ids=["run", "ranks"]
)
def test_the_store_removes_only_what_it_writes(store: CheckpointStore, tmp_path: Path) -> None:
    folder = store.folder_path(tmp_path, 7)
    for rank in range(2):
        store.write(folder, rank, {f"{store.manifest_path(folder, rank).stem}.safetensors": b"x"}, "{}")
    store.write(folder, 1, {"model-0123456789abcdef.safetensors": b"x"}, "{}")
    (folder / "generator.safetensors").write_text("a user's export")
    assert (store.list_folders(tmp_path), store.list_ranks(folder)) == ({7: folder}, {0, 1})
    store.remove(folder, 0)
    assert store.list_ranks(folder) == {1}
    store.remove(folder)
    assert os.listdir(folder) == ["generator.safetensors"]
