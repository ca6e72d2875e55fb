"""`dance diff` and `dance patch`: equal bytes, or a message and no output."""

from __future__ import annotations

import json
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from dance import cli
from dance.patches import PatchError, apply, diff, diff_files, patch_files
from dance.patches.elements import PIECE

torch = pytest.importorskip("torch")
save_file = pytest.importorskip("safetensors.torch").save_file


def state(step: int) -> dict[str, Any]:
    torch.manual_seed(0)
    tensors = {f"layers.{i}": torch.randn(200, 500).bfloat16() for i in range(4)}
    tensors["embedding"] = torch.randn(1000, 100).half()
    tensors["grown"] = torch.ones(5 + step)
    for kind in (torch.float8_e4m3fn, torch.float64, torch.int64, torch.bool, torch.complex64):
        tensors[str(kind)] = (torch.arange(7) + step).to(kind)
    tensors |= {"empty": torch.zeros(0, 2), "scalar": torch.tensor(-0.0), f"../only in {step}": torch.ones(3)}
    tensors["cast"] = torch.ones(4, dtype=torch.float16 if step else torch.bfloat16)
    tensors["layers.1"][step] += 1
    return tensors


def save(path: Path, step: int, shards: int) -> Path:
    tensors = list(state(step).items())
    if not shards:
        save_file(dict(tensors), path, metadata={"step": "1" * 20 * step})
        return path
    (path / "sub folder").mkdir(parents=True)
    for shard in range(shards):
        save_file(dict(tensors[shard::shards]), path / f"model-{shard}-of-{shards}.safetensors")
    (path / "config.json").write_text(json.dumps({"step": 1000**step}))
    (path / "tokenizer.json").write_bytes(np.random.default_rng(0).bytes(100_000))
    (path / "sub folder" / f"é {step}").write_text("")
    (path / "._model.safetensors").write_text("from macOS")
    return path


def content(path: Path) -> Any:
    if path.is_file():
        return path.read_bytes()
    return {each.relative_to(path): each.read_bytes() for each in path.rglob("*") if each.is_file()}


def run(capsys: pytest.CaptureFixture[str], *words: Any) -> tuple[int, str]:
    code = cli.main([str(word) for word in words])
    return code, "".join(capsys.readouterr())


@pytest.fixture
def pair(tmp_path: Path) -> tuple[Path, Path, Path]:
    old, new = save(tmp_path / "old", 0, 2), save(tmp_path / "new", 1, 2)
    diff_files(old, new, tmp_path / "patch")
    return old, new, tmp_path / "patch"


