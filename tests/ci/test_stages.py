""".ci/run orders, times and resumes its stages. Here they only print their commands."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]
SCRIPTS = {"make": 'echo "make $*"\n[ "$1" != "$FAILING" ]', "build": 'echo "make build"', "changed_cpp": ""}


@pytest.fixture
def run_ci(tmp_path):
    folder = shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    for name, text in SCRIPTS.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)

    def run(*arguments, failing=""):
        environment = os.environ | {"PATH": f"{folder}:{os.environ['PATH']}", "FAILING": failing}
        return subprocess.run([folder / "run", *arguments], env=environment, capture_output=True, text=True)

    return run


def list_targets(done):
    return re.findall(r"^make (?:--jobs 3 --output-sync )?(\S+)", done.stdout, re.MULTILINE)


def test_a_run_ends_with_the_time_of_each_stage(run_ci):
    done = run_ci()
    summary = done.stdout.rpartition("\n\n")[2]
    assert done.returncode == 0
    assert re.findall(r"(\w+) took \d+ s", summary) == ["build", "checks", "test", "rest", "slow"]


def test_a_failure_ends_the_run_and_the_printed_command_resumes_it(run_ci):
    failed = run_ci(failing="test-rest")
    assert failed.returncode == 1
    assert list_targets(failed) == ["build", "lint", "test", "test-rest"]
    resumed = run_ci(*failed.stdout.partition("resume with .ci/run")[2].split())
    assert resumed.returncode == 0
    assert list_targets(resumed) == ["build", "test-rest", "test-oracles"]


def test_a_required_oracle_can_fail_the_run(run_ci):
    assert run_ci(failing="test-oracles").returncode == 1


def test_a_run_of_all_tests_has_all_slow_ones(run_ci):
    assert list_targets(run_ci("--all", "--from", "slow")) == ["build", "test-slow"]


@pytest.mark.parametrize("arguments", ["--from", "--from tests", "rest"])
def test_wrong_arguments_run_nothing(run_ci, arguments):
    done = run_ci(*arguments.split())
    assert (done.returncode, done.stdout) == (2, "")
    assert "the stages are: build checks" in done.stderr
