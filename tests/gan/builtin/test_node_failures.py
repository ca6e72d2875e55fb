"""Faults of `dance train` commands. test_recovery.py has those at random moments."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from processes import wait_for
from torch import Tensor, nn

from dance.base.launch import EXIT_INTERRUPTED
from dance.errors import DanceError
from dance.gan import RunConfig
from dance.gan.builtin.run import train
from dance.gan.builtin.models import NetShape
from dance.gan.builtin.output import checkpoint

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SMALL = (
    "--layout",
    "model-parallel",
    "--batch-size",
    "8",
    "--g-widths",
    "8",
    "--d-widths",
    "8",
    "--latent",
    "4",
)
QUIET = ("--evaluate-every", "0", "--evaluate-images", "16", "--evaluate-accuracy", "off")

# By what node 2's weights are multiplied at some calls of its discriminator, and where nodes note their sums.
SPOILT, SEEN = {100: torch.nan, 250: -1e9}, "DANCE_TEST_SEEN"
SANE = 1e6  # more than the sum of weights that are not spoilt


class Spoilt(nn.Module):
    """A discriminator whose weights turn to NaN and explode, each once, at node 2."""

    calls = 0  # of this process, whatever becomes of its model

    def __init__(self, shape: NetShape) -> None:
        super().__init__()
        self.layer = nn.Linear(torch.Size(shape.image).numel(), 1)

    def forward(self, images: Tensor) -> Tensor:
        if not torch.is_grad_enabled():  # a node probes a new copy before it takes a peer's weights
            return self.layer(images.flatten(1))  # type: ignore[no-any-return]
        Spoilt.calls += 1
        node, weights = os.environ.get("RANK"), self.layer.weight.detach()
        if node == "2":
            weights.mul_(SPOILT.get(Spoilt.calls, 1.0))
        total = weights.double().sum() if images.isfinite().all() else torch.tensor(torch.nan)
        with Path(f"{os.environ[SEEN]}-{node}").open("a") as file:
            file.write(f"{total.item().hex()}\n")
        return self.layer(images.flatten(1))  # type: ignore[no-any-return]


def _node_of(launcher: int, rank: int) -> int:
    """The process of a node."""
    for task in Path(f"/proc/{launcher}/task").iterdir():
        for child in (task / "children").read_text().split():
            if f"RANK={rank}".encode() in Path(f"/proc/{child}/environ").read_bytes().split(b"\0"):
                return int(child)
    raise AssertionError(f"node {rank} does not run")


def _train(*flags: str, torchrun: tuple[str, ...] = ()) -> subprocess.Popen[str]:
    """A small run of three nodes, which saves often."""
    command = [sys.executable, *torchrun, "-m", "dance", "train", "--d-nodes", "2", *SMALL, *QUIET, *flags]
    command += ["--checkpoint-every", "10"]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def _heard(process: subprocess.Popen[str], pattern: str) -> re.Match[str]:
    """The first line that matches, of those that the run has yet to print."""
    assert process.stdout is not None
    lines = []
    for line in process.stdout:
        lines.append(line)
        if found := re.search(pattern, line):
            return found
    raise AssertionError(f"no {pattern!r} in {''.join(lines)}")


def _stopped(process: subprocess.Popen[str]) -> None:
    """Ends a run as Ctrl-C does."""
    process.send_signal(signal.SIGINT)
    said = process.communicate()[0]
    assert process.returncode == EXIT_INTERRUPTED, said


def _saved_after(folder: Path, done: int) -> tuple[int, list[dict[str, Tensor]]]:
    """A later round and what its nodes have saved; old rounds are removed all the time."""
    while True:
        with suppress(DanceError, OSError):
            path = checkpoint.find(folder)
            if checkpoint.round_of(path) > done:
                return checkpoint.round_of(path), [checkpoint.load(path, node).tensors for node in range(3)]


@pytest.mark.exhaustive
def test_a_run_resumes_without_its_hub_or_all_its_d_nodes(tmp_path: Path) -> None:
    """After the return of node 0, to the same bits as in a run that nobody disturbs."""
    folder = tmp_path / "run"
    with _train("--rounds", "100000", "--out", str(folder)) as process:
        wait_for(lambda: checkpoint.latest(folder) is not None, process)
        common = checkpoint.find(folder)
        os.kill(_node_of(process.pid, 0), signal.SIGKILL)
        newest = checkpoint.find(folder, 0)
        _heard(process, r"node 0 .*; waiting up to 1800 s for it")
        begun = int(_heard(process, r"resuming .* after round (\d+), until")[1])
        # The others may have saved the newest round of node 0, or have lost it before.
        assert checkpoint.round_of(common) <= begun <= checkpoint.round_of(newest)
        done, ours = _saved_after(folder, begun)
        for pid in [_node_of(process.pid, node) for node in (1, 2)]:
            os.kill(pid, signal.SIGKILL)
        _heard(process, "all D-Nodes were lost")
        _heard(process, r"resuming .* after round \d+, until")
        _stopped(process)
    settings = json.loads((folder / "config.json").read_text())
    settings |= {"simulate": True, "rounds": done, "out": str(tmp_path / "calm")}
    train(RunConfig.from_json(settings))
    calm = checkpoint.find(tmp_path / "calm")
    for node in range(3):
        theirs = checkpoint.load(calm, node).tensors
        assert ours[node].keys() == theirs.keys()
        assert all(torch.equal(ours[node][name], theirs[name]) for name in theirs)


@pytest.mark.exhaustive
def test_a_spoilt_model_is_replaced_by_that_of_a_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = Path(__file__).parent
    monkeypatch.setenv("PYTHONPATH", f"{here}{os.pathsep}{here.parents[1] / 'support'}")
    monkeypatch.setenv(SEEN, str(tmp_path / "seen"))
    # D-Nodes of md-gan have models of their own, so a peer's can be told from this node's.
    spoilt = ("--algorithm", "md-gan", "--discriminator", "test_node_failures:Spoilt", "--outlier", "10000")
    with _train("--rounds", "100000", "--out", str(tmp_path / "run"), *spoilt) as process:
        _heard(process, r"node 2 takes the model of another node")
        refused = r"node (\d) is lost after round \d+: its change is \S+ times the median of the others"
        assert _heard(process, refused)[1] == "2"
        _heard(process, r"node 2 joins after round \d+")
        _stopped(process)
    peer, own = ([*map(float.fromhex, (tmp_path / f"seen-{node}").read_text().split())] for node in (1, 2))
    for call in SPOILT:
        before, after = own[: call - 1], own[call - 1 :]
        assert not abs(after[0]) < SANE
        # A rebuilt network is probed once with its initial weights, before it takes the peer's.
        _, taken, *_ = (weights for weights in after if abs(weights) < SANE)
        assert taken in peer
        assert taken not in before
    assert all(abs(weights) < SANE for weights in [*peer, *after[after.index(taken) :]])


def test_a_node_that_misses_the_end_ends_too(tmp_path: Path) -> None:
    with _train("--rounds", "300", "--out", str(tmp_path)) as process:
        wait_for(lambda: checkpoint.latest(tmp_path) is not None, process)
        frozen = _node_of(process.pid, 2)
        os.kill(frozen, signal.SIGSTOP)
        wait_for((tmp_path / "summary.json").exists, process)
        os.kill(frozen, signal.SIGCONT)
        said = process.communicate()[0]
    assert process.returncode == 0, said
    assert "the run has ended without node 2" in said


@pytest.mark.exhaustive
def test_torchrun_starts_a_run_again_at_its_last_checkpoint(tmp_path: Path) -> None:
    """torchrun ends all nodes when one was killed; its store still says that the run was stopped."""
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--max-restarts", "1", "--nproc-per-node", "3")
    with _train("--rounds", "300", "--out", str(tmp_path), torchrun=torchrun) as process:
        wait_for(lambda: checkpoint.latest(tmp_path) is not None, process)
        os.kill(_node_of(process.pid, 2), signal.SIGKILL)
        said = process.communicate()[0]
    assert process.returncode == 0, said
    assert re.search(r"resuming .* after round \d+, until 300", said)
    assert json.loads((tmp_path / "summary.json").read_text())["rounds"] == 300
