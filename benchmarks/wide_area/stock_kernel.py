"""Speed with Linux's default buffers, where BBR is allowed and where it is refused.

The shares of the time in which two ranks train are those of dance in the part `training`, after five steps.
The steps of a GAN, which sends 64 images of 64 pixels, and of gossip, which sends 0.5 MB, are the mean of ten
after 20 others on the continental link. The last column is the Mbit/s of a broadcast of 160 MB over
1 Gbit/s with a round trip of 150 ms and no loss, after two others. Plain gloo sends as many bytes over its
one connection.
"""

from __future__ import annotations

import math
import statistics
import time
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import dance
import dance.distributed as dd
from benchmarks import markdown
from benchmarks.testbed.profiles import PROFILES, Profile
from benchmarks.wide_area import launch, training

_METHODS = {"dance": True, "dance, BBR refused": False}
_LONG_LINK = Profile(up_mbps=1000.0, down_mbps=1000.0, round_trip_s=0.15)
_NBYTES = 160_000_000
_WARMUP_STEPS = 20
_TIMED_STEPS = 10
_IMAGE_SHAPE = (3, 64, 64)


def _broadcast_mbps(rank: int, world: int, *, plain: bool) -> float:
    values = torch.ones(_NBYTES // 2, dtype=torch.bfloat16 if plain else torch.float32)
    broadcast = dist.broadcast if plain else partial(dd.broadcast, codec="bf16")
    for _ in range(3):
        start_s = time.monotonic()
        broadcast(values, 0)
        dist.barrier()
    return 8e-6 * _NBYTES / (time.monotonic() - start_s)


def _time_gan_step(rank: int, world: int) -> float:
    numel = math.prod(_IMAGE_SHAPE)
    generator = nn.Sequential(nn.Linear(8, numel), nn.Unflatten(1, _IMAGE_SHAPE))
    discriminator = nn.Sequential(nn.Flatten(), nn.Linear(numel, 1))
    g_optimizer = torch.optim.Adam(generator.parameters(), 1e-4)
    d_optimizer = torch.optim.Adam(discriminator.parameters(), 1e-4)
    gan = dance.gan.attach(generator, discriminator, g_optimizer, d_optimizer)
    torch.manual_seed(rank)
    times_s = []
    for _ in gan.batches(range(_WARMUP_STEPS + _TIMED_STEPS)):
        g_optimizer.zero_grad()
        discriminator(generator(gan.randn(64, 8))).square().mean().backward()
        g_optimizer.step()
        times_s.append(time.monotonic())
    gan.close()
    return (times_s[-1] - times_s[_WARMUP_STEPS - 1]) / _TIMED_STEPS


def _time_gossip_step(rank: int, world: int) -> float:
    gossip = dance.ChocoGossip(nn.Linear(500_000, 1), dance.topology.ring(world), "int8")
    times_s = []
    for _ in range(_WARMUP_STEPS + _TIMED_STEPS):
        gossip.step()
        times_s.append(time.monotonic())
    return (times_s[-1] - times_s[_WARMUP_STEPS - 1]) / _TIMED_STEPS


def _training_row(method: str, link: str) -> dict[str, Any]:
    shares = launch.run(training.METHODS["dance"], 2, replace(PROFILES[link], allows_bbr=_METHODS[method]))
    return {"method": method, "figure": f"% training, {link}", "value": 100 * statistics.mean(shares)}


def measure(run: int) -> list[dict[str, Any]]:
    links = ("continental", "intercontinental")
    rows = [_training_row(method, link) for method in _METHODS for link in links]
    for method, allows_bbr in _METHODS.items():
        for name, time_step in (("GAN", _time_gan_step), ("gossip", _time_gossip_step)):
            step_s, _ = launch.run(time_step, 2, replace(PROFILES["continental"], allows_bbr=allows_bbr))
            rows.append({"method": method, "figure": f"{name} step, ms", "value": 1000 * step_s})
    for method in ("dance, BBR refused", "plain gloo"):
        function = partial(_broadcast_mbps, plain=method == "plain gloo")
        mbps, _ = launch.run(function, 2, replace(_LONG_LINK, allows_bbr=False))
        rows.append({"method": method, "figure": "Mbit/s at 150 ms", "value": mbps})
    return rows


def table(rows: list[dict[str, Any]]) -> str:
    return markdown.pivot(rows, "method", "figure", "value", ".0f")
