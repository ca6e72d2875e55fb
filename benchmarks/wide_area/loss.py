"""Seconds of an all-reduce in which each of two ranks sends 4 MB.

dance sends int8, and plain gloo a quarter as many elements in float32. The columns are the testbed's
profiles. The first call is left out. The last rows show what BBR's pacing costs short messages.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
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
_NOBODY = 65534


def _time_calls(*, plain: bool = False, nbytes: int = _NBYTES) -> float:
    dist.init_process_group("gloo")
    values = torch.randn(nbytes // 4 if plain else nbytes)
    reduce = partial(dist.all_reduce if plain else dd.all_reduce, values)
    calls = 3 if nbytes == _NBYTES else 40
    reduce()
    start_s = time.monotonic()
    for _ in range(calls):
        reduce()
    return (time.monotonic() - start_s) / calls


def _direct(rank: int, bed: Testbed, *, bbr: bool = True, connections: int = 1, **options: Any) -> float:
    os.environ.update(DANCE_BBR=str(int(bbr)), GLOO_SOCKET_IFNAME=",".join([bed.device] * connections))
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
        seconds = launch.run_nodes(function, 2, PROFILES[link])
        rows.append({"method": method, "link": link, "seconds": statistics.mean(seconds)})
    return rows


def measure(run: int) -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as folder:
        methods = [
            ("dance", _direct, LINKS),
            ("dance, not as root", _unprivileged, ["continental"]),
            ("dance, through `dance join`", partial(_joined, folder), ["continental"]),
            ("dance without BBR", partial(_direct, bbr=False), LINKS),
            ("dance without BBR, 15 connections", partial(_direct, bbr=False, connections=15), LINKS),
            ("plain gloo", partial(_direct, plain=True), LINKS),
            ("100 kB, dance", partial(_direct, nbytes=100_000), LINKS[:2]),
            ("100 kB, dance without BBR", partial(_direct, nbytes=100_000, bbr=False), LINKS[:2]),
        ]
        results = launch.side_by_side([partial(_rows, *method) for method in methods])
    return [row for rows in results for row in rows]


def table(rows: list[dict[str, Any]]) -> str:
    return markdown.pivot(rows, "method", "link", "seconds")


if __name__ == "__main__":  # a rank under `dance join`
    print(_time_calls())
    dist.barrier()
