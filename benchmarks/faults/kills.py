"""Kills nodes and the hub of plain `dance train` at random moments, and compares with an undisturbed run.

    python -m benchmarks.faults.kills --kills 40

Moments are drawn on the clock of the nodes' CPU time, so that they cover start, plan, rounds, checkpoints and
evaluations however busy the machine is. A run has survived if it ends by itself with every node's generator.
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.faults.trial import Trial
from benchmarks.findings import findings
from benchmarks.markdown import table

_RESTARTS = 3  # of each node, by `dance train`
_PER_RUN = 8  # mean gaps between kills in the time of an undisturbed run
_GAPS = ("lost_nodes", "missing_experts", "outdated_experts")


@dataclass(frozen=True, kw_only=True)
class Config(Trial):
    """How many kills there are, and of which run."""

    kills: int = 40
    flags: str = ""
    """Flags of `dance train`."""


def _nodes(launcher: int) -> dict[int, tuple[int, float]]:
    """Returns the node and the CPU seconds of each living child of `dance train`, by its process id."""
    found = {}
    for file in Path(f"/proc/{launcher}/task").glob("*/children"):
        with suppress(OSError, StopIteration):
            for child in map(int, file.read_text().split()):
                variables = Path(f"/proc/{child}/environ").read_bytes().split(b"\0")
                node = int(next(each for each in variables if each.startswith(b"RANK="))[5:])
                times = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()[11:13]
                found[child] = node, sum(map(int, times)) / os.sysconf("SC_CLK_TCK")
    return found


def _run(folder: Path, flags: str, kills: int, gap_s: float, chance: random.Random) -> dict[str, Any]:
    """Trains, and kills up to ``kills`` nodes, ``gap_s`` of CPU time apart on average."""
    command = [sys.executable, "-m", "dance", "train", *flags.split(), "--out", str(folder)]
    killed: list[int] = []
    spent: dict[int, float] = {}
    log = folder.with_suffix(".log")
    with log.open("w") as out, subprocess.Popen(command, stdout=out, stderr=out) as process:
        next_s = chance.uniform(0.0, 2.0 * gap_s)
        while process.poll() is None:
            time.sleep(0.05)
            nodes = _nodes(process.pid)
            spent |= {child: seconds for child, (_, seconds) in nodes.items()}
            left = [child for child, (node, _) in nodes.items() if killed.count(node) < _RESTARTS]
            if left and len(killed) < kills and sum(spent.values()) >= next_s:
                with suppress(ProcessLookupError):
                    os.kill(child := chance.choice(left), signal.SIGKILL)
                    killed.append(nodes[child][0])
                    last = "".join(log.read_text().splitlines()[-1:])
                    print(f"node {killed[-1]} is killed after: {last[:80]}", file=sys.stderr)
                next_s += chance.uniform(0.0, 2.0 * gap_s)
    summary = json.loads((folder / "summary.json").read_text()) if process.returncode == 0 else {}
    survived = bool(summary) and not any(map(summary.get, _GAPS))
    if not survived:
        print(log.read_text(), file=sys.stderr)
    lines = len(log.read_text().splitlines())
    return {"killed": killed, "survived": survived, "cpu_s": sum(spent.values()), "lines": lines}


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog="python -m benchmarks.faults.kills", description=__doc__)
    chance, counts = random.Random(config.seed), Counter[str]()
    with findings("benchmarks.faults.kills", config.out) as found, TemporaryDirectory() as place:
        calm = Path(place) / "calm"
        gap_s = _run(calm, config.flags, 0, 0.0, chance)["cpu_s"] / _PER_RUN
        while (left := config.kills - counts["kills"]) > 0:
            folder = Path(place) / f"{counts['runs']}"
            entry = _run(folder, config.flags, left, gap_s, chance)
            ours, theirs = (each / "generator.safetensors" for each in (folder, calm))
            entry["equal"] = entry["survived"] and _weights(ours) == _weights(theirs)
            counts.update(runs=1, kills=len(entry["killed"]), hub=entry["killed"].count(0))
            counts.update(survived=entry["survived"], equal=entry["equal"])
            found.records.append(entry)
            print(entry, file=sys.stderr)
    columns = ["kills", "of the hub", "runs", "ended with all nodes", "with the undisturbed generator"]
    row = [str(counts[name]) for name in ("kills", "hub", "runs", "survived", "equal")]
    config.publish(found, "Killed nodes of dance train", table(columns, [row], left=0))
    return int(counts["survived"] < counts["runs"])


def _weights(file: Path) -> dict[str, bytes]:
    from safetensors.numpy import load_file

    return {name: each.tobytes() for name, each in load_file(file).items()}


if __name__ == "__main__":
    raise SystemExit(main())
