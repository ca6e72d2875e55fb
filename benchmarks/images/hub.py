"""The memory and the CPU time of a hub at 256 pixels, with `recompute` and without.

    OMP_NUM_THREADS=1 MALLOC_MMAP_THRESHOLD_=65536 python -m benchmarks.images.hub

The second variable makes glibc return freed tensors at once, so that the resident memory is that in use.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import tempfile
import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.findings import describe_machine
from benchmarks.markdown import table, write_page
from benchmarks.outside import peak_nbytes
from dance.gan import attach

_BATCH = 2
_WIDTH = 32
_STEPS = 7


@dataclass(frozen=True)
class Setting:
    batch_norm: bool
    sites: int
    lag: int
    recompute: bool


def _make_generator(batch_norm: bool) -> nn.Module:
    layers: list[nn.Module] = [nn.ConvTranspose2d(_WIDTH, _WIDTH, 8)]
    for _ in range(5):
        norm = nn.BatchNorm2d(_WIDTH) if batch_norm else nn.GroupNorm(4, _WIDTH)
        layers += [nn.ConvTranspose2d(_WIDTH, _WIDTH, 2, 2), norm, nn.ReLU()]
    return nn.Sequential(*layers, nn.Conv2d(_WIDTH, 3, 1), nn.Tanh())


def _train(setting: Setting, rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", (folder / "store").as_uri(), rank=rank, world_size=1 + setting.sites)
    torch.manual_seed(rank)
    generator, discriminator = _make_generator(setting.batch_norm), nn.Conv2d(3, 1, 8, 8)
    g_adam, d_adam = (torch.optim.Adam(network.parameters()) for network in (generator, discriminator))
    gan = attach(
        generator,
        discriminator,
        g_adam,
        d_adam,
        method="ac-gan",
        pipeline=setting.lag,
        recompute=setting.recompute,
    )
    start_nbytes = peak_nbytes()
    start_s = time.process_time()
    for _, fake in gan.samples(range(_STEPS) if rank else None, lambda _: gan.randn(_BATCH, _WIDTH, 1, 1)):
        g_adam.zero_grad()
        discriminator(fake).mean().backward()
        g_adam.step()
    if rank == 0:
        figures = {
            "mib": (peak_nbytes() - start_nbytes) >> 20,
            "step_s": (time.process_time() - start_s) / _STEPS,
        }
        (folder / "result.json").write_text(json.dumps(figures))
    gan.close()


def measure(setting: Setting) -> dict[str, float]:
    context = multiprocessing.get_context("fork")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        ranks = [
            context.Process(target=_train, args=(setting, rank, folder)) for rank in range(1 + setting.sites)
        ]
        for process in ranks:
            process.start()
            stack.callback(process.kill)
        ranks[0].join()
        return {**asdict(setting), **json.loads((folder / "result.json").read_text())}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--out", type=Path, default=Path("hub_memory.json"))
    options = parser.parse_args()
    torch.optim.Adam(nn.Linear(1, 1).parameters())  # its imports then happen once, before the forks
    records = []
    rows = []
    for batch_norm in (False, True):
        for sites, lag, recompute in ((1, 0, False), (8, 0, False), (8, 4, False), (8, 4, True)):
            record = measure(Setting(batch_norm, sites, lag, recompute))
            print(record, flush=True)
            records.append(record)
            cells = map(str, (sites, lag, recompute, record["mib"]))
            rows.append(["BatchNorm" if batch_norm else "GroupNorm", *cells, f"{record['step_s']:.2f}"])
    options.out.write_text(json.dumps(records) + "\n")
    write_page(
        options.out,
        "The memory of a hub at 256 pixels",
        f"`MALLOC_MMAP_THRESHOLD_=65536 python -m benchmarks.images.hub` on {describe_machine()}.",
        f"Each site takes {_BATCH} images in each of {_STEPS} steps. Memory is the growth of the peak "
        "resident set after `attach`.",
        table(["generator", "sites", "lag", "recompute", "MiB", "CPU seconds per step"], rows, left=1),
    )


if __name__ == "__main__":
    main()
