"""Training through `dance.gan.attach`, in a process for each rank. The kernel counts the bytes."""

from __future__ import annotations

import logging
import multiprocessing
import os
import tempfile
import warnings
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Literal

import torch
import torch.distributed as dist
from torch import nn
from torch.multiprocessing.spawn import start_processes

import dance
from benchmarks.outside import tcp_bytes
from benchmarks.own_gan.networks import Gan
from benchmarks.own_gan.outcome import Outcome
from benchmarks.own_gan.tasks import Examples, Task
from dance.gan import attach

_CODECS = {"model-parallel": "eden:bits=1", "data-parallel": "eden:bits=3"}  # those of "auto" on a slow link


@dataclass(frozen=True)
class Attached:
    """A way to call `attach`. In the model parallel layout rank 0 has no data, in the other it is a site."""

    layout: Literal["model-parallel", "data-parallel"]
    uses_sectors: bool = True
    every: int | None = None
    extra_rows: int = 0
    shares_discriminator: bool = True

    def __call__(self, task: Task, seed: int) -> Outcome:
        first_site = int(self.layout == "model-parallel")
        world_size = first_site + task.sites
        multiprocessing.set_forkserver_preload([__name__, "torch._dynamo"])  # which optimizers import
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            for rank, part in enumerate(task.divide(), first_site):
                torch.save(vars(part), folder / f"{rank}.pt")
            arguments = world_size, task, seed, folder
            start_processes(self._run_rank, arguments, world_size, start_method="forkserver")  # type: ignore[no-untyped-call]
            return Outcome.load(folder / "outcome.pt")

    def _run_rank(self, rank: int, world_size: int, task: Task, seed: int, folder: Path) -> None:
        torch.set_num_threads(1)
        dance.set_num_threads(1)
        warnings.filterwarnings("ignore", "attach: ")
        logging.getLogger("dance.gan").setLevel(logging.ERROR)
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        dist.init_process_group("gloo", (folder / "store").as_uri(), rank=rank, world_size=world_size)
        path = folder / f"{rank}.pt"
        examples = Examples(**torch.load(path)) if path.exists() else None
        outcome = self._train(task, seed, examples)
        if rank == 0:
            outcome.save(folder / "outcome.pt")
        dist.destroy_process_group()

    def _train(self, task: Task, seed: int, examples: Examples | None) -> Outcome:
        nets = Gan(task, seed)
        torch.manual_seed(100 * seed + dist.get_rank())
        codec = _CODECS[self.layout]
        nets.extra_rows = self.extra_rows
        d: nn.Module = nets.d
        d_optimizer: torch.optim.Optimizer = nets.d_adam
        if not self.shares_discriminator:  # `attach` averages only the networks that it is given
            d = nn.Linear(1, 1)
            d_optimizer = torch.optim.SGD(d.parameters())
        gan = attach(nets.g, d, nets.g_adam, d_optimizer, layout=self.layout, codec=codec, every=self.every)
        if self.uses_sectors:
            nets.randn = gan.randn
        outcome = Outcome()
        for start, stop in pairwise([0, *task.scored_steps]):
            loader = None if examples is None else examples.draw_batches(stop - start)
            for real in gan.batches(loader):
                nets.step(real)
            if gan.is_main:
                outcome.add_snapshot(nets)
        nbytes = torch.tensor(tcp_bytes())
        dist.all_reduce(nbytes)
        outcome.nbytes = int(nbytes) / task.sites
        gan.close()
        return outcome
