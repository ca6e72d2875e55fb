"""Runs with invitations, between network namespaces with NAT; needs root and nftables.

    python -m benchmarks.sites.behind_nat rate | delay | faults | restarts | rounds | many [COUNT]

rate, delay: one message at 100 Mbit/s, without and with a round trip of 100 ms, beside plain gloo on an open
network. faults: a killed site, a cut cable, reset connections and an idle firewall. restarts: of the hub.
rounds: of local SGD at 10 Mbit/s, beside an open network. many: local SGD over 32 sites.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from benchmarks.testbed.namespaces import NatTestbed, Testbed, why_unavailable

PROGRAM = str(Path(__file__).with_name("rank.py"))
_ENDLESS = [PROGRAM, "train", "10000", "1000000", "0.1"]
_HANGS_S = 900.0


class Run:
    """The machines of ``testbed`` with a program: under `dance join` behind NAT, else plain."""

    def __init__(self, testbed: Testbed, folder: Path, arguments: Sequence[str], ranks: int) -> None:
        self.testbed, self.folder, self._arguments = testbed, folder, arguments
        self.names = ["hub", *(f"site-{node}" for node in range(1, testbed.num_nodes))]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        if isinstance(testbed, NatTestbed):
            invite = ["invite", f"{testbed.address(0)}:{testbed.port}", *self.names[1:], "--out", str(folder)]
            invite += ["--ranks", f"site-1={ranks}"]
            subprocess.run([sys.executable, "-m", "dance", *invite], check=True, stdout=subprocess.DEVNULL)

    def start(self, node: int) -> None:
        bed, variables = self.testbed, {"OMP_NUM_THREADS": "1"}
        command = [sys.executable, *self._arguments]
        if isinstance(bed, NatTestbed):
            command[1:1] = ["-m", "dance", "join", str(self.folder / f"{self.names[node]}.invitation")]
        else:
            variables |= {"RANK": str(node), "WORLD_SIZE": str(bed.num_nodes)}
            variables |= {"GLOO_SOCKET_IFNAME": bed.device}
            variables |= {"MASTER_ADDR": bed.address(0), "MASTER_PORT": str(bed.port)}
        with open(self.folder / f"{node}.log", "ab") as log:
            options: dict[str, Any] = {"env": os.environ | variables, "stdout": log, "stderr": log}
            # The scheduler shares the cores between sessions, and each rank has one.
            self.processes[node] = subprocess.Popen(
                bed.command(node, command), cwd=self.folder, start_new_session=True, **options
            )

    def kill(self, node: int) -> None:
        """Kills all processes of a machine."""
        process = self.processes.pop(node)
        files = Path(f"/proc/{process.pid}/task").glob("*/children") if process.poll() is None else ()
        children = [int(number) for file in files for number in file.read_text().split()]
        process.kill()
        for child in children:
            with suppress(ProcessLookupError):
                os.kill(child, signal.SIGKILL)
        process.wait()

    def log(self, node: int) -> str:
        return (self.folder / f"{node}.log").read_text()

    def told(self, node: int, since_s: float = 0.0) -> list[dict[str, Any]]:
        lines = [json.loads(line) for line in self.log(node).split("\n")[:-1] if line.startswith("{")]
        return [line for line in lines if line["at_s"] > since_s]

    def wait(self, happened: Callable[[], object]) -> None:
        until_s = time.monotonic() + _HANGS_S
        while not happened():
            if time.monotonic() > until_s or any(each.poll() for each in self.processes.values()):
                logs = (f"{self.names[node]}:\n{self.log(node)[-1500:]}" for node in self.processes)
                raise RuntimeError("\n".join(logs))
            time.sleep(0.1)

    def finish(self) -> None:
        self.wait(lambda: all(each.poll() == 0 for each in self.processes.values()))

    def until_round(self, nodes: Sequence[int], since_s: float, rounds: int = 1) -> float:
        """Returns the seconds from ``since_s`` until exactly ``nodes`` have ended ``rounds`` together."""

        def ends(node: int) -> list[float]:
            return [line["at_s"] for line in self.told(node, since_s) if line["nodes"] == len(nodes)]

        self.wait(lambda: all(len(ends(node)) >= rounds for node in nodes))
        return max(ends(node)[rounds - 1] for node in nodes) - since_s

    def agree(self) -> bool:
        """Returns whether the newest round that all have ended gave them equal weights."""
        sums = [{line["round"]: line["sum"] for line in self.told(node)} for node in self.processes]
        newest = max(set.intersection(*map(set, sums)))
        return len({each[newest] for each in sums}) == 1


@contextmanager
def running(testbed: Testbed, arguments: Sequence[str], ranks: int = 1) -> Iterator[Run]:
    """Yields a run of a script and its ``arguments``, in which the first site has ``ranks``."""
    with testbed, tempfile.TemporaryDirectory() as folder:
        run = Run(testbed, Path(folder), arguments, ranks)
        try:
            for node in range(testbed.num_nodes):
                run.start(node)
            yield run
        finally:
            for node in [*run.processes]:
                run.kill(node)


def rate(megabytes: int = 40, delay_s: float = 0.0) -> dict[str, float]:
    """Returns MB/s from a site to the hub and to another site, and their ratios to plain gloo's."""
    rates = []
    for kind in (Testbed, NatTestbed):
        with running(kind(3, rate_mbps=100.0, delay_s=delay_s), [PROGRAM, "send", str(megabytes)]) as run:
            run.finish()
            rates.append([line["megabytes_per_s"] for line in run.told(1)])
    (plain_hub, plain_site), (hub, site) = rates
    ratios = {"to the hub, of plain": hub / plain_hub, "to a site, of plain": site / plain_site}
    return {"to the hub, MB/s": hub, "to a site, MB/s": site, **ratios}


