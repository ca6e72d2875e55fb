"""The commands of docs/train.md on three machines with NAT, as a user without root.

With DANCE_TUTORIAL_WHOLE=1 all of them run as written; else only the default, with fewer rounds.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from processes import HANGS_S, wait_for

from benchmarks.sites import behind_nat
from benchmarks.testbed.namespaces import NatTestbed

pytestmark = [pytest.mark.shaped, pytest.mark.processes, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
BLOCKS = re.findall(r"```sh\n(.*?)```", (ROOT / "docs" / "train.md").read_text(), re.DOTALL)
MACHINES = ("hub", "clinic-a", "clinic-b")
WHOLE = "DANCE_TUTORIAL_WHOLE" in os.environ
USER = 54321  # without a name, as in many containers


def block(word: str) -> str:
    (found,) = (each for each in BLOCKS if word in each)
    return found


class Machines:
    """A home folder on each machine of a testbed, whose own name resolves to 127.0.1.1."""

    def __init__(self, bed: NatTestbed, root: Path, stack: ExitStack) -> None:
        self.bed, self.root, self._stack = bed, root, stack
        root.chmod(0o755)
        (root / "python").mkdir()
        hosts = f"127.0.0.1 localhost\n127.0.1.1 {os.uname().nodename}\n{bed.address(0)} hub.example.org\n"
        (root / "hosts").write_text(hosts)
        for name in MACHINES:
            (root / name).mkdir()
            (root / f"{name}.log").touch()
            (root / name / "examples").symlink_to(ROOT / "examples")
            os.chown(root / name, USER, USER)

    def start(self, name: str, line: str) -> subprocess.Popen[bytes]:
        user = f"setpriv --reuid {USER} --regid {USER} --clear-groups"
        script = f"mount --bind ../hosts /etc/hosts; exec {user} {line}"
        if (python := Path(sys.base_prefix)).is_relative_to(Path.home()):  # in this mount namespace only
            script = f"""mount --bind {python} ../python; mount -t tmpfs none {Path.home()}
                mkdir -p {python}; mount --bind ../python {python}; {script}"""
        command = self.bed.command(MACHINES.index(name), ["unshare", "--mount", "sh", "-ec", script])
        variables = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "OMP_NUM_THREADS": "1"}
        with open(self.root / f"{name}.log", "ab") as log:
            home = self.root / name
            process = subprocess.Popen(
                command, cwd=home, env={**variables, "HOME": str(home)}, stdout=log, stderr=log
            )
        self._stack.callback(process.kill)
        return process

    def finish(self, *processes: subprocess.Popen[bytes], code: int = 0) -> None:
        wait_for(lambda: False, *processes)
        if {each.poll() for each in processes} <= {None, code}:
            [each.wait(HANGS_S) for each in processes]
        assert {each.poll() for each in processes} == {code}, "\n".join(map(self.log, MACHINES))

    def log(self, name: str) -> str:
        return (self.root / f"{name}.log").read_text()

    def give(self, name: str, path: str) -> None:
        """Moves a file or folder from the hub to a site."""
        os.renames(self.root / "hub" / path, self.root / name / path)
        os.chown((self.root / name / path).parent, USER, USER)


@pytest.fixture(scope="module")
def machines() -> Iterator[Machines]:
    pytest.importorskip("asyncssh")
    if reason := behind_nat.unavailable():
        pytest.skip(reason)
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        found = Machines(stack.enter_context(NatTestbed(3, rate_mbps=100.0)), root, stack)
        if found.start("hub", "python -c 'import asyncssh, dance'").wait():
            pytest.skip("other users cannot read this installation")
        found.finish(found.start("hub", block("digits_as_png")))
        if WHOLE:
            found.finish(found.start("hub", block("runs/rehearsal")))
            assert (root / "hub" / "runs" / "rehearsal" / "latest.png").is_file()
        found.finish(found.start("hub", block("dance invite")))
        for number, name in enumerate(MACHINES[1:], start=1):
            found.give(name, f"{name}.invitation")
            found.give(name, f"photos/node-{number}")
        yield found


@pytest.mark.parametrize(
    ("at_hub", "everywhere", "algorithm"),
    [("", "", "experts"), ("--algorithm ac-gan", "", "ac-gan"), ("", "--epsilon 8", "moments")][
        : 3 if WHOLE else 1
    ],
)
def test_the_tutorial(machines: Machines, at_hub: str, everywhere: str, algorithm: str) -> None:
    lines = dict(re.findall(r"# (.*)\n(.*)", block("--invitation")))
    lines["hub"] = f"{lines['hub']} {at_hub}".replace("2000", "2000" if WHOLE else "210")
    machines.finish(*(machines.start(name, f"{lines[name]} {everywhere}") for name in reversed(MACHINES)))
    shutil.rmtree(samples := machines.root / "hub" / "samples", ignore_errors=True)
    machines.finish(machines.start("hub", block("dance sample")))
    assert len([*samples.rglob("*.png")]) == 1000
    folder = machines.root / "hub" / "runs" / "together"
    assert json.loads((folder / "config.json").read_text())["algorithm"] == algorithm
    assert json.loads((folder / "summary.json").read_text())["bytes_sent"] > 0
    assert "Traceback" not in "".join(map(machines.log, MACHINES))
