"""Runs a method as one process per node. Each site's link follows its own trace; needs root."""

from __future__ import annotations

import gc
import multiprocessing
import os
import pickle
import signal
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from pathlib import Path
from statistics import fmean

import torch
import torch.distributed as dist
from torch import Tensor

import dance
from benchmarks.paper.nodes import Average, Method, Node
from benchmarks.paper.runs import ROUND_TRIP_S, Course, Run
from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.replay import Replay

_HUB_MBPS = 1000.0
_POLL_S = 0.05
_CONTEXT = multiprocessing.get_context("fork")


@dataclass(frozen=True)
class _Report:
    states: list[dict[str, Tensor]]
    steps: int
    d_steps: int
    cpu_s: float
    memory_nbytes: int


class _Rank:
    """A process. It reports that it is ready, awaits the start, and reports its snapshots at the end."""

    def __init__(self, rank: int, run: Run, method: Method, bed: Testbed, store: Path) -> None:
        self._rank = rank
        self._run = run
        self._method = method
        self._sites = range(method.has_hub, bed.num_nodes)
        self._images = dict(zip(self._sites, run.task.divide(), strict=True)).get(rank)
        torch.manual_seed(run.seed)
        self._nets = run.task.make_nets(method.learning_rate, augments=method.augments)
        self._average = Average(self._nets.g)
        self.pipe, self._child_pipe = _CONTEXT.Pipe()
        self.process = _CONTEXT.Process(target=self._train, args=(bed, store))

    def _train(self, bed: Testbed, store: Path) -> None:
        gc.freeze()  # a collection would copy every page of the parent
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends all ranks
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        dance.set_num_threads(1)
        bed.move_into(self._rank)
        os.environ["GLOO_SOCKET_IFNAME"] = bed.device
        dist.init_process_group("gloo", store.as_uri(), rank=self._rank, world_size=bed.num_nodes)
        torch.manual_seed(1000 * (self._run.seed + 1) + self._rank)
        node = Node(
            rank=self._rank,
            sites=self._sites,
            images=self._images,
            task=self._run.task,
            nets=self._nets,
            step_s=dict(zip(self._sites, self._run.step_times_s, strict=False)).get(self._rank, 0.0),
            average=self._average,
            start_clock=self._start_clock,
        )
        self._method.train(node)

    def _start_clock(self) -> None:
        self._child_pipe.send_bytes(b"")
        start_s = self._child_pipe.recv()
        threading.Thread(target=self._take_snapshots, args=(start_s,), daemon=True).start()

    def _take_snapshots(self, start_s: float) -> None:
        first_cpu_s = time.process_time()
        states = []
        for number, time_s in enumerate(self._run.snapshot_times_s, 1):
            time.sleep(max(0.0, start_s + time_s - time.monotonic()))
            while (
                max(self._average.steps, self._nets.d_steps)
                < self._run.steps * number / self._run.num_snapshots
            ):
                time.sleep(_POLL_S)
            states.append(self._average.copy_state())
        cpu_s = time.process_time() - first_cpu_s
        report = _Report(states, self._average.steps, self._nets.d_steps, cpu_s, _read_written_nbytes())
        self._child_pipe.send_bytes(pickle.dumps(report))


def run_on_links(run: Run, method: Method) -> Course:
    """A hub is a further rank 0, with a fast link and without images."""
    with ExitStack() as stack:
        bed = Testbed(len(run.traces) + method.has_hub, rate_mbps=_HUB_MBPS, delay_s=ROUND_TRIP_S / 2)
        stack.enter_context(bed)
        sites = range(method.has_hub, bed.num_nodes)
        for site, trace in zip(sites, run.traces, strict=True):
            bed.set_rate_of(site, trace.mean_mbps(0.0, run.seconds or trace.period_s))
        store = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "store"
        ranks = [_Rank(rank, run, method, bed, store) for rank in range(bed.num_nodes)]
        stack.callback(_kill, ranks)
        for rank in ranks:
            rank.process.start()
        for rank in ranks:
            _receive(rank.pipe, ranks)

        first_nbytes = _count_bytes(bed, sites)
        for site, trace in zip(sites, run.traces, strict=True):
            stack.enter_context(Replay(bed, trace, node=site))
        first_idle_s = _read_idle_s()
        start_s = time.monotonic()
        for rank in ranks:
            rank.pipe.send(start_s)
        reports: list[_Report] = [pickle.loads(_receive(rank.pipe, ranks)) for rank in ranks]
        seconds = time.monotonic() - start_s
        idle_share = (_read_idle_s() - first_idle_s) / seconds
        nbytes = _count_bytes(bed, sites) - first_nbytes
    results = [report for report in reports if report.steps] or reports[:1]
    return Course(
        snapshots=[list(states) for states in zip(*(report.states for report in results), strict=True)],
        steps=round(fmean(report.steps for report in results)),
        nbytes=round(nbytes),
        cpu_share=1 - idle_share,
        seconds=seconds,
        site_steps=[reports[site].d_steps for site in sites],
        hub_cpu_s=reports[0].cpu_s if method.has_hub else 0.0,
        site_cpu_s=sum(reports[site].cpu_s for site in sites),
        site_memory_nbytes=round(fmean(reports[site].memory_nbytes for site in sites)),
    )


def _receive(pipe: Connection, ranks: Sequence[_Rank]) -> bytes:
    if pipe not in wait([pipe, *(rank.process.sentinel for rank in ranks)]):
        raise RuntimeError("a rank has ended early; see its error above")
    return pipe.recv_bytes()


def _kill(ranks: Sequence[_Rank]) -> None:
    """Stops all ranks first, so that none reports a lost peer."""
    processes = [rank.process for rank in ranks if rank.process.is_alive()]
    for process in processes:
        assert process.pid is not None
        os.kill(process.pid, signal.SIGSTOP)
    for process in processes:
        process.kill()
        process.join()


def _count_bytes(bed: Testbed, sites: range) -> float:
    return fmean(counters.sent_bytes + counters.received_bytes for counters in map(bed.counters, sites))


def _read_idle_s() -> float:
    """Returns for how long a core has been idle since the machine's start, on average."""
    _, idle_s = Path("/proc/uptime").read_text().split()
    return float(idle_s) / (os.cpu_count() or 1)


def _read_written_nbytes() -> int:
    words = Path("/proc/self/smaps_rollup").read_text().split()
    return 1024 * int(words[words.index("Private_Dirty:") + 1])
