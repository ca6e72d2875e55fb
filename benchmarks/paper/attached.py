"""The methods of `dance.gan.attach` on shaped links."""

from __future__ import annotations

import time
from typing import Any

import torch.distributed as dist

from benchmarks.own_gan.images import Images
from benchmarks.paper.runs import Course, Run
from benchmarks.paper.shaped import Field, run_on_links
from dance.gan import attach

_LAG_EVERY = 5  # steps between two readings of the lag
_FIRST_STEPS = 20  # whose CPU time is not counted


class Attached:
    def __init__(self, *, has_server: bool = True, **options: Any) -> None:
        self._has_server = has_server
        self._options = options

    def __call__(self, run: Run) -> Course:
        return run_on_links(run, self._train, has_server=self._has_server)

    def _train(self, field: Field, rank: int) -> None:
        store = (field.folder / "store").as_uri()
        dist.init_process_group("gloo", store, rank=rank, world_size=field.bed.num_nodes)
        nets = field.nets
        gan = attach(nets.g, nets.d, nets.g_adam, nets.d_adam, **self._options)
        nets.randn = gan.randn
        site = rank - self._has_server
        loader = _Loader(field.images[site], field.run.task.site_batch)

        def count_step(*_: object) -> None:
            field.count_step(gan.stats().get("lag") if gan.step % _LAG_EVERY == 0 else None)

        if rank == 0:
            nets.g_adam.register_step_post_hook(count_step)
            field.start_clock()
        networks_s = 0.0
        first_overhead_s = 0.0
        for real, fake in gan.samples(loader if site >= 0 else None, nets.make_inputs):
            nets.g_adam.zero_grad()
            start_s = time.thread_time()
            nets.step_discriminator(real, fake)
            nets.give_feedback(real, fake)
            networks_s += time.thread_time() - start_s
            nets.g_adam.step()
            overhead_s = time.process_time() - networks_s - loader.cpu_s
            if gan.step <= _FIRST_STEPS:
                first_overhead_s = overhead_s
            else:
                field.overheads_ms[site] = 1e3 * (overhead_s - first_overhead_s) / (gan.step - _FIRST_STEPS)


class _Loader:
    """Draws random batches without end."""

    def __init__(self, images: Images, batch_size: int) -> None:
        self.cpu_s = 0.0
        self._images = images
        self._batch_size = batch_size

    def __iter__(self) -> _Loader:
        return self

    def __next__(self) -> Images:
        start_s = time.thread_time()
        batch = self._images.draw(self._batch_size)
        self.cpu_s += time.thread_time() - start_s
        return batch
