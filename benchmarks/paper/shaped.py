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
from benchmarks.paper.tasks import Dcgan, divide_images
from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.replay import Replay

_HUB_MBPS = 1000.0
_CONTEXT = multiprocessing.get_context("fork")


@dataclass(frozen=True)
class _Report:
    states: list[dict[str, Tensor]]
    steps: int


class _Rank:
    """A process. It reports that it is ready, awaits the start, and reports its snapshots at the end."""

    def __init__(self, rank: int, run: Run, method: Method, bed: Testbed, store: Path) -> None:
        self._rank = rank
        self._run = run
        self._method = method
        self._sites = range(method.has_hub, bed.num_nodes)
        self._images = dict(zip(self._sites, divide_images(run.task), strict=True)).get(rank)
        torch.manual_seed(run.seed)
        self._nets = Dcgan(run.task, method.learning_rate, augments=method.augments)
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
            nets=self._nets,
            average=self._average,
            start_clock=self._start_clock,
        )
        self._method.train(node)

    def _start_clock(self) -> None:
        self._child_pipe.send_bytes(b"")
        start_s = self._child_pipe.recv()
        threading.Thread(target=self._take_snapshots, args=(start_s,), daemon=True).start()

    def _take_snapshots(self, start_s: float) -> None:
        states = []
        for time_s in self._run.snapshot_times_s:
            time.sleep(max(0.0, start_s + time_s - time.monotonic()))
            states.append(self._average.copy_state())
        self._child_pipe.send_bytes(pickle.dumps(_Report(states, self._average.steps)))


def run_on_links(run: Run, method: Method) -> Course:
    """A hub is a further rank 0, with a fast link and without images."""
    with ExitStack() as stack:
        bed = Testbed(run.task.sites + method.has_hub, rate_mbps=_HUB_MBPS, delay_s=ROUND_TRIP_S / 2)
        stack.enter_context(bed)
        sites = range(method.has_hub, bed.num_nodes)
        for site, trace in zip(sites, run.traces, strict=True):
            bed.set_rate_of(site, trace.mean_mbps(0.0, run.seconds))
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
        idle_share = (_read_idle_s() - first_idle_s) / (time.monotonic() - start_s)
        nbytes = _count_bytes(bed, sites) - first_nbytes
    results = [report for report in reports if report.steps] or reports[:1]
    return Course(
        snapshots=[list(states) for states in zip(*(report.states for report in results), strict=True)],
        steps=round(fmean(report.steps for report in results)),
        nbytes=round(nbytes),
        cpu_share=1 - idle_share,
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
