"""The scripts and plugins of CI, in a small repository with this one's conftest.py."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ci import durations
from ci.change import read_change

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]
HEADER = "import pytest\npytestmark = [pytest.mark.slow, pytest.mark.processes]\n"
BURN = "import time\nwhile time.process_time() < 0.5: pass"
FILES = {
    "pytest.ini": "[pytest]\nmarkers =\n slow\n processes\n sampled\n exhaustive\n released\n",
    "tests/processes.py": "",
    "tests/durations.tsv": "tests/test_old.py::test_old\t1\t0\t3000\ntests/test_gone.py\t1\t1\t1\n",
    "tests/test_old.py": HEADER + "def test_old(): pass\n",
    "tests/test_program.py": HEADER
    + "import subprocess, sys\n@pytest.mark.released\n"
    + f"def test_program(): subprocess.run([sys.executable, '-c', {BURN!r}])\n",
    "csrc/base/a.h": "",
    "csrc/cpu/b.h": '#include "base/a.h"\n',
    "csrc/cpu/b.cpp": '#include "cpu/b.h"\n',
    "csrc/cpu/c.cpp": "",
}


def run(root, *command, **variables):
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables}
    environment.pop("PYTEST_XDIST_WORKER_COUNT", None)
    done = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


def run_pytest(root, *arguments, **variables):
    return run(root, sys.executable, "-m", "pytest", *arguments, **variables)


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    run(root, "git", "add", *files)


def commit(root):
    run(root, "git", "-c", "user.name=test", "-c", "user.email=test@example.org", "commit", "-m", "Release")


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A repository whose last commit is its release."""
    monkeypatch.delenv("DANCE_CI_BASE", raising=False)
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    shutil.copytree(ROOT / "tests" / "ci", tmp_path / "tests" / "ci", ignore=shutil.ignore_patterns("test_*"))
    shutil.copy(ROOT / "tests" / "conftest.py", tmp_path / "tests")
    run(tmp_path, "git", "init")
    write(tmp_path, FILES)
    commit(tmp_path)
    (tmp_path / ".ci" / "release").write_text(run(tmp_path, "git", "rev-parse", "HEAD"))
    return tmp_path


def test_a_header_concerns_its_includers_and_without_history_all_has_changed(root, monkeypatch):
    assert run(root, ".ci/changed_cpp") == ""
    write(root, {"csrc/base/a.h": "// changed\n"})
    assert run(root, ".ci/changed_cpp") == "csrc/cpu/b.cpp\n"
    assert read_change(root).paths == {"csrc/base/a.h"}
    monkeypatch.setenv("DANCE_CI_BASE", "1" * 40)
    assert run(root, ".ci/changed_cpp") == "csrc/cpu/b.cpp\ncsrc/cpu/c.cpp\n"
    assert read_change(root).paths == set(FILES)


def test_a_budget_goes_to_the_change_and_what_ran_is_measured(root):
    write(root, {"tests/test_old.py": FILES["tests/test_old.py"] + "def test_new(): pass\n"})
    printed = run_pytest(root, "-p", "xdist", "-n", "2", "--budget", "4000", "--measure")
    assert "2 passed, 1 left out" in printed
    assert "1 of tests/test_old.py" in printed
    run(root, sys.executable, "tests/ci/durations.py")
    stored = durations.read(root / durations.STORED)
    assert stored.pop("tests/test_program.py::test_program").cpu_s >= 0.5
    assert stored.pop("tests/test_old.py::test_old") == (1, 0, 3000)
    assert list(stored) == ["tests/test_old.py::test_new"]


def test_after_the_end_of_the_budget_only_required_tests_start(root):
    write(root, {"tests/durations.tsv": "tests/test_old.py::test_old\t1\t0\t0\n"})
    assert "1 passed, 1 left out" in run_pytest(root, "--budget", "0")


def test_a_budget_goes_to_the_nearest_importer_of_a_changed_file(root):
    test = HEADER + "def test_a(): pass\ndef unused():\n    import benchmarks.{}.a\n"
    files = {f"tests/test_{name}.py": test.format(name) for name in ("near", "far")}
    files["benchmarks/near/a.py"] = "import benchmarks.changed"
    files["benchmarks/far/a.py"] = "import benchmarks.near.a"
    write(root, files)
    commit(root)
    write(root, {"benchmarks/changed.py": ""})
    printed = run_pytest(root, "-k", "not program", "--budget", "4000", "-v", DANCE_CI_BASE="HEAD")
    assert "test_near.py::test_a PASSED" in printed
    assert "1 passed, 1 deselected, 2 left out" in printed


def test_sampled_cases_change_with_the_seed_and_the_printed_command_repeats_a_failure(root):
    matrix = "@pytest.mark.sampled(2)\n@pytest.mark.parametrize('n', range(99))\ndef test_a(n): assert 0\n"
    write(root, {"tests/test_matrix.py": HEADER + matrix})
    commands = []
    for seed in "12":
        printed = run_pytest(root, "tests/test_matrix.py", "-m", "not exhaustive", DANCE_TEST_SEED=seed)
        assert f"DANCE_TEST_SEED={seed}" in printed
        assert "2 failed, 97 deselected" in printed
        commands += re.findall(r"python -m pytest (.*)", printed)
    assert commands[0] != commands[1]
    assert "2 failed in" in run_pytest(root, *shlex.split(commands[0]))


def test_a_release_waits_for_every_slow_test_to_pass(root):
    write(root, {"tests/test_red.py": HEADER + "def test_red(): assert False\n"})
    check = sys.executable, "tests/ci/passes.py", "--check"
    assert "3 of 3 slow tests have not passed" in run(root, *check)
    assert "1 failed, 2 passed" in run_pytest(root, "--measure", "--overdue")
    assert "tests/test_red.py::test_red\n1 of 3 slow tests" in run(root, *check)
    assert "1 failed in" in run_pytest(root, "--overdue")