@pytest.mark.parametrize(("before", "after"), [(0, 0), (2, 2), (2, 3), (0, 2), (3, 0)])
def test_the_result_is_equal_byte_for_byte(
    before: int, after: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old, new, patch = save(tmp_path / "old", 0, before), save(tmp_path / "new", 1, after), tmp_path / "p"
    assert run(capsys, "diff", old, new, "-o", patch)[0] == 0
    assert run(capsys, "patch", old, patch, "-o", tmp_path / "made" / "out")[0] == 0
    assert content(tmp_path / "made" / "out") == content(new)
    # 1 MB of weights, of which 3 kB are new; the tokenizer is new only beside a single file.
    assert patch.stat().st_size < 10_000 + 101_000 * (before == 0 < after)


@pytest.mark.parametrize("side", ["old", "new"])
def test_misaligned_files_with_trailing_bytes(side: str, tmp_path: Path) -> None:
    old, new = save(tmp_path / "old", 0, 0), save(tmp_path / "new", 1, 0)
    data = (tmp_path / side).read_bytes()
    end = 8 + int.from_bytes(data[:8], "little")
    (tmp_path / side).write_bytes((end - 7).to_bytes(8, "little") + data[8:end] + b" " + data[end:] + b"more")
    diff_files(old, new, tmp_path / "patch")
    patch_files(old, tmp_path / "patch", tmp_path / "out")
    assert content(tmp_path / "out") == content(new)
    assert (tmp_path / "patch").stat().st_size < 10_000


def test_links_are_followed_as_in_the_hugging_face_cache(pair: tuple[Path, ...], tmp_path: Path) -> None:
    old, new, patch = pair
    linked = Path(
        shutil.copytree(new, tmp_path / "snapshot", copy_function=lambda a, b: Path(b).symlink_to(a))
    )
    (linked / ".git").mkdir()
    (linked / ".git" / "HEAD").write_text("left out")
    diff_files(old, linked, patch, force=True)
    patch_files(old, patch, tmp_path / "out")
    assert content(tmp_path / "out") == content(new)


@pytest.mark.parametrize("harm", ["other", "missing", "short", "flip", "cut", "of tensors", "no patch"])
def test_a_wrong_base_or_patch_leaves_no_output(
    harm: str, pair: tuple[Path, ...], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old, new, patch = pair
    shard, data = old / "model-1-of-2.safetensors", patch.read_bytes()
    {
        "other": lambda: shard.write_bytes(shard.read_bytes()[:-5000] + bytes(5000)),
        "missing": shard.unlink,
        "short": lambda: shard.write_bytes(b"1"),
        "flip": lambda: patch.write_bytes(data[:900] + bytes([data[900] ^ 4]) + data[901:]),
        "cut": lambda: patch.write_bytes(data[:-1]),
        "of tensors": lambda: patch.write_bytes(diff({}, {"a": np.ones(3)}).to_bytes()),
        "no patch": lambda: patch.write_text("text"),
    }[harm]()
    code, text = run(capsys, "patch", old, patch, "-o", tmp_path / "out")
    assert code == 1
    assert (str(shard) in text) == (harm in ("other", "missing", "short"))
    assert set(tmp_path.iterdir()) == {old, new, patch}


@pytest.mark.parametrize("name", ["../x", "a/../../x", "ABSOLUTE", ".", "a//b", "a\0", ".git/config"])
@pytest.mark.parametrize("side", ["output", "base"])
def test_names_stay_inside_their_folder(name: str, side: str, tmp_path: Path) -> None:
    name = name.replace("ABSOLUTE", str(tmp_path / "x"))
    old, entry = {"0": np.zeros(1, np.uint8)}, {"0": np.ones(1, np.uint8)}
    manifest = {name: [["a", 0]]} if side == "output" else {"a": [[name, 0]]}
    (tmp_path / "patch").write_bytes(diff(old, entry, metadata={"files": json.dumps(manifest)}).to_bytes())
    with pytest.raises(PatchError, match="outside"):
        patch_files(tmp_path, tmp_path / "patch", tmp_path / "out")
    assert [path.name for path in tmp_path.iterdir()] == ["patch"]


@pytest.mark.parametrize("command", [diff_files, patch_files])
def test_ctrl_c_leaves_nothing(command: Any, pair: tuple[Path, ...], tmp_path: Path) -> None:
    old, new, patch = pair

    def stop(done: int, total: int) -> None:
        assert not (tmp_path / "out").exists()
        if done > total / 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        command(old, new if command is diff_files else patch, tmp_path / "out", progress=stop)
    assert set(tmp_path.iterdir()) == {old, new, patch}


def test_tensors_of_several_pieces(tmp_path: Path) -> None:
    old, new, values = tmp_path / "old", tmp_path / "new", torch.zeros(PIECE + 5, dtype=torch.bfloat16)
    save_file({"a": values}, old)
    values[[0, -1]] = 1
    save_file({"a": values}, new)
    diff_files(old, new, tmp_path / "patch")
    patch_files(old, tmp_path / "patch", old, force=True)
    assert content(old) == content(new)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
        (b"PK\3\4 and so on", "torch.save"),
        (b"", "not a safetensors file"),
        (b"\2\0\0\0\0\0\0\0[]", "not a safetensors file"),
        (None, "its header describes"),
    ],
)
def test_files_that_are_not_safetensors(
    data: bytes | None, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old, new = save(tmp_path / "old", 0, 0), tmp_path / "new"
    new.write_bytes(old.read_bytes()[:-1] if data is None else data)
    code, text = run(capsys, "diff", old, new, "-o", tmp_path / "patch")
    assert code == 2
    assert message in text


def test_existing_outputs_stay(pair: tuple[Path, ...], capsys: pytest.CaptureFixture[str]) -> None:
    old, new, patch = pair
    before = content(old.parent)
    assert "--force" in run(capsys, "diff", new, old, "-o", patch)[1]
    assert "exists" in run(capsys, "patch", old, patch, "-o", old, "--force")[1]
    assert "-o NEW" in run(capsys, "patch", old, patch)[1]
    assert content(old.parent) == before


def test_folders_of_git_worktrees_and_of_hf_download(pair: tuple[Path, ...], tmp_path: Path) -> None:
    old, new, patch = pair
    for folder in (old, new):
        (folder / ".cache").mkdir()
        (folder / ".cache" / "config.json.metadata").write_text("the sender's time")
    wanted = content(new)
    (new / ".git").write_text("gitdir: elsewhere")
    diff_files(old, new, patch, force=True)
    (old / ".cache" / "config.json.metadata").write_text("the receiver's time")
    patch_files(old, patch, tmp_path / "out")
    assert content(tmp_path / "out") == wanted


def test_paths_may_begin_with_a_tilde(pair: tuple[Path, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    home = pair[0].parent
    monkeypatch.setenv("HOME", str(home))
    diff_files("~/old", "~/new", "~/second")
    patch_files("~/old", "~/second", "~/out")
    assert content(home / "out") == content(pair[1])


def test_of_two_writers_of_a_folder_the_later_fails(pair: tuple[Path, ...], tmp_path: Path) -> None:
    old, new, patch = pair
    out = tmp_path / "out"

    def start_another(done: int, total: int) -> None:
        if not out.exists():
            patch_files(old, patch, out)

    with pytest.raises(OSError, match="not empty"):
        patch_files(old, patch, out, progress=start_another)
    assert content(out) == content(new)
    assert set(tmp_path.iterdir()) == {*pair, out}


def test_mistaken_arguments_are_named(tmp_path: Path) -> None:
    old, new = save(tmp_path / "old", 0, 0), save(tmp_path / "new", 1, 0)
    with pytest.raises(ValueError, match="one of the two checkpoints"):
        diff_files(old, new, new, force=True)
    diff_files(old, new, tmp_path / "patch")
    with pytest.raises(PatchError, match="apply it with `dance patch`"):
        apply(state(0), (tmp_path / "patch").read_bytes())


@pytest.mark.parametrize(
    ("changed", "unmatched"),
    [
        (lambda w: {"w": w + 1}, None),
        (lambda w: {"w": w.half()}, "'w'"),
        (lambda w: {"model.w": w}, "'model.w'"),
        (lambda w: {"w": w[1:]}, "'w'"),
    ],
)
def test_tensors_without_a_base_are_named_and_restored(
    changed: Any, unmatched: str | None, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old, new, patch, out = (tmp_path / name for name in ("old", "new", "patch", "out"))
    save_file({"w": (values := torch.randn(100, 100))}, old)
    save_file(changed(values), new)
    diff_files(old, new, patch)
    assert f"such as {unmatched} have no match" in caplog.text if unmatched else not caplog.text
    patch_files(old, patch, out)
    assert content(out) == content(new)


def test_a_grown_tensor_may_be_an_entry_with_a_base_and_one_without(tmp_path: Path) -> None:
    """Stored patches have that form."""
    (tmp_path / "old").write_bytes(b"abc")
    old = {"0": np.frombuffer(b"abc", np.uint8)}
    new = {"0": np.frombuffer(b"abd", np.uint8), "1": np.frombuffer(b"ef", np.uint8)}
    (tmp_path / "patch").write_bytes(diff(old, new, metadata={"files": '{"":[["",0],null]}'}).to_bytes())
    assert patch_files(tmp_path / "old", tmp_path / "patch", tmp_path / "out") == 5
    assert content(tmp_path / "out") == b"abdef"


def test_nothing_writes_into_the_cache_of_hugging_face(tmp_path: Path) -> None:
    blob, link = (
        tmp_path / "models--a--b/blobs/0123",
        tmp_path / "models--a--b/snapshots/4567/model.safetensors",
    )
    for path in (blob, link):
        path.parent.mkdir(parents=True)
    link.symlink_to(save(blob, 0, 0))
    (tmp_path / "link").symlink_to(link)
    (tmp_path / "folder").symlink_to(link.parent)
    diff_files(link, new := save(tmp_path / "new", 1, 0), patch := tmp_path / "patch")
    before = content(tmp_path)
    for out in (blob, link, tmp_path / "link", tmp_path / "folder" / "other.safetensors"):
        for work in (partial(patch_files, link, patch), partial(diff_files, new, new)):
            with pytest.raises(ValueError, match="Hugging Face cache"):
                work(out, force=True)
    assert content(tmp_path) == before
