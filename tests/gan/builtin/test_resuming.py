"""Where a run goes on: by itself, before a damaged checkpoint, and with more or fewer D-Nodes."""

from __future__ import annotations

import errno
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from tiny_gan import BASE

from dance.base.files import explain_write_errors
from dance.cli.gans import train as command
from dance.data import load
from dance.errors import DanceError
from dance.gan import RunConfig
from dance.gan.builtin.config.settings import AcganConfig
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.reports import Result
from dance.gan.builtin.run import train

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("one_thread")]

SMALL = replace(BASE, simulate=True, rounds=4, checkpoint_every=2, evaluate_every=0, evaluate_images=16)


def _train(out: Path, **changes: Any) -> Result:
    return train(replace(SMALL, out=str(out), **changes))


def test_one_command_begins_and_goes_on(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    _train(tmp_path / "whole", rounds=6)
    _train(tmp_path / "twice", resume="auto")
    assert "resuming" not in capsys.readouterr().out
    _train(tmp_path / "twice", resume="auto", rounds=6)
    assert "after round 4, until 6" in capsys.readouterr().out
    _assert_equal_generators(tmp_path / "whole", tmp_path / "twice")


def test_a_resume_shows_no_line_that_the_engine_has_for_scripts(tmp_path, caplog):
    settings = {"algorithm": "standalone", "d_nodes": 1, "simulate": False, "resume": "auto"}
    for rounds in (2, 4, 4):  # the last call trains nothing
        assert _train(tmp_path, rounds=rounds, **settings).rounds == rounds
    assert [record.getMessage() for record in caplog.records if record.name == "dance.gan"] == []


def _assert_equal_generators(first: Path, second: Path) -> None:
    one, other = (checkpoint.load(checkpoint.find(out, 0), 0).tensors for out in (first, second))
    torch.testing.assert_close(one, other, rtol=0, atol=0)


def _read_files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("algorithm", ["ac-gan", "experts"])
def test_another_folder_gets_a_branch_of_the_run(algorithm: str, tmp_path: Path) -> None:
    _train(tmp_path / "whole", algorithm=algorithm, rounds=8)
    trunk = _train(tmp_path / "trunk", algorithm=algorithm).folder
    files = _read_files(trunk)
    branch = tmp_path / "branches" / "first"
    for rounds in (6, 8):  # the second call finds the copy
        assert train(RunConfig(resume=str(trunk), out=str(branch), rounds=rounds)).folder == branch
    assert _read_files(trunk) == files
    assert [path.name for path in branch.parent.iterdir()] == ["first"]
    assert (branch / "private").stat().st_mode & 0o077 == 0
    _assert_equal_generators(tmp_path / "whole", branch)


def test_a_branch_replaces_no_files(tmp_path: Path) -> None:
    _train(tmp_path / "trunk")
    _train(tmp_path / "other run")
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes" / "config.json").write_text("mine")
    files = _read_files(tmp_path)
    for name in ("other run", "notes"):
        with pytest.raises(ValueError, match="choose another --out"):
            train(RunConfig(resume=str(tmp_path / "trunk"), out=str(tmp_path / name), rounds=6))
    assert _read_files(tmp_path) == files


def test_a_first_checkpoint_that_was_broken_off_counts_for_nothing(tmp_path: Path) -> None:
    """The generator is written last."""
    _train(tmp_path / "whole")
    _train(tmp_path / "killed", rounds=2)
    (tmp_path / "killed/checkpoints/round-00000002/finished.safetensors").unlink()
    _train(tmp_path / "killed", resume="auto")
    _assert_equal_generators(tmp_path / "whole", tmp_path / "killed")


def test_a_run_without_its_training_state_is_not_begun_anew(tmp_path: Path) -> None:
    _train(tmp_path)
    for file in tmp_path.rglob("rank-0000.*"):
        file.unlink()
    with pytest.raises(DanceError, match="lacks the files of node 0; restore them"):
        train(RunConfig(resume=str(tmp_path), rounds=6))
    assert checkpoint.round_of(checkpoint.find(tmp_path)) == 4


def test_a_full_disk_ends_no_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    save = checkpoint.save

    def saved(folder: Path, *values: Any, round: int, **others: Any) -> None:
        with explain_write_errors(folder):
            if round == 2:
                raise OSError(errno.ENOSPC, "No space left on device")
        save(folder, *values, round=round, **others)

    monkeypatch.setattr(checkpoint, "save", saved)
    assert _train(tmp_path).rounds == 4
    assert [path.name for path in checkpoint.rounds(tmp_path)] == ["round-00000004"]
    assert "no checkpoint of round 2: " in (said := capsys.readouterr().out)
    assert "the disk is full" in said


def test_a_damaged_generator_is_named_and_written_again(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    _train(tmp_path)
    file = tmp_path / "checkpoints/round-00000004/finished.safetensors"
    whole = checkpoint.load(file.parent).tensors
    file.write_bytes(file.read_bytes()[:-1])
    train(RunConfig(resume=str(tmp_path)))
    said = capsys.readouterr().out
    assert f"{file}: damaged file" in said
    torch.testing.assert_close(checkpoint.load(file.parent).tensors, whole, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("algorithm", "d_nodes"), [("ac-gan", 2), ("ac-gan", 4), ("md-gan", 5), ("gossip-gan", 2)]
)
def test_a_run_goes_on_with_another_number_of_nodes(algorithm: Any, d_nodes: int, tmp_path: Path) -> None:
    _train(tmp_path, algorithm=algorithm)
    result = train(RunConfig(resume=str(tmp_path), rounds=6, d_nodes=d_nodes), named={"d_nodes"})
    assert (result.rounds, result.summary["nodes"]) == (6, d_nodes + (algorithm != "gossip-gan"))
    assert len([*tmp_path.rglob("gan-step-00000006/*.json")]) == result.summary["nodes"]


def test_flags_count_as_given_at_their_defaults_too(tmp_path: Path) -> None:
    """In groups, too; what no flag names is taken from the run."""
    _train(tmp_path, seed=1, acgan=AcganConfig(sync_period=3))
    for flag, before, given in (("--seed", 1, 0), ("--acgan.sync-period", 3, AcganConfig().sync_period)):
        name = flag[2:].replace("-", "_")
        with pytest.raises(ValueError, match=rf"resume: {name} is {before} in .*, got {given};"):
            command(["--resume", str(tmp_path), f"{flag}={given}"])


def test_a_run_that_was_stopped_at_its_end_gets_no_more_rounds(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    _train(tmp_path)
    assert command(["--resume", str(tmp_path)]) == 0
    assert "after round 4, which was its last; --rounds 8 trains on" in capsys.readouterr().out
    assert checkpoint.round_of(checkpoint.find(tmp_path)) == 4


@pytest.mark.parametrize("algorithm", ["experts", "md-gan", "standalone"])
@pytest.mark.slow
def test_a_resumed_run_says_that_its_images_have_changed(
    algorithm: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    digits = load("digits")
    other = replace(digits, images=digits.images.flip(3))
    train(replace(SMALL, algorithm=algorithm, out=str(tmp_path)), data=digits)
    renamed = replace(other, class_names=tuple("abcdefghij"))
    for rounds, data in ((5, digits), (6, other), (7, renamed)):
        train(RunConfig(resume=str(tmp_path), rounds=rounds), data=data)
        assert ("images have changed since the checkpoint" in capsys.readouterr().out) == (data is not digits)
