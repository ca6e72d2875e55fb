"""docs/other_models.md as printed, on two network namespaces whose link is slow, delayed and lossy."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from processes import HANGS_S, wait_for

from benchmarks.testbed.namespaces import Testbed, why_unavailable
from benchmarks.testbed.profiles import Profile

pytestmark = [pytest.mark.shaped, pytest.mark.processes, pytest.mark.slow]

PAGE = (Path(__file__).parents[2] / "docs" / "other_models.md").read_text()
LINK = Profile(up_mbps=10, down_mbps=10, round_trip_s=0.04, loss=0.003)
RAW_NBYTES = 4 * (2 * 64 * 512 + 512 + 64)  # of the gradients of a step
STEPS_PER_EPOCH = 4096 // 128 // 2


def list_blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)


def apply_diff(script, diff):
    for hunk in diff.split("  ...\n"):
        lines = hunk.splitlines(keepends=True)
        old = "\n" + "".join(line[2:] for line in lines if not line.startswith("+"))
        new = "\n" + "".join(line[2:] for line in lines if not line.startswith("-"))
        assert script.count(old) == 1, old
        script = script.replace(old, new)
    return script


class Machines:
    """Each has a folder, in which it runs the commands of one section: 0, 1 or 2."""

    def __init__(self, bed, folder):
        self.bed = bed
        self.folder = folder
        self.processes = {}

    def start(self, section, node):
        script = list_blocks("python")[0]
        if section == 2:
            script = apply_diff(script, list_blocks("diff")[0])
        folder = self.folder / str(node)
        folder.mkdir(exist_ok=True)
        (folder / "train.py").write_text(script)
        command = list_blocks("sh")[min(section, 1)].splitlines()[node].replace("FIRST", self.bed.address(0))
        environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        environment.pop("GLOO_SOCKET_IFNAME", None)
        with (folder / "log").open("w") as log:
            self.processes[node] = subprocess.Popen(
                self.bed.command(node, ["env", *command.split()]),
                cwd=folder,
                env=environment,
                stdout=log,
                stderr=log,
            )

    def read(self, node):
        return (self.folder / str(node) / "log").read_text()

    def join(self, node):
        assert self.processes[node].wait(HANGS_S) == 0, self.read(node)

    def wait_for_epoch(self, nodes):
        start = len(self.read(0))
        wait_for(
            lambda: f"on machines {nodes}" in self.read(0)[start:] or self.processes[0].poll() is not None
        )
        assert self.processes[0].poll() is None, self.read(0)

    def kill(self, node):
        with suppress(psutil.NoSuchProcess):
            launcher = psutil.Process(self.processes[node].pid)
            for process in [launcher, *launcher.children(recursive=True)]:
                process.kill()
        self.processes[node].wait()


@pytest.fixture
def machines(tmp_path):
    if reason := why_unavailable():
        pytest.skip(reason)
    with Testbed.of(2, LINK) as bed:
        machines = Machines(bed, tmp_path)
        yield machines
        for node, process in machines.processes.items():
            if process.poll() is None:
                machines.kill(node)


def read_losses(log):
    return [float(loss) for loss in re.findall(r"^epoch \d+: loss ([\d.]+)", log, re.MULTILINE)]


def test_two_machines_train_with_a_fraction_of_the_bytes(machines):
    machines.start(0, 0)
    machines.join(0)
    local_losses = read_losses(machines.read(0))
    for node in (0, 1):
        machines.start(1, node)
    for node in (0, 1):
        machines.join(node)
    losses = read_losses(machines.read(0))
    assert len(losses) == len(local_losses) == 3
    assert losses == sorted(losses, reverse=True)
    assert "optimizer.step()" in machines.read(0)
    assert re.search(r"2 machines train on [\d.]+ times as many examples per second", machines.read(0))
    # The second machine receives DDP's first weights, and sends only gradients.
    assert machines.bed.counters(1).sent_bytes < 3 * STEPS_PER_EPOCH * RAW_NBYTES / 5


@pytest.mark.parametrize("fate", ["killed", "Ctrl-C", "unplugged"])
def test_a_lost_machine_returns(machines, fate):
    for node in (0, 1):
        machines.start(2, node)
    machines.wait_for_epoch((0, 1))
    if fate == "unplugged":
        machines.bed.plug(1, connected=False)
    elif fate == "Ctrl-C":
        machines.processes[1].send_signal(signal.SIGINT)
        machines.processes[1].wait(HANGS_S)
    else:
        machines.kill(1)
    machines.wait_for_epoch((0,))
    if fate == "unplugged":
        machines.bed.plug(1, connected=True)
    else:
        machines.start(2, 1)
    machines.wait_for_epoch((0, 1))
    losses = read_losses(machines.read(0))
    assert losses[-1] < losses[0]
    for node in (1, 0):
        machines.processes[node].send_signal(signal.SIGINT)
        machines.processes[node].wait(HANGS_S)
