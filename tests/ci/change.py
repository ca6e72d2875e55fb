"""Finds what has changed since the commit that .ci/base names, and how much that concerns each test."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from ci.imports import find_distances, read_importers

_CODEC_SOURCES = ("csrc/base/", "csrc/codec_api", "csrc/codecs/", "csrc/cpu/", "csrc/header/")

# Tests that run whatever the budget if such a file has changed, by the start of their node ID.
REQUIRED = {
    "tests/codecs/test_bits.py": (*_CODEC_SOURCES, "cmake/", "tests/reference/"),
    "tests/codecs/test_ptx.py::test_kernels_equal_the_cpu[sm_90-2]": (*_CODEC_SOURCES, "cuda/"),
    "tests/codecs/test_ptx.py::test_the_passes_of_lowrank": ("csrc/lowrank/", "cuda/lowrank"),
    "tests/codecs/test_ptx.py::test_the_passes_of_images": ("csrc/images/", "cuda/images"),
}

# The tests of sources that no test imports, by the starts of their paths in tests/. The first match counts.
TESTS_OF = {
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
    CHANGED_SOURCE = 3
    OTHER = 4


class Relevance(NamedTuple):
    """The place of a test in the queue. ``distance`` is that of `ci.imports`, for a changed source."""

    priority: Priority
    distance: int = 0


@dataclass(frozen=True)
class Change:
    """The ``paths`` that differ from the commit ``base``, and the test functions that it lacks.

    ``importers`` has the files that import each file.
    """

    base: str
    paths: frozenset[str]
    new_tests: frozenset[str] = frozenset()
    importers: Mapping[str, Collection[str]] = field(default_factory=dict)

    def find_relevance(self, node_id: str) -> Relevance:
        function = node_id.partition("[")[0]
        path = function.partition("::")[0]
        if node_id.startswith(self._required_tests):
            return Relevance(Priority.REQUIRED)
        if function in self.new_tests:
            return Relevance(Priority.NEW_TEST)
        if path in self.paths:
            return Relevance(Priority.CHANGED_FILE)
        distances = [distance for start, distance in self._test_distances.items() if path.startswith(start)]
        if distances:
            return Relevance(Priority.CHANGED_SOURCE, min(distances))
        return Relevance(Priority.OTHER)

    @cached_property
    def _required_tests(self) -> tuple[str, ...]:
        tests = []
        for test, sources in REQUIRED.items():
            if any(path.startswith(sources) for path in self.paths):
                tests.append(test)
        return tuple(tests)

    @cached_property
    def _test_distances(self) -> dict[str, int]:
        """The distances of the tests that the change reaches, by the starts of their paths."""
        found = [(f"tests/{start}", 0) for path in self.paths for start in _find_listed_tests(path)]
        for path, distance in find_distances(self.paths, self.importers).items():
            if path.startswith("tests/"):
                found.append((path, distance))
            elif package := re.match(r"dance/(\w+)", path):
                # A package's folder of tests also reaches it without imports, for example through a command.
                is_in_subpackage = path.count("/") > 2
                found.append((f"tests/{package[1]}/", distance + is_in_subpackage))
        return dict(sorted(found, reverse=True))  # the least distance comes last, and stays


def _find_listed_tests(path: str) -> tuple[str, ...]:
    for source, tests in TESTS_OF.items():
        if path.startswith(source):
            return tests
    return ()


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
    return Change(base, frozenset(paths), frozenset(new_tests), read_importers(root))


def has_same_sources(root: Path, node_id: str, commit: str) -> bool:
    """Returns whether a required test and its sources are as in ``commit``; False for an unknown commit."""
    paths = [node_id.partition("::")[0]]
    for test, sources in REQUIRED.items():
        if node_id.startswith(test):
            paths += [f"{source}*" for source in sources]
    command = ["git", "diff", "--quiet", commit, "--", *paths]
    return subprocess.run(command, cwd=root, stderr=subprocess.DEVNULL, check=False).returncode == 0
