"""The fuzz targets build, and their corpus holds no finding; `make fuzz` searches for new ones."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TARGETS = ("frame", "decode", "round_trip", "targets", "patch", "image", "rice")


def program(name: str) -> str:
    """An installed program: beside this Python, or on PATH."""
    beside = Path(sys.executable).with_name(name)
    found = str(beside) if beside.exists() else shutil.which(name)
    if found is None:
        pytest.skip(f"no {name}")
    return found


def run(*command: str, timeout: int = 900) -> str:
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=timeout, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr)[-4000:]
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def built() -> Path:
    """The folder of the targets, built with sanitizers. fuzz/replay.cpp takes the place of libFuzzer."""
    cmake = program("cmake")
    run(cmake, "-S", "tests", "--preset", "replay", f"-DCMAKE_MAKE_PROGRAM={program('ninja')}")
    run(cmake, "--build", "build/replay", "--target", "fuzz")
    return ROOT / "build" / "replay"


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.native
@pytest.mark.exhaustive
@pytest.mark.parametrize("target", TARGETS)
def test_the_corpus_has_no_finding(built: Path, target: str) -> None:
    corpus = ROOT / "tests" / "fuzz" / "corpus" / target
    printed = run(str(built / f"fuzz_{target}"), str(corpus))
    assert f"{len(list(corpus.iterdir()))} inputs, no finding" in printed.splitlines()


def test_every_fuzz_target_has_a_small_corpus_without_duplicates() -> None:
    """Nothing else notices a target that is not replayed, or a corpus that was emptied."""
    fuzz = ROOT / "tests" / "fuzz"
    entry = re.compile(r"LLVMFuzzerTestOneInput\([^)]*\)\s*\{")
    targets = {path.stem for path in fuzz.glob("*.cpp") if entry.search(path.read_text())}
    corpora = {path.name: [file.read_bytes() for file in path.iterdir()] for path in fuzz.glob("corpus/*")}
    assert targets == corpora.keys() == {*TARGETS}
    for target, inputs in corpora.items():
        assert 0 < len({*inputs}) == len(inputs), target
    assert sum(len(each) for inputs in corpora.values() for each in inputs) <= 2 << 20
