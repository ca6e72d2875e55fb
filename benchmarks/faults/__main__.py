"""Injects faults into training runs and prints what survived, after how many seconds, and what was lost.

    python -m benchmarks.faults --quick      # 20 seconds
    python -m benchmarks.faults --tries 10

Each node is a process in a network namespace of its own, behind a cable that can be pulled; without root
there are no cables, and those faults are left out.
"""

from __future__ import annotations

import contextlib
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.faults.injections import FAULTS, Fault, try_once
from benchmarks.faults.modes import GANS, MODES
from benchmarks.faults.nodes import Run
from benchmarks.faults.trial import Trial
from benchmarks.findings import Findings, findings
from benchmarks.markdown import table
from benchmarks.testbed.namespaces import Testbed, why_unavailable
from benchmarks.testbed.ranks import Loopback, end_on_sigterm

_QUICK = ("process killed", "link of 1 Mbit/s", "two killed at once")
_READY_S = 120.0


@dataclass(frozen=True, kw_only=True)
class Config(Trial):
    """What is injected into what, and how often."""

    modes: tuple[str, ...] = ("local SGD", "gossip")
    """Ways to train: those, or gan (AC-GAN), whose nodes take long to start."""
    faults: tuple[str, ...] = tuple(each.name for each in FAULTS)
    """Names of faults, as the table has them."""
    tries: int = 10
    """How often each fault is injected."""
    nodes: int = 4
    """Nodes of a run."""
    quick: bool = False
    """Try three faults once."""


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog="python -m benchmarks.faults", description=__doc__)
    names = {each.name: each for each in FAULTS}
    for given, known in ((config.modes, MODES), (config.faults, names)):
        if unknown := [each for each in given if each not in known]:
            raise SystemExit(f"faults: unknown {unknown[0]!r}; choose from {', '.join(known)}")
    if config.nodes < 3 or config.tries < 1:
        raise SystemExit("faults: expected at least 3 nodes and 1 try")
    end_on_sigterm()
    faults = [names[each] for each in (_QUICK if config.quick else config.faults)]
    missing = why_unavailable()
    if missing is not None:
        print(f"no cables to pull: {missing}", file=sys.stderr)
        faults = [each for each in faults if not each.needs_cables]
    with findings("benchmarks.faults", config.out) as found:
        for mode in config.modes:
            _try_all(mode, faults, config, missing is None, found)
    config.publish(found, "Faults", shown(found))
    return 0 if all(each["survived"] for each in found.records if each["fault"] != "store killed") else 1


def _try_all(mode: str, faults: Sequence[Fault], config: Config, cables: bool, found: Findings) -> None:
    left = [(fault, number) for fault in faults for number in range(1 if config.quick else config.tries)]
    while left:
        with _running(mode, config.nodes, cables) as (run, bed):
            usable = True
            while left and usable:
                fault, number = left.pop(0)
                # Without node 0, the G-Node, the others wait for it; faults of two nodes take the next, too.
                node = 1 + number % (config.nodes - 2) if mode in GANS else number % config.nodes
                entry = try_once(fault, run, bed, node)
                found.records.append({"mode": mode, "fault": fault.name, **entry})
                print(f"{mode}, {fault.name}: {entry}", file=sys.stderr)
                usable = bool(entry.get("back"))


@contextlib.contextmanager
def _running(mode: str, num_nodes: int, cables: bool) -> Iterator[tuple[Run, Testbed | None]]:
    """A run in which all nodes have ended a few rounds."""
    with contextlib.ExitStack() as stack:
        bed = stack.enter_context(Testbed(num_nodes + 1, rate_mbps=100.0)) if cables else None
        options = {"out": stack.enter_context(TemporaryDirectory())} if mode in GANS else {}
        run = Run(MODES[mode], num_nodes, bed or Loopback(num_nodes + 1), **options)
        stack.callback(run.close)
        start_s = time.monotonic()
        if not run.listen(lambda: all(len(each) > 3 for each in run.rounds.values()), _READY_S):
            raise RuntimeError(f"{mode}: no round after {time.monotonic() - start_s:.0f} s: {run.errors}")
        yield run, bed


def shown(found: Findings) -> str:
    """Returns the table of what was tried."""
    pairs = [(mode, fault) for mode in found.values("mode") for fault in found.values("fault")]
    rows = [[*pair, *_row(tried)] for pair in pairs if (tried := found.of(mode=pair[0], fault=pair[1]))]
    columns = [
        "mode",
        "fault",
        "tries",
        "survived",
        "goes on after (median)",
        "at most",
        "rounds lost",
        "all back after",
    ]
    return table(columns, rows, left=2)


def _row(tried: Sequence[dict[str, Any]]) -> list[str]:
    good = [each for each in tried if each["survived"]]
    seconds = sorted(each["seconds"] for each in good)
    back = [each["back_s"] for each in good if each.get("back")]
    return [
        str(len(tried)),
        str(len(good)),
        f"{statistics.median(seconds):.1f} s" if seconds else "never",
        f"{seconds[-1]:.1f} s" if seconds else "",
        str(max(each["lost"] for each in good)) if good else "all",
        f"{statistics.median(back):.1f} s" if back else "",
    ]


if __name__ == "__main__":
    raise SystemExit(main())
