"""The scripts and plugins of CI, in a small repository with this one's conftest.py."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]
HEADER = "import pytest\npytestmark = [pytest.mark.slow, pytest.mark.processes]\n"
FILES = {
    "pytest.ini": "[pytest]\nmarkers =\n slow\n processes\n sampled\n exhaustive\n smoke\n",
    "tests/processes.py": "",
    "tests/test_old.py": HEADER + "def test_old(): pass\n",
    "csrc/base/a.h": "",
    "csrc/cpu/b.h": '#include "base/a.h"\n',
    "csrc/cpu/b.cpp": '#include "cpu/b.h"\n',
    "csrc/cpu/c.cpp": "",
}


def run(root, *command, **variables):
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables}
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
    monkeypatch.setenv("DANCE_CI_BASE", "1" * 40)
    assert run(root, ".ci/changed_cpp") == "csrc/cpu/b.cpp\ncsrc/cpu/c.cpp\n"


@pytest.mark.parametrize(
    ("path", "words"),
    [
        ("csrc/base/a.h", ["test_bits", "kernels_equal"]),
        ("csrc/codec_api.cpp", ["test_bits", "kernels_equal"]),
        ("tests/reference/sign.py", ["test_bits"]),
        ("cuda/images.cu", ["kernels_equal", "images"]),
        ("csrc/lowrank/layout.cpp", ["lowrank"]),
        ("dance/plan.py", []),
    ],
)
def test_a_changed_kernel_requires_its_oracles(root, path, words):
    write(root, {path: "changed\n"})
    for word, node_id in zip(words, run(root, ".ci/oracles").splitlines(), strict=True):
        assert word in node_id


def test_workers_begin_with_the_long_files_and_each_outcome_is_recorded_once(root):
    write(root, dict.fromkeys(["tests/a/test_a.py", "tests/house/test_released.py"], "def test_a(): pass\n"))
    run_pytest(root, "-p", "xdist", "-n", "1", "--record")
    recorded = re.findall(r"(\w+)\.py", (root / "build" / "outcomes.tsv").read_text())
    assert recorded == ["test_released", "test_old", "test_a"]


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


def test_a_slow_test_is_a_smoke_test_only_by_its_own_name(root):
    tests = "import pytest\ndef test_main(): pass\n@pytest.mark.slow\ndef test_slow(): pass\n"
    write(root, {"tests/a/test_a.py": tests, "tests/test_b.py": tests})
    write(root, {"tests/ci/smoke.txt": "# a comment\ntests/a\n\ntests/test_b.py::test_slow\n"})
    chosen = re.findall(r"(\S+) PASSED", run_pytest(root, "-v", "-m", "smoke"))
    assert chosen == ["tests/a/test_a.py::test_main", "tests/test_b.py::test_slow"]


OUTCOMES = """import pytest
@pytest.fixture
def broken():
    yield
    assert False
def test_red(): assert False
def test_teardown(broken): pass
def test_unlisted(): pytest.skip("no GPU")
@pytest.mark.parametrize("lack", ["GPU", "clang"])
def test_listed(lack): pytest.skip(f"no {lack}")
"""


def test_a_release_waits_for_every_test_but_the_listed_skips(root):
    files = {"tests/test_a.py": OUTCOMES, "tests/test_b.py": "import pytest\npytest.importorskip('absent')"}
    files["tests/ci/skips.toml"] = '[[skip]]\ntests = ["tests/test_a.py::test_listed"]\nreason = "no GPU"'
    write(root, files)
    commit(root)
    head = run(root, "git", "rev-parse", "--short=8", "HEAD").strip()
    gate = sys.executable, "-m", "tests.ci.gate"
    (root / "build").mkdir()
    old_pass = "tests/test_old.py::test_old\tpassed\tabc\t2001-01-01 00:00+00:00\t\n"
    (root / "build" / "outcomes.tsv").write_text(old_pass)
    assert "7 of 7 tests are overdue" in run(root, *gate)
    run_pytest(root, "--record", "--overdue")
    assert run(root, *gate).splitlines()[-7:-1] == [
        f"tests/test_a.py::test_listed[clang]: skipped at {head} no clang",
        f"tests/test_a.py::test_red: failed at {head}",
        f"tests/test_a.py::test_teardown: failed at {head}",
        f"tests/test_a.py::test_unlisted: skipped at {head} no GPU",
        "tests/test_b.py: has not run since the last release",
        "5 of 7 tests are overdue",
    ]
    assert "test_old" not in run_pytest(root, "--overdue", "-v")
