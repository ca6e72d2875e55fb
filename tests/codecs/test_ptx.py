"""The CUDA kernels run without a GPU: the PTX that nvcc has made of them, on the interpreter in tests/ptx.

They give the CPU's bits, touch nothing outside their arrays, and order what threads do to one place. None
costs more than its budget. `make test-ptx` compares all cases instead of some.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from ptx import build

from benchmarks.gpu_counts import kernels

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.native]

WHOLE = "DANCE_PTX_WHOLE" in os.environ
T4_BEYOND_CI = pytest.param(build.T4, marks=pytest.mark.exhaustive)


def compare_backends(
    program: Path, ptx: Path, rounds: float, most_groups: int
) -> subprocess.CompletedProcess[str]:
    settings = {"DANCE_CPU": "baseline", "DANCE_PTX": str(ptx), "DANCE_PTX_GROUPS": str(most_groups)}
    return subprocess.run(
        [program, str(rounds)],
        env={**os.environ, **settings},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    ("architecture", "most_groups"),
    [
        (build.HOPPER, 2),
        (build.HOPPER, 1 << 20),
        (build.T4, 2),
        pytest.param(build.T4, 1 << 20, marks=pytest.mark.exhaustive),
    ],
)
def test_kernels_equal_the_cpu(architecture: str, most_groups: int) -> None:
    """With few groups every warp does one piece of work after another in the same shared memory."""
    program, ptx = build.comparison(architecture)
    ran = compare_backends(program, ptx, 3 if WHOLE else 0.25, most_groups)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    counted = re.fullmatch(r"(\d+) comparisons, no difference\n", ran.stdout)
    assert counted, ran.stdout
    assert int(counted[1]) > 5000
    assert ("cvt.rn.satfinite.e4m3x2" in ptx.read_text()) == (architecture == build.HOPPER)


@pytest.mark.parametrize(
    ("sound", "spoilt", "fault"),
    [
        (r"bar\.warp\.sync.*", "", "another lane without __syncwarp|nobody wrote"),
        (r"bar\.sync.*", "", "another warp without __syncthreads|nobody wrote"),
        (r"ld\.global\.cg", "ld.global", "read after write by another group"),
    ],
    ids=["syncwarp", "syncthreads", "ldcg"],
)
def test_missing_order_between_threads_is_found(sound: str, spoilt: str, fault: str, tmp_path: Path) -> None:
    program, ptx = build.comparison()
    text, count = re.subn(sound, spoilt, ptx.read_text())
    assert count
    (tmp_path / "spoilt.ptx").write_text(text)
    ran = compare_backends(program, tmp_path / "spoilt.ptx", 0.25, 2)
    assert ran.returncode != 0
    assert re.search(fault, ran.stderr), ran.stdout + ran.stderr


def run_on_gpu(
    module: str, *arguments: str, architecture: str = build.HOPPER
) -> subprocess.CompletedProcess[str]:
    """Runs a program of tests/ptx, which loads dance with the interpreter in it."""
    build.core(architecture)  # or skips
    tests = build.ROOT / "tests"
    environment = {
        **os.environ,
        "PYTHONPATH": f"{tests}:{tests / 'support'}",
        "DANCE_PTX_ARCHITECTURE": architecture,
    }
    command = [sys.executable, "-m", f"ptx.{module}", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("architecture", [build.HOPPER, T4_BEYOND_CI])
@pytest.mark.parametrize("part", range(8 if WHOLE else 1))
def test_the_public_api_gives_the_bits_of_the_cpu(part: int, architecture: str) -> None:
    """What test_cuda.py compares on a GPU."""
    ran = run_on_gpu("compare_api", str(part), "8" if WHOLE else "40", architecture=architecture)
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.parametrize("architecture", [build.HOPPER, build.T4])
def test_ties_and_overflows_give_the_bits_of_the_reference(architecture: str) -> None:
    ran = run_on_gpu("edges", architecture=architecture)
    assert ran.returncode == 0, ran.stderr


@pytest.mark.parametrize("architecture", [build.HOPPER, T4_BEYOND_CI])
def test_the_passes_of_lowrank_give_the_bits_of_the_cpu(architecture: str) -> None:
    ran = run_on_gpu("lowrank", architecture=architecture)
    assert ran.returncode == 0, ran.stderr


@pytest.mark.parametrize("architecture", [build.HOPPER, T4_BEYOND_CI])
def test_the_passes_of_images_give_the_bits_of_the_cpu(architecture: str) -> None:
    ran = run_on_gpu("images", architecture=architecture)
    assert ran.returncode == 0, ran.stderr


def test_recommended_codecs_are_cheap_and_their_sums_take_one_launch() -> None:
    build.require_machine_code()
    counts = {(count.subject, count.quantity): count.value for count in kernels.measure()}
    budgets = [
        ("eden:bits=1, float32", "encode with feedback", 90),
        ("eden:bits=1, float32", "decode", 50),
        ("fp8, bfloat16", "encode", 30),
        ("fp8, bfloat16", "decode", 30),
        ("int8:block=32, bfloat16", "encode", 30),
        ("int8:block=32, bfloat16", "decode", 30),
    ]
    for subject, operation, budget in budgets:
        assert 0 < counts[subject, f"{operation}: instructions per element"] <= budget, (subject, operation)
        assert counts[subject, "sum of a reduce-scatter: launches"] == 1
        assert counts[subject, "sum of a two-shot all-reduce: launches"] == 1
        assert counts[subject, "most registers of a kernel"] <= 128


def test_no_operation_costs_more_than_its_budget() -> None:
    """Counts are of PTX, of which ptxas makes about as many machine instructions."""
    ran = run_on_gpu("costs")
    assert ran.returncode == 0, ran.stderr
    costs, budget = json.loads(ran.stdout), json.loads((build.SOURCES / "costs.json").read_text())
    assert costs.keys() == budget.keys()
    units = ("instructions", "sectors", "conflicts")
    above = [
        f"{name}: {cost} {unit} an element, {cost - most:.3f} above the budget of {most}"
        for name in budget
        for unit, cost, most in zip(units, costs[name], budget[name], strict=True)
        if cost > most * 1.01 + 0.001
    ]
    assert not above, (
        "\n".join(above) + "\nif that is worth it, tests/ptx/costs.py says how to change the budget"
    )
