"""CPU time and threads of rank 0 in the model parallel layout of `dance.gan.attach`, by number of sites.

    python -m benchmarks.g_node_cost --sites 4 16 64 --out benchmarks/results/g_node_cost.md

Each site is a process on this machine, and rank 0 is one of them. They train small MLPs on batches of 16
random rows, so that the messages cost more than the networks.
"""

from __future__ import annotations

import argparse
import importlib
import multiprocessing
import os
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import mean

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import softplus

from dance.gan import attach

BATCH_SIZE = 16
NOISE_SIZE = 32
SAMPLE_SIZE = 196
WARMUP_STEPS = 20


@dataclass(frozen=True)
class Cost:
    """What one rank needs: the CPU time of all its threads per step, and their number."""

    step_ms: float
    threads: int


def make_mlp(*widths: int) -> nn.Sequential:
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise(widths):
        layers += [nn.Linear(inputs, outputs), nn.LeakyReLU(0.2)]
    return nn.Sequential(*layers[:-1])


def train(rank: int, *, sites: int, steps: int, every: int | None, folder: str) -> Cost:
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=sites)
    torch.manual_seed(rank)
    generator = make_mlp(NOISE_SIZE, 128, 256, SAMPLE_SIZE).append(nn.Tanh())
    discriminator = make_mlp(SAMPLE_SIZE, 128, 64, 1)
    g_optimizer = torch.optim.Adam(generator.parameters(), 1e-3, (0.5, 0.99))
    d_optimizer = torch.optim.Adam(discriminator.parameters(), 1e-3, (0.5, 0.99))
    gan = attach(generator, discriminator, g_optimizer, d_optimizer, main_has_data=True, every=every)
    times_s = []
    for _ in gan.batches(range(WARMUP_STEPS + steps)):
        fake = generator(gan.randn(BATCH_SIZE, NOISE_SIZE))
        real = torch.rand(BATCH_SIZE, SAMPLE_SIZE)
        d_optimizer.zero_grad()
        d_loss = softplus(-discriminator(real)) + softplus(discriminator(fake.detach()))
        torch.autograd.backward(d_loss.mean())
        d_optimizer.step()
        g_optimizer.zero_grad()
        torch.autograd.backward(softplus(-discriminator(fake)).mean())
        g_optimizer.step()
        times_s.append(time.process_time())
    threads = len(list(Path("/proc/self/task").iterdir()))
    gan.close()
    dist.barrier()
    return Cost(1000 * (times_s[-1] - times_s[WARMUP_STEPS - 1]) / steps, threads)


def measure(sites: int, steps: int, every: int | None) -> list[Cost]:
    """Returns the cost at each rank."""
    context = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(sites, context) as pool:
        run_rank = partial(train, sites=sites, steps=steps, every=every, folder=folder)
        return list(pool.map(run_rank, range(sites)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--sites", type=int, nargs="+", default=[4, 16, 64], help="numbers of sites, from 2")
    parser.add_argument("--steps", type=int, default=60, help=f"timed steps, after {WARMUP_STEPS} others")
    parser.add_argument("--every", type=int, help="the argument of attach")
    parser.add_argument("--out", type=Path, help="a Markdown file for the table")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    importlib.import_module("torch._dynamo")  # once, instead of in the first optimizer of every rank
    lines = [
        "# The cost of the G-Node\n",
        f"`python -m benchmarks.g_node_cost {' '.join(sys.argv[1:])}`\n",
        f"All ranks share {os.cpu_count()} cores; torch {torch.__version__}. Times are CPU times.\n",
        "| sites | rank 0: ms per site and step | rank 0: threads | another site: ms per step |",
        "|--:|--:|--:|--:|",
    ]
    for sites in arguments.sites:
        main_cost, *site_costs = measure(sites, arguments.steps, arguments.every)
        site_ms = mean(cost.step_ms for cost in site_costs)
        lines.append(f"| {sites} | {main_cost.step_ms / sites:.2f} | {main_cost.threads} | {site_ms:.1f} |")
    report = "\n".join(lines)
    print(report)
    if arguments.out is not None:
        arguments.out.write_text(report + "\n")


if __name__ == "__main__":
    main()
