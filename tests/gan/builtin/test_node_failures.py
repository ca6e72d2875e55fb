"""Faults of `dance train` commands. test_recovery.py has those at random moments."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from processes import wait_for
from torch import nn

from dance.base.launch import EXIT_INTERRUPTED
from dance.gan import RunConfig, load_generator
from dance.gan.builtin.meeting import SILENT_S
from dance.gan.builtin.models import NetShape, mlp
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.run import train

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SMALL = (
    "--batch-size",
    "8",
    "--d-widths",
    "8",
    "--latent",
    "4",
)
QUIET = ("--evaluate-every", "0", "--evaluate-images", "16", "--evaluate-accuracy", "off")


def marked(shape: NetShape) -> nn.Module:
    """A generator that leaves the id of its node's process in the folder of the test."""
    Path(os.environ["DANCE_TEST_PIDS"], f"pid-{os.environ.get('RANK')}").write_text(str(os.getpid()))
    return mlp.Generator(shape, (8,))


@pytest.fixture(autouse=True)
def _mark_processes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    here = Path(__file__).parent
    monkeypatch.setenv("PYTHONPATH", f"{here}{os.pathsep}{here.parents[1] / 'support'}")
    monkeypatch.setenv("DANCE_TEST_PIDS", str(tmp_path))


def _signal_node(rank: int, number: signal.Signals) -> None:
    os.kill(int(Path(os.environ["DANCE_TEST_PIDS"], f"pid-{rank}").read_text()), number)


def _train(*flags: str, torchrun: tuple[str, ...] = ()) -> subprocess.Popen[str]:
    """A small run of three nodes, which saves often."""
    command = [sys.executable, *torchrun, "-m", "dance", "train", "--d-nodes", "2", *SMALL, *QUIET, *flags]
    command += ["--checkpoint-every", "10", "--generator", "test_node_failures:marked"]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def _stopped(process: subprocess.Popen[str]) -> None:
    """Ends a run as Ctrl-C does."""
    process.send_signal(signal.SIGINT)
    said = process.communicate()[0]
    assert process.returncode == EXIT_INTERRUPTED, said


def _find_saved_round(folder: Path) -> int:
    return max(map(checkpoint.round_of, checkpoint.rounds(folder, 0)), default=0)


@pytest.mark.parametrize(
    "algorithm", ["ac-gan", "ac-gan --acgan.pipeline --centring 0.8 --links 100mbit,20ms", "experts"]
)
@pytest.mark.sampled(1)
def test_the_launcher_brings_back_the_hub_and_all_d_nodes(algorithm: str, tmp_path: Path) -> None:
    with _train("--algorithm", *algorithm.split(), "--rounds", "100000", "--out", str(tmp_path)) as process:
        for lost_nodes in ([], [0], [1, 2]):
            for node in lost_nodes:
                _signal_node(node, signal.SIGKILL)
            later_round = _find_saved_round(tmp_path) + 30  # beyond what was under way
            wait_for(lambda: _find_saved_round(tmp_path) > later_round, process)  # noqa: B023
        _stopped(process)
    assert not (tmp_path / "previous-1").exists()
    assert json.loads((tmp_path / "summary.json").read_text())["rounds"] > later_round


def test_the_hub_of_experts_saves_again_after_all_nodes_were_silent(tmp_path: Path) -> None:
    with _train("--algorithm", "experts", "--rounds", "100000", "--out", str(tmp_path)) as process:
        wait_for(lambda: _find_saved_round(tmp_path) > 0, process)
        for node in (1, 2):
            _signal_node(node, signal.SIGSTOP)
        time.sleep(SILENT_S + 3)
        later_round = _find_saved_round(tmp_path) + 30
        for node in (1, 2):
            _signal_node(node, signal.SIGCONT)
        wait_for(lambda: _find_saved_round(tmp_path) > later_round, process)
        _stopped(process)


def test_a_node_that_misses_the_end_ends_too(tmp_path: Path) -> None:
    with _train("--algorithm", "ac-gan", "--rounds", "300", "--out", str(tmp_path)) as process:
        wait_for(lambda: checkpoint.latest(tmp_path) is not None, process)
        _signal_node(2, signal.SIGSTOP)
        wait_for((tmp_path / "summary.json").exists, process)
        _signal_node(2, signal.SIGCONT)
        said = process.communicate()[0]
    assert process.returncode == 0, said
    assert "the run has ended without node 2" in said


@pytest.mark.exhaustive
def test_torchrun_starts_a_run_again_at_its_last_checkpoint(tmp_path: Path) -> None:
    """torchrun ends all nodes when one was killed; its store still says that the run was stopped."""
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--max-restarts", "1", "--nproc-per-node", "3")
    with _train(
        "--algorithm", "ac-gan", "--rounds", "300", "--out", str(tmp_path), torchrun=torchrun
    ) as process:
        wait_for(lambda: checkpoint.latest(tmp_path) is not None, process)
        _signal_node(2, signal.SIGKILL)
        said = process.communicate()[0]
    assert process.returncode == 0, said
    assert re.search(r"resuming .* after round \d+, until 300", said)
    assert json.loads((tmp_path / "summary.json").read_text())["rounds"] == 300


def test_a_missing_expert_is_named_and_a_resumed_run_adds_it(tmp_path: Path) -> None:
    """Its last preview stays until then."""
    flags = ("--algorithm", "experts", "--experts.previews", "--evaluate-every", "10", "--timeout", "30")
    with _train(*flags, "--rounds", "200", "--out", str(tmp_path / "run")) as process:
        wait_for(lambda: _find_saved_round(tmp_path / "run") > 0, process)
        _signal_node(2, signal.SIGSTOP)
        wait_for((tmp_path / "run/summary.json").exists, process)
        _signal_node(2, signal.SIGCONT)
        said = process.communicate()[0]
    assert process.returncode == 0, said
    assert re.search(r"node 2: its generator is that of round \d+", said)
    assert len(load_generator(tmp_path / "run").module.experts) == 2

    summary = train(RunConfig(resume=str(tmp_path / "run"), simulate=True), named=["simulate"]).summary
    assert (summary["rounds"], summary["lost_nodes"], "outdated_experts" in summary) == (200, [], False)
    config = RunConfig.from_json(json.loads((tmp_path / "run/config.json").read_text()))
    train(replace(config, resume=None, evaluate_every=0, out=str(tmp_path / "calm")))
    ours, calm = (load_generator(tmp_path / name).state_dict() for name in ("run", "calm"))
    torch.testing.assert_close(ours, calm, rtol=0, atol=0)
