"""Finds what has changed since the commit that .ci/base names, and how much that concerns each test."""

from __future__ import annotations

import re
import subprocess
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from pathlib import Path

# Tests that run whatever the budget, by the start of their node ID: always, or if such a file has changed.
ALWAYS_REQUIRED = ("tests/released/", "tests/house/test_released")
REQUIRED = {
    "tests/codecs/test_bits.py": ("csrc/", "cuda/", "cmake/", "tests/reference/"),
    "tests/codecs/test_ptx.py::test_kernels_equal_the_cpu[sm_90-2]": ("csrc/", "cuda/"),
    "tests/codecs/test_ptx.py::test_the_passes_of_lowrank": ("csrc/lowrank/", "cuda/lowrank"),
}

# The tests of a source, by the starts of their paths in tests/. The first entry that matches counts.
# Any other package of dance has the folder of its name.
TESTS_OF = {
    "dance/gan/attached/": ("gan/test_attach", "sites/test_own_gan", "training/test_one_history"),
    "dance/gan/": ("gan/", "training/test_recovery"),
    "dance/distributed/members/": ("membership/", "distributed/test_members", "training/test_recovery"),
    "dance/distributed/recovery/": ("membership/", "training/test_recovery", "training/test_one_history"),
    "dance/integrations/any_program/": ("any_program/",),
    "dance/batch_norm/": ("batch_norm/", "ddp/test_ddp_batch_norm", "gan/test_attach_local_training"),
    "dance/ddp/": ("ddp/", "lowrank/", "training/"),
    "dance/fsdp/": ("fsdp/", "lowrank/", "training/"),
    "dance/local_sgd/": ("local_sgd/", "training/"),
    "dance/lowrank/": ("lowrank/", "integrations/test_trainers_lowrank"),
    "dance/synchronous/": ("synchronous/", "membership/", "gan/test_attach_synchronous"),
    "csrc/lowrank/": ("lowrank/",),
    "csrc/patches/": ("patches/",),
    "csrc/": ("codecs/",),
    "cuda/": ("codecs/test_ptx", "patches/test_patches_cuda"),
    "examples/": ("house/test_examples",),
    "benchmarks/": ("house/test_testbed", "house/test_faults", "house/test_collective_tables"),
    "docs/": ("house/test_pages",),
    "README.md": ("house/test_readme",),
}


class Priority(IntEnum):
    """Why a test runs. The budget goes to the lower values first."""

    REQUIRED = 0
    NEW_TEST = 1
    CHANGED_FILE = 2
    CHANGED_PACKAGE = 3
    OTHER = 4


@dataclass(frozen=True)
class Change:
    """The ``paths`` that differ from the commit ``base``, and the test functions that it lacks."""

    base: str
    paths: frozenset[str]
    new_tests: frozenset[str] = frozenset()

    def find_priority(self, node_id: str) -> Priority:
        function = node_id.partition("[")[0]
        if node_id.startswith(self._required_tests):
            return Priority.REQUIRED
        if function in self.new_tests:
            return Priority.NEW_TEST
        if function.partition("::")[0] in self.paths:
            return Priority.CHANGED_FILE
        if node_id.startswith(self._tests_of_sources):
            return Priority.CHANGED_PACKAGE
        return Priority.OTHER

    @cached_property
    def _required_tests(self) -> tuple[str, ...]:
        tests = list(ALWAYS_REQUIRED)
        for test, sources in REQUIRED.items():
            if any(path.startswith(sources) for path in self.paths):
                tests.append(test)
        return tuple(tests)

    @cached_property
    def _tests_of_sources(self) -> tuple[str, ...]:
        return tuple({f"tests/{start}" for path in self.paths for start in _find_tests(path)})


def _find_tests(path: str) -> tuple[str, ...]:
    for source, tests in TESTS_OF.items():
        if path.startswith(source):
            return tests
    package = re.match(r"dance/(\w+)", path)
    return (f"{package[1]}/",) if package else ()


def read_change(root: Path) -> Change:
    """Compares the working tree at ``root`` with its base."""

    def run(*command: str | Path) -> str:
        return subprocess.check_output(command, cwd=root, text=True, errors="replace")

    base = run(root / ".ci" / "base").strip()
    paths = run("git", "diff", "--name-only", "--no-renames", base).splitlines()
    new_tests = set()
    path = ""
    for line in run("git", "diff", "--unified=0", "--no-prefix", base, "--", "tests/*.py").splitlines():
        if line.startswith("+++ "):
            path = line.removeprefix("+++ ")
        elif function := re.match(r"\+def (test_\w+)", line):
            new_tests.add(f"{path}::{function[1]}")
    return Change(base, frozenset(paths), frozenset(new_tests))
