"""Puts the long files of tests first. A worker takes a whole file, so a late one would leave cores idle."""

from __future__ import annotations

from collections import Counter

import pytest

LONGEST_FILES = (
    "tests/house/test_readme.py",
    "tests/house/test_released.py",
    "tests/house/test_released_fit.py",
    "tests/house/test_released_manual.py",
    "tests/house/test_released_training.py",
    "tests/patches/test_patches_cuda.py",
)


def sort(items: list[pytest.Item]) -> None:
    """After the longest files come those with the most tests that start processes."""
    counts = Counter(item.path for item in items if item.get_closest_marker("processes"))
    items.sort(key=lambda item: (not item.nodeid.startswith(LONGEST_FILES), -counts[item.path], item.path))
