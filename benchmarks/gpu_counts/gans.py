"""What crosses PCIe in gossip and GANs on CUDA, and how often the host waits, on three ranks over gloo.

The networks of `attach` are MLPs for images of 3 x 16 x 16, with 0.3 million weights together, and each
message has the codec that "auto" chooses on a slow link. Counts begin after a first epoch.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import simulated_gpu
import torch
from pcie import count_copies
from processes import run_ranks
from torch import nn

import dance
from benchmarks.gpu_counts.count import Count
from dance.distributed.exchange import ProcessGroupExchange
from dance.gan import attach

RATIO = "PCIe bytes per network byte"
WAITS = "host waits per step"
_GPU = torch.device("cuda", 0)
_WORLD_SIZE = 3
_STEPS = 10
_BATCH_SIZE = 32
_LATENT = 16
_IMAGE_SHAPE = (3, 16, 16)


def measure() -> list[Count]:
    main_counts, site_counts, _ = run_ranks(_measure_at_rank, _WORLD_SIZE)
    return site_counts + main_counts


def _measure_at_rank(rank: int) -> list[Count]:
    logging.getLogger("dance.gan").setLevel(logging.ERROR)  # its progress lines would interrupt the table
    simulated_gpu.start(simulated_gpu.build())
    counts = []
    for layout in ("model-parallel", "data-parallel"):
        counts += _measure_attach(rank, layout)
    gossip_counts = _measure_gossip()
    return counts if rank == 0 else gossip_counts + counts


def _count_epoch(
    subject: str, train_epoch: Callable[[], None], get_network_nbytes: Callable[[], int]
) -> list[Count]:
    train_epoch()
    nbytes_before = get_network_nbytes()
    waits_before = simulated_gpu.host_waits()
    with count_copies(_GPU) as copies:
        train_epoch()
    waits = simulated_gpu.host_waits() - waits_before
    network_nbytes = get_network_nbytes() - nbytes_before
    return [Count(subject, RATIO, sum(copies.sizes) / network_nbytes), Count(subject, WAITS, waits / _STEPS)]


def _sum_traffic(exchange: ProcessGroupExchange) -> int:
    traffic = exchange.counts.of()
    return traffic.sent_bytes + traffic.received_bytes


def _name_role(rank: int) -> str:
    return "rank 0" if rank == 0 else "a site"


def _measure_gossip() -> list[Count]:
    model = nn.Sequential(*(nn.Linear(128, 128) for _ in range(8))).to(_GPU)
    gossip = dance.ChocoGossip(model, dance.topology.ring(_WORLD_SIZE), "sign")

    def train_epoch() -> None:
        for _ in range(_STEPS):
            gossip.step()

    return _count_epoch("`ChocoGossip`, `sign`", train_epoch, lambda: _sum_traffic(gossip.exchange))


def _measure_attach(rank: int, layout: str) -> list[Count]:
    generator = nn.Sequential(
        nn.Linear(_LATENT, 192), nn.ReLU(), nn.Linear(192, 768), nn.Unflatten(1, _IMAGE_SHAPE)
    ).to(_GPU)
    discriminator = nn.Sequential(nn.Flatten(), nn.Linear(768, 192), nn.ReLU(), nn.Linear(192, 1)).to(_GPU)
    g_optimizer = torch.optim.SGD(generator.parameters(), 0.01)
    d_optimizer = torch.optim.SGD(discriminator.parameters(), 0.01)
    codec = "eden:bits=1" if layout == "model-parallel" else "eden:bits=3"
    gan = attach(generator, discriminator, g_optimizer, d_optimizer, layout=layout, codec=codec)
    torch.manual_seed(rank)
    has_data = rank > 0 or layout == "data-parallel"
    loader = [torch.rand(_BATCH_SIZE, *_IMAGE_SHAPE, device=_GPU)] * _STEPS if has_data else None

    def train_epoch() -> None:
        for real in gan.batches(loader):
            fake = generator(torch.randn(_BATCH_SIZE, _LATENT, device=_GPU))
            d_optimizer.zero_grad()
            (discriminator(fake.detach()) - discriminator(real)).mean().backward()
            d_optimizer.step()
            g_optimizer.zero_grad()
            discriminator(fake).mean().neg().backward()
            g_optimizer.step()

    def get_network_nbytes() -> int:
        stats = gan.stats()
        if layout == "data-parallel":  # an all-reduce receives as much as it sends
            return 2 * stats["bytes_sent"]
        return stats["bytes_sent"] + stats["bytes_received"]

    counts = _count_epoch(f"`gan.attach`, {layout}, {_name_role(rank)}", train_epoch, get_network_nbytes)
    gan.close()
    return counts
