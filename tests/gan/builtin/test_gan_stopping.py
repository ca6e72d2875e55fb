"""What a run keeps when it ends early: signals, failing evaluations, divergence, killed processes."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from processes import HANGS_S, list_descendants, wait_for

from dance.base.files import lock_folder
from dance.errors import DanceError, NonFiniteError
from dance.gan import RunConfig, run
from dance.gan.attached.saving.checkpoint_files import CheckpointFiles
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.folder import RunFolder
from dance.gan.builtin.output.reports import Output
from dance.gan.builtin.run import train
from dance.gan.scores.classifier import Classifier

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("one_thread"), pytest.mark.slow]
TINY = RunConfig(
    algorithm="standalone",
    d_nodes=1,
    latent=6,
    g_widths=(9,),
    d_widths=(8,),
    rounds=9,
    evaluate_every=3,
    checkpoint_every=3,
    evaluate_images=200,
    simulate=True,
)


def on_evaluation(monkeypatch: pytest.MonkeyPatch, number: int, happens: Callable[[], Any]) -> None:
    """Let something happen in the middle of an evaluation of the run; counted from 1, two a line."""
    measure, count = Classifier.measure, [0]

    def disturbed(self: Classifier, *features: torch.Tensor) -> dict[str, Any]:
        count[0] += 1
        if count[0] == number:
            happens()
        return measure(self, *features)

    monkeypatch.setattr(Classifier, "measure", disturbed)


def metrics(out: Path) -> list[dict[str, Any]]:
    return [json.loads(text) for text in (out / "metrics.jsonl").read_text().splitlines()]


def assert_equal_states(first: Path, second: Path) -> None:
    one, other = (checkpoint.load(checkpoint.find(out), 0).tensors for out in (first, second))
    assert one.keys() == other.keys()
    assert all(torch.equal(tensor, other[name]) for name, tensor in one.items())


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_in_an_evaluation_breaks_it_off_and_loses_nothing(
    number: signal.Signals, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def own(*_: object) -> None:
        raise AssertionError("a run hears signals itself")

    on_evaluation(monkeypatch, 4, lambda: signal.raise_signal(number))
    before = signal.signal(number, own)  # under nohup SIGHUP is ignored, and rightly so
    try:
        result = run(replace(TINY, out=str(tmp_path / "stopped")))
        assert signal.getsignal(number) is own
    finally:
        signal.signal(number, before)
    assert (result.interrupted, result.rounds) == (True, 6)
    assert checkpoint.round_of(checkpoint.find(tmp_path / "stopped")) == 6
    assert (tmp_path / "stopped/samples.png").exists()
    assert (tmp_path / "stopped/curves.png").exists()
    assert json.loads((tmp_path / "stopped/summary.json").read_text())["interrupted"] is True
    run(RunConfig(resume=str(tmp_path / "stopped"), rounds=9))
    run(replace(TINY, out=str(tmp_path / "whole")))
    assert_equal_states(tmp_path / "stopped", tmp_path / "whole")
    assert metrics(tmp_path / "stopped")[-1]["fid"] == metrics(tmp_path / "whole")[-1]["fid"]


def test_a_stopped_run_saves_without_evaluating_and_a_resume_does_that(tmp_path: Path) -> None:
    config = replace(TINY, rounds=4, out=str(tmp_path))
    with pytest.MonkeyPatch.context() as patched:
        advance = Output.advance

        def stop_in_last_round(self: Output, rounds_done: int) -> None:
            advance(self, rounds_done)
            if rounds_done == 4:
                signal.raise_signal(signal.SIGINT)

        patched.setattr(Output, "advance", stop_in_last_round)
        stopped = train(config)
    assert (stopped.interrupted, stopped.rounds, stopped.fid) == (True, 4, None)
    assert (tmp_path / "samples.png").exists()
    resumed = train(RunConfig(resume=str(tmp_path)), named=["resume"])
    assert (resumed.interrupted, resumed.rounds) == (False, 4)
    assert resumed.fid == train(replace(config, out=str(tmp_path / "whole"))).fid


def test_a_kill_in_an_evaluation_finds_checkpoint_and_pictures_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def killed() -> None:
        raise SystemExit

    for number, rounds in ((1, 3), (5, 9)):  # a regular evaluation, and the last one
        out = tmp_path / str(number)
        with monkeypatch.context() as patched:
            on_evaluation(patched, number, killed)
            with pytest.raises(SystemExit):
                run(replace(TINY, out=str(out)))
        assert checkpoint.round_of(checkpoint.find(out)) == rounds
    assert (out / "samples.png").exists()
    run(RunConfig(resume=str(out), rounds=9))  # evaluates what was left out
    assert [line["round"] for line in metrics(out)] == [3, 6, 9]


def test_an_evaluation_that_fails_ends_no_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fails() -> None:
        raise torch.linalg.LinAlgError("the input matrix is singular")

    on_evaluation(monkeypatch, 3, fails)
    result = run(replace(TINY, out=str(tmp_path)))
    assert (result.interrupted, result.rounds) == (False, 9)
    first, second, third = metrics(tmp_path)
    assert "singular" in second["evaluation_error"]
    assert second["fid"] is None
    assert second["d_loss"] is not None
    assert result.fid == third["fid"] is not None
    assert "evaluation_error" not in {**first, **third, **result.summary}


def test_a_failed_measurement_of_accuracy_keeps_the_best_generator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails(*_: object) -> None:
        raise torch.linalg.LinAlgError("the input matrix is singular")

    monkeypatch.setattr(RunFolder, "_add_accuracy", fails)
    result = run(replace(TINY, out=str(tmp_path), rounds=3))
    assert result.fid is not None
    assert "singular" in result.summary["evaluation_error"]
    assert any((tmp_path / "best").rglob("*.safetensors"))


def test_a_diverged_run_keeps_its_last_good_checkpoint_and_names_the_remedy(tmp_path: Path) -> None:
    run(replace(TINY, out=str(tmp_path)))
    wild = RunConfig(resume=str(tmp_path), rounds=400, d_learning_rate=1e12, g_learning_rate=1e12)
    with pytest.raises(
        NonFiniteError, match=r"diverged.*checkpoint is of round \d+.*--g-learning-rate"
    ) as error:
        run(wild)
    found = checkpoint.find(tmp_path)
    assert f"round {checkpoint.round_of(found)}:" in str(error.value)
    assert all(bool(tensor.isfinite().all()) for tensor in checkpoint.load(found, 0).tensors.values())
    for path in (tmp_path / "checkpoints").glob("round-*"):
        assert checkpoint.round_of(path) <= checkpoint.round_of(found)


def test_one_run_a_folder(tmp_path: Path) -> None:
    with lock_folder(tmp_path, "one"), lock_folder(tmp_path, "one"):  # two processes of one run
        with pytest.raises(DanceError, match=rf"in use by process {os.getpid()} on .*--out"):
            run(replace(TINY, out=str(tmp_path)))
        assert not (tmp_path / "config.json").exists()
    assert list(tmp_path.iterdir()) == []
    # What a killed process leaves: its name, and half of a file.
    left = [tmp_path / ".running", tmp_path / ".summary.json.123.tmp"]
    for path in left:
        path.write_text('{"run": "another"}')
    run(replace(TINY, out=str(tmp_path), rounds=1))
    assert not any(path.exists() for path in left)


# ---- real processes ----------------------------------------------------------------------------------------

SMALL = [
    *("--d-nodes", "2", "--layout", "model-parallel", "--rounds", "1000000", "--latent", "6"),
    *("--g-widths", "9", "--d-widths", "8", "--evaluate-every", "5", "--checkpoint-every", "5"),
]


@pytest.mark.exhaustive
def test_a_signal_at_one_of_three_machines_stops_all_after_the_same_round(tmp_path: Path) -> None:
    """SIGTERM reaches one D-Node, which waits for node 0, which evaluates for minutes."""
    port = _free_port()
    outs = [tmp_path / f"machine-{rank}" for rank in range(3)]
    processes = []
    for rank, out in enumerate(outs):
        variables = {"RANK": rank, "WORLD_SIZE": 3, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
        command = [sys.executable, "-m", "dance", "train", *SMALL, "--evaluate-images", "1000000"]
        processes.append(
            subprocess.Popen(
                [*command, "--out", str(out)],
                env={**os.environ, "OMP_NUM_THREADS": "1", **{k: str(v) for k, v in variables.items()}},
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        )
    try:
        saved = outs[0] / "checkpoints/round-00000005/finished.safetensors"  # an evaluation follows
        wait_for(saved.exists, *processes)
        processes[2].send_signal(signal.SIGTERM)
        said = [process.communicate(timeout=HANGS_S)[0] for process in processes]
    finally:
        for process in processes:
            process.kill()
    assert [process.returncode for process in processes] == [130] * 3, said
    summary = json.loads((outs[0] / "summary.json").read_text())
    assert (summary["interrupted"], summary["fid"]) == (True, None)
    assert (outs[0] / "samples.png").exists()
    newest = {max(out.glob("checkpoints/*/gan-step-*")).name for out in outs}
    assert newest == {f"gan-step-{summary['rounds']:08d}"}


def test_ctrl_c_ends_a_node_that_waits_for_the_others(tmp_path: Path) -> None:
    port = _free_port()
    variables = {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    listens = f":{port:04X} ".encode()
    command = [sys.executable, "-m", "dance", "train", "--d-nodes", "1"]
    with subprocess.Popen(command, env={**os.environ, **variables}, cwd=tmp_path) as process:
        wait_for(
            lambda: any(listens in Path(f"/proc/net/{each}").read_bytes() for each in ("tcp", "tcp6")),
            process,
        )
        process.send_signal(signal.SIGINT)
        assert process.wait(HANGS_S) == 130
    assert list(tmp_path.iterdir()) == []


def test_a_killed_launcher_leaves_no_process_behind(tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "dance",
        "train",
        *SMALL,
        "--evaluate-images",
        "100",
        "--out",
        str(tmp_path),
    ]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        wait_for(lambda: checkpoint.latest(tmp_path) is not None, process)
        nodes = [Path(f"/proc/{each}") for each in list_descendants(process.pid)]
        with pytest.raises(DanceError, match="in use"):
            run(replace(TINY, out=str(tmp_path)))
        process.kill()
    assert len(nodes) == 4  # with the process that has forked them
    wait_for(lambda: not any(map(_lives, nodes)))
    assert not (tmp_path / "previous-1").exists()
    assert CheckpointFiles(next(tmp_path.rglob("gan-step-*")).parent, 2).read_newest() is not None


def _free_port() -> int:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return int(free.getsockname()[1])


def _lives(process: Path) -> bool:
    try:
        return (process / "stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
