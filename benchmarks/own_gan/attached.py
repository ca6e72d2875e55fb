"""Training through `dance.gan.attach`, in a process for each site. The kernel counts the bytes."""

from __future__ import annotations

import gc
import multiprocessing
import os
import tempfile
import time
import warnings
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import torch
import torch.distributed as dist
from torch.multiprocessing.spawn import start_processes

import dance
from benchmarks.outside import tcp_bytes
from benchmarks.own_gan.images import divide_train_images
from benchmarks.own_gan.networks import make_gan
from benchmarks.own_gan.outcome import MovingAverage, Outcome
from benchmarks.own_gan.pace import Pace
from benchmarks.own_gan.tasks import Task
from dance.gan import attach

_DEVICE_S_PER_SITE = 0.005  # with slow sites all sleep, so that the shared CPUs do not set the pace


@dataclass
class _SiteReport:
    nbytes: int = 0
    cpu_s: float = 0.0
    batches: int = 0
    warning_steps: dict[str, int] = field(default_factory=dict)

    def add_warning(self, message: Warning | str, *_: object, **__: object) -> None:
        self.warning_steps.setdefault(str(message), self.batches)


@dataclass(frozen=True)
class Attached:
    """A way to call `attach`. Rank 0 is a site, and every fourth site is ``slowdown`` times slower."""

    layout: Literal["model-parallel", "data-parallel"]
    codec: str = "auto"
    extra_steps: int = 0
    slowdown: int = 1

    def __call__(self, task: Task, seed: int) -> Outcome:
        multiprocessing.set_forkserver_preload(["benchmarks.own_gan.runs", "torch._dynamo"])  # for optimizers
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            torch.save(divide_train_images(task.sites), folder / "images.pt")
            start_processes(self._run_rank, (task, seed, folder), task.sites, start_method="forkserver")  # type: ignore[no-untyped-call]
            outcome = Outcome.load(folder / "outcome.pt")
            reports = [_SiteReport(**torch.load(folder / f"{rank}.pt")) for rank in range(task.sites)]
        outcome.nbytes = sum(report.nbytes for report in reports) / task.sites
        outcome.timings["cpu_s"] = sum(report.cpu_s for report in reports)
        outcome.timings["fewest_batches"] = min(report.batches for report in reports)
        outcome.timings["most_batches"] = max(report.batches for report in reports)
        for report in reports:
            outcome.warning_steps = report.warning_steps | outcome.warning_steps
        return outcome

    def _run_rank(self, rank: int, task: Task, seed: int, folder: Path) -> None:
        gc.freeze()  # a collection would copy every page of the fork server
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        dance.set_num_threads(1)
        report = _SiteReport()
        warnings.showwarning = report.add_warning
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        dist.init_process_group("gloo", (folder / "store").as_uri(), rank=rank, world_size=task.sites)
        self._train(task, seed, folder, report)
        report.cpu_s = time.process_time()
        torch.save(vars(report), folder / f"{rank}.pt")
        dist.destroy_process_group()

    def _train(self, task: Task, seed: int, folder: Path, report: _SiteReport) -> None:
        rank = dist.get_rank()
        images = torch.load(folder / "images.pt")[rank]
        nets = make_gan(task, seed)
        average = MovingAverage(task, nets.g)
        pace = self._make_pace(task, rank)
        torch.manual_seed(1000 * (seed + 1) + rank)
        gan = attach(
            nets.g,
            nets.d,
            nets.g_adam,
            nets.d_adam,
            layout=self.layout,
            main_has_data=True,
            codec=self.codec,
            extra_steps=self.extra_steps,
        )
        nets.randn = gan.randn
        for _ in gan.batches(range(task.steps)):
            if gan.is_main:
                average.update(gan.step)
            real = images[torch.randint(len(images), (task.site_batch,))]
            fake = nets.generate(len(real))
            pace.tick()  # a slow site's samples age meanwhile
            nets.step_discriminator(real, fake)
            nets.step_generator(nets.compute_generator_loss(fake))
            report.batches += 1
        dist.barrier()
        report.nbytes = tcp_bytes()
        dist.barrier()  # no socket closes before it is counted
        if gan.is_main:
            average.update(task.steps)
            outcome = average.make_outcome(report.nbytes)
            outcome.timings["main_cpu_ms"] = 1e3 * pace.compute_step_cpu_s() / task.sites
            outcome.timings["main_threads"] = len(os.listdir("/proc/self/task"))
            if self.slowdown > 1:
                outcome.timings["speed_share"] = pace.compute_speed_share()
            outcome.save(folder / "outcome.pt")
        gan.close()

    def _make_pace(self, task: Task, rank: int) -> Pace:
        device_s = _DEVICE_S_PER_SITE * task.sites if self.slowdown > 1 else 0.0
        return Pace(task.steps // 20, device_s, self.slowdown if rank % 4 == 3 else 1)
