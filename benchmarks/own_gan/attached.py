"""Training through `dance.gan.attach`, in a process for each site. The kernel counts the bytes."""

from __future__ import annotations

import gc
import itertools
import multiprocessing
import os
import tempfile
import time
import warnings
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.multiprocessing.spawn import start_processes

import dance
from benchmarks.outside import tcp_bytes
from benchmarks.own_gan.gans import make_gan
from benchmarks.own_gan.images import Images, divide_train_images
from benchmarks.own_gan.outcome import MovingAverage, Outcome
from benchmarks.own_gan.tasks import Task
from dance.gan import attach


@dataclass
class _SiteReport:
    nbytes: int = 0
    cpu_s: float = 0.0
    notes: list[str] = field(default_factory=list)

    def add_warning(self, message: Warning | str, *_: object, **__: object) -> None:
        self.notes.append(str(message))


def describe_run(stats: dict[str, Any]) -> str:
    """Returns the rules and codecs that rank 0 has used, and its all-reduces if it counts them."""
    method = stats["method"]
    rules = [name for name, value in method.items() if value is True]
    phrases = [f"sharing by {method['sharing']}", f"BatchNorm {method['batch_norm']}", *rules]
    phrases += [f"{kind} in {codec}" for kind, codec in sorted(stats["codecs"].items())]
    if "rounds" in stats:
        phrases.append(f"{stats['rounds'] / stats['steps']:.2f} all-reduces per step")
    return ", ".join(phrases)


class Attached:
    """A way to call `attach`: its ``options``, and whether the noise is `gan.randn`.

    Rank 0 is a site, or with ``has_server`` a further rank without data.
    """

    def __init__(self, *, sectors: bool, has_server: bool = False, **options: Any) -> None:
        self._first_site = int(has_server)
        self._sectors = sectors
        self._options = options

    def __call__(self, task: Task, seed: int) -> Outcome:
        multiprocessing.set_forkserver_preload(["benchmarks.own_gan.runs", "torch._dynamo"])  # for optimizers
        ranks = self._first_site + task.sites
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            for rank, images in enumerate(divide_train_images(task), self._first_site):
                torch.save(vars(images), folder / f"images_{rank}.pt")
            start_processes(self._run_rank, (task, seed, folder), ranks, start_method="forkserver")  # type: ignore[no-untyped-call]
            outcome = Outcome.load(folder / "outcome.pt")
            reports = [_SiteReport(**torch.load(folder / f"{rank}.pt")) for rank in range(ranks)]
        outcome.nbytes = sum(report.nbytes for report in reports) / task.sites
        outcome.timings["cpu_s"] = sum(report.cpu_s for report in reports)
        outcome.notes += dict.fromkeys(note for report in reports for note in report.notes)
        return outcome

    def _run_rank(self, rank: int, task: Task, seed: int, folder: Path) -> None:
        gc.freeze()  # a collection would copy every page of the fork server
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        dance.set_num_threads(1)
        report = _SiteReport()
        warnings.showwarning = report.add_warning
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        ranks = self._first_site + task.sites
        dist.init_process_group("gloo", (folder / "store").as_uri(), rank=rank, world_size=ranks)
        self._train(task, seed, folder, report)
        report.cpu_s = time.process_time()
        torch.save(vars(report), folder / f"{rank}.pt")
        dist.destroy_process_group()

    def _train(self, task: Task, seed: int, folder: Path, report: _SiteReport) -> None:
        rank = dist.get_rank()
        is_site = rank >= self._first_site
        images = Images(**torch.load(folder / f"images_{rank}.pt")) if is_site else None
        nets = make_gan(task, seed)
        average = MovingAverage(task, nets.g)
        torch.manual_seed(1000 * (seed + 1) + rank)
        if images is None:  # a server never runs the body of the loop
            steps = itertools.count(1)
            nets.g_adam.register_step_post_hook(lambda *_: average.update(next(steps)))
        options = {"main_has_data": not self._first_site, **self._options}
        weight = 1 if images is None else len(images)
        gan = attach(nets.g, nets.d, nets.g_adam, nets.d_adam, weight=weight, **options)
        if self._sectors:
            nets.randn = gan.randn
        start_s = time.process_time()
        for _ in gan.batches(range(task.steps) if is_site else None):
            assert images is not None
            if rank == 0:
                average.update(gan.step)
            nets.step(images.draw(task.site_batch))
        step_cpu_s = (time.process_time() - start_s) / task.steps
        dist.barrier()
        report.nbytes = tcp_bytes()
        dist.barrier()  # no socket closes before it is counted
        if gan.is_main:
            average.update(task.steps)
            outcome = Outcome(average.snapshots, notes=[describe_run(gan.stats())])
            outcome.timings["main_cpu_ms"] = 1e3 * step_cpu_s / task.sites
            outcome.timings["main_threads"] = len(os.listdir("/proc/self/task"))
            outcome.save(folder / "outcome.pt")
        gan.close()
