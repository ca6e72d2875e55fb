"""Chooses the cases of parametrised tests by the commit, so that all of them have their turn."""

from __future__ import annotations

import os
import random
import subprocess
from collections import defaultdict
from collections.abc import Iterable
from functools import cache
from pathlib import Path


@cache
def get_seed() -> str:
    """Returns DANCE_TEST_SEED, or else the commit. Outside of a clone it is 0."""
    if seed := os.environ.get("DANCE_TEST_SEED"):
        return seed
    command = ["git", "rev-parse", "--short=8", "HEAD"]
    try:
        commit = subprocess.check_output(command, cwd=Path(__file__).parent, stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        return "0"
    return commit.decode().strip()


def draw_turns(node_ids: Iterable[str], seed: str) -> dict[str, int]:
    """Numbers the cases of each test function from 0, in an order that follows from ``seed``."""
    cases_by_function = defaultdict(list)
    for node_id in node_ids:
        cases_by_function[node_id.partition("[")[0]].append(node_id)
    turns = {}
    for function, cases in cases_by_function.items():
        random.Random(f"{seed} {function}").shuffle(cases)
        turns.update({case: turn for turn, case in enumerate(cases)})
    return turns
