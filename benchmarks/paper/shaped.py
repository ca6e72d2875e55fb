"""Runs a method as one process per node, behind shaped links that follow the run's trace; needs root."""

from __future__ import annotations

import gc
import multiprocessing
import os
import pickle
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from multiprocessing.connection import wait
from pathlib import Path
from statistics import fmean

import torch

from benchmarks.outside import tcp_bytes
from benchmarks.own_gan.gans import make_gan
from benchmarks.own_gan.images import divide_train_images
from benchmarks.own_gan.outcome import MovingAverage
from benchmarks.paper.runs import Course, Run
from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.replay import Replay

_SERVER_MBPS = 1000.0
_COUNTING_S = 0.5
_CONTEXT = multiprocessing.get_context("fork")


class Field:
    """What the processes of a run share. They train without end; rank 0 says when the run is over."""

    def __init__(self, run: Run, bed: Testbed, folder: Path) -> None:
        self.run = run
        self.bed = bed
        self.folder = folder
        self.images = divide_train_images(run.task)
        self.nets = make_gan(run.task, run.seed)
        self.overheads_ms = _CONTEXT.RawArray("d", run.task.sites)
        self.news, self._news_writer = _CONTEXT.Pipe(duplex=False)
        self._nbytes = _CONTEXT.RawArray("d", bed.num_nodes)
        self._average = MovingAverage(replace(run.task, steps=100), self.nets.g)  # it counts percents
        self._course = Course(self._average.snapshots)
        self._lags: list[int] = []
        self._steps = 0
        self._start_s = 0.0

    def enter(self, rank: int, train: Callable[[Field, int], None]) -> None:
        gc.freeze()  # a collection would copy every page of the parent
        self.bed.move_into(rank)
        os.environ["GLOO_SOCKET_IFNAME"] = self.bed.device
        torch.manual_seed(1000 * (self.run.seed + 1) + rank)
        threading.Thread(target=self._count_bytes, args=(rank,), daemon=True).start()
        train(self, rank)

    def _count_bytes(self, rank: int) -> None:
        while True:
            self._nbytes[rank] = tcp_bytes()
            time.sleep(_COUNTING_S)

    def start_clock(self) -> None:
        """Rank 0 calls it once the nodes are connected."""
        self._start_s = time.monotonic()
        self._news_writer.send_bytes(b"")

    def count_step(self, lag: int | None = None) -> None:
        """Rank 0 calls it after each update of the generator."""
        run = self.run
        course = self._course
        self._steps += 1
        if lag is not None:
            self._lags.append(lag)
        time_s = time.monotonic() - self._start_s
        percent = 100 * self._steps / run.task.steps if run.seconds is None else 100 * time_s / run.seconds
        self._average.update(int(percent))
        while len(course.steps) < len(course.snapshots):
            course.steps.append(self._steps)
            course.times_s.append(time_s)
            course.nbytes.append(sum(self._nbytes) / run.task.sites)
        if percent >= 100:
            if self._lags:
                course.lag = round(fmean(self._lags), 2)
                course.overhead_ms = round(fmean(self.overheads_ms), 2)
            self._news_writer.send_bytes(pickle.dumps(course))
            threading.Event().wait()


def run_on_links(run: Run, train: Callable[[Field, int], None], *, has_server: bool) -> Course:
    """Calls ``train`` with each rank. A server is a further rank 0 with a fast link."""
    trace = run.link.trace
    with ExitStack() as stack:
        bed = Testbed(run.task.sites + has_server, rate_mbps=trace.mbps[0], delay_s=run.link.round_trip_s / 2)
        stack.enter_context(bed)
        if has_server:
            bed.fix_rate_of(0, _SERVER_MBPS)
        field = Field(run, bed, Path(stack.enter_context(tempfile.TemporaryDirectory())))
        processes = [
            _CONTEXT.Process(target=field.enter, args=(rank, train)) for rank in range(bed.num_nodes)
        ]
        for process in processes:
            process.start()
            stack.callback(process.kill)

        def await_news() -> bytes:
            if field.news not in wait([field.news, *(process.sentinel for process in processes)]):
                raise RuntimeError("a rank has ended early; see its error above")
            return field.news.recv_bytes()

        await_news()
        if len(trace.mbps) > 1:
            stack.enter_context(Replay(bed, trace))
        course: Course = pickle.loads(await_news())
        return course