def delay(megabytes: int = 100) -> dict[str, float]:
    return rate(megabytes, delay_s=0.05)


def faults(idle_s: int = 20) -> dict[str, float]:
    """Returns the seconds from each fault until the next round."""
    found, everyone = {}, (0, 1, 2)
    with running(bed := NatTestbed(3, rate_mbps=100.0), _ENDLESS) as run:

        def after(name: str, fault: Callable[[], object], nodes: Sequence[int]) -> None:
            fault()
            found[name] = run.until_round(nodes, time.time())
            run.until_round(nodes, time.time(), rounds=20)  # so that the nodes' patience has settled
            assert len(nodes) < 3 or run.agree()

        run.until_round(everyone, 0.0, rounds=20)
        after("site killed, s", lambda: run.kill(2), (0, 1))
        after("site restarted, s", lambda: run.start(2), everyone)
        after("cable cut, s", lambda: bed.plug(2, False), (0, 1))
        after("cable back, s", lambda: bed.plug(2, True), everyone)
        reset = "table ip fault { chain c { type filter hook forward priority -1; meta l4proto tcp %s; }; }"
        script = f"echo '{reset % 'reject with tcp reset'}' | nft -f -; sleep 1; nft delete table ip fault"
        after("connections reset, s", lambda: _at_router(bed, 2, script), everyone)
        forget = "echo 0 > nf_conntrack_tcp_loose; echo 6 > nf_conntrack_tcp_timeout_established"
        _at_router(bed, 1, f"cd /proc/sys/net/netfilter; {forget}")
        run.until_round(everyone, time.time(), rounds=2)
        before = run.log(0).count("site-1 is connected")
        for process in run.processes.values():
            process.send_signal(signal.SIGSTOP)  # the tunnels only: nothing but keepalive is sent
        time.sleep(idle_s)
        for process in run.processes.values():
            process.send_signal(signal.SIGCONT)
        after("firewall idle, s", lambda: None, everyone)
        found["reconnections after it"] = run.log(0).count("site-1 is connected") - before
    return found


def _at_router(bed: NatTestbed, node: int, script: str) -> None:
    subprocess.run(bed.at_router(node, ["sh", "-ec", script]), check=True)


def restarts(count: int = 20) -> dict[str, float]:
    """Returns the seconds from killing and restarting the hub until all have ended a round."""
    seconds = []
    with running(NatTestbed(3, rate_mbps=100.0), _ENDLESS) as run:
        run.until_round((0, 1, 2), 0.0, rounds=3)
        for _ in range(count):
            last = run.told(1)[-1]["round"]
            run.kill(0)
            since_s = time.time()
            run.start(0)
            seconds.append(run.until_round((0, 1, 2), since_s))
            assert run.told(0, since_s)[0]["round"] > last, "the model was lost"
            assert run.agree()
    return {"restarts": len(seconds), "median, s": statistics.median(seconds), "longest, s": max(seconds)}


def rounds(numel: int = 1_000_000) -> dict[str, float]:
    """Returns the seconds of a round with equal links, and with a hub whose link is ten times as fast."""
    found = {}
    for name, hub_mbps in (("equal links", 10.0), ("fast hub", 100.0)):
        seconds = []
        for kind in (Testbed, NatTestbed):
            with running(bed := kind(3, rate_mbps=10.0), [PROGRAM, "train", str(numel), "6", "0"]) as run:
                bed.set_rate_of(0, hub_mbps)
                run.finish()
                ends = [line["at_s"] for line in run.told(1)]
                seconds.append((ends[-1] - ends[0]) / (len(ends) - 1))
        found |= {f"{name}, s": seconds[1], f"{name}, of an open network": seconds[1] / seconds[0]}
    return found


def many(sites: int = 32) -> dict[str, float]:
    """Returns the number of nodes that end five rounds with equal weights, and the seconds of one."""
    with running(NatTestbed(sites + 1, rate_mbps=100.0), [PROGRAM, "train", "10000", "5", "0"]) as run:
        run.finish()
        assert run.agree()
        first, *_, last = run.told(0)
        return {"nodes": last["nodes"], "round, s": (last["at_s"] - first["at_s"]) / 4}


def unavailable() -> str | None:
    """Returns why this cannot run here, or None."""
    if reason := why_unavailable() or (None if shutil.which("nft") else "nft is missing; install nftables"):
        return reason
    try:
        with NatTestbed(2, rate_mbps=10.0):
            return None
    except RuntimeError as error:  # a kernel without NAT, or a read-only /proc/sys
        return str(error)


if __name__ == "__main__":
    parts = {each.__name__: each for each in (rate, delay, faults, restarts, rounds, many)}
    if reason := unavailable() if sys.argv[1:] and sys.argv[1] in parts else __doc__:
        sys.exit(reason)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for label, value in parts[sys.argv[1]](*map(int, sys.argv[2:])).items():
        print(f"{label:<36}{value:.3g}")
