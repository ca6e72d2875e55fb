"""Seconds of an all-reduce in which each of two ranks sends 4 MB.

dance sends int8, and plain gloo a quarter as many elements in float32. The columns are the testbed's
profiles. The calls that begin in the first ten seconds are left out. Of plain gloo, the second call
is timed.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import dance.distributed as dd
from benchmarks import markdown
from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.profiles import PROFILES
from benchmarks.wide_area import launch

LINKS = ("distant", "continental", "intercontinental", "bursty", "home")
_NBYTES = 4_000_000
_SKIPPED_S = 10.0
_NOBODY = 65534


def _time_calls(*, plain: bool = False, nbytes: int = _NBYTES) -> float:
    dist.init_process_group("gloo")
    values = torch.randn(nbytes // 4 if plain else nbytes)
    reduce = partial(dist.all_reduce if plain else dd.all_reduce, values)
    calls = 1 if plain else 5 if nbytes == _NBYTES else 40
    end_s = time.monotonic() + _SKIPPED_S
    is_early = torch.ones(1)
    while is_early:
        reduce()
        is_early.fill_(not plain and time.monotonic() < end_s)
        dist.broadcast(is_early, 0)
    start_s = time.monotonic()
    for _ in range(calls):
        reduce()
    return (time.monotonic() - start_s) / calls


def _direct(rank: int, bed: Testbed, **options: Any) -> float:
    return _time_calls(**options)


def _unprivileged(rank: int, bed: Testbed) -> float:
    os.setuid(_NOBODY)
    return _time_calls()


def _joined(folder: str, rank: int, bed: Testbed) -> float:
    command = [sys.executable, "-m", "dance"]
    invited = Path(folder, "invited")
    if rank == 0:
        invite = ["invite", f"{bed.address(0)}:{bed.port}", "site", "--out", folder]
        subprocess.run([*command, *invite], check=True, stdout=subprocess.DEVNULL)
        invited.touch()
    while not invited.exists():
        time.sleep(0.2)
    invitation = Path(folder, "site.invitation" if rank else "hub.invitation")
    join = ["join", str(invitation), "-m", __name__]
    output = subprocess.check_output(
        [*command, *join], env={"PATH": os.environ["PATH"], "OMP_NUM_THREADS": "1"}
    )
    return float(output.split()[-1])


def _rows(
    method: str, function: Callable[[int, Testbed], float], links: Sequence[str]
) -> list[dict[str, Any]]:
    rows = []
    for link in links:
        seconds = launch.run_nodes(function, 2, replace(PROFILES[link], allows_bbr="refused" not in method))
        rows.append({"method": method, "link": link, "seconds": statistics.mean(seconds)})
    return rows


def measure(run: int) -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as other_folder:
        methods = [
            ("dance", _direct, LINKS),
            ("dance, not as root", _unprivileged, ["continental"]),
            ("dance, through `dance join`", partial(_joined, folder), ["continental"]),
            ("dance, BBR refused", _direct, LINKS),
            ("dance, BBR refused, through `dance join`", partial(_joined, other_folder), ["continental"]),
            ("plain gloo", partial(_direct, plain=True), LINKS),
            ("100 kB, dance", partial(_direct, nbytes=100_000), LINKS[:2]),
            ("100 kB, dance, BBR refused", partial(_direct, nbytes=100_000), LINKS[:2]),
        ]
        results = launch.side_by_side([partial(_rows, *method) for method in methods])
    return [row for rows in results for row in rows]


def table(rows: list[dict[str, Any]]) -> str:
    return markdown.pivot(rows, "method", "link", "seconds")


if __name__ == "__main__":  # a rank under `dance join`
    print(_time_calls())
    dist.barrier()
