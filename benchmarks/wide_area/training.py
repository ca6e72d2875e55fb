"""Share of the time in which two ranks train, over links of 100 Mbit/s.

The model has the 82 million parameters of distilgpt2, and a sleep of 3.5 s stands for a step. dance runs
local SGD. PowerSGD is PyTorch's hook, with rank 4 and one bucket; it sends about as many bytes. DDP
would need up to half an hour per step, so its model and its sleep are 1/64 as large. Neither rival overlaps
its traffic with the step, and PowerSGD's arithmetic, which a GPU would shorten, counts as lost time.
Cells have the median, the least and the greatest of the runs.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from functools import partial
from itertools import product
from typing import Any

import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from benchmarks import markdown
from benchmarks.testbed.profiles import PROFILES
from benchmarks.wide_area import launch
from dance.distributed.connections import watch_connections
from dance.local_sgd import LocalSGD

STEP_S = 3.5
LINKS = ("near", "continental", "intercontinental")
_BLOCK = [(768, 2304), (768, 768), (768, 3072), (3072, 768), (9984,)]
_SHAPES = [(50257, 768), (1024, 768), *_BLOCK * 6]
_DDP_SCALE = 64


class Weights(nn.Module):
    def __init__(self, scale: int = 1) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(rows // scale, *rest) for rows, *rest in _SHAPES)

    def forward(self, factor: float) -> torch.Tensor:
        return factor * torch.stack([weight.sum() for weight in self.weights]).sum()


def _mean_step_s(step: Callable[[], None], *, skipped: int, timed: int) -> float:
    for _ in range(skipped):
        step()
    start_s = time.monotonic()
    for _ in range(timed):
        step()
    return (time.monotonic() - start_s) / timed


def _local_sgd(rank: int, world: int) -> float:
    model = Weights()
    optimizer = torch.optim.AdamW(model.parameters())
    local = LocalSGD(model, every=5, delay=1, codec="eden:bits=1", scale_lr=optimizer)

    def step() -> None:
        time.sleep(STEP_S)
        for weight in model.parameters():
            weight.detach().view(-1)[::4099] += 1e-3 * (1 + rank)
        local.step()

    return STEP_S / _mean_step_s(step, skipped=5, timed=10)


def _hooked(hook: Callable[..., Any], state: object, scale: int) -> float:
    model = nn.parallel.DistributedDataParallel(
        Weights(scale), bucket_cap_mb=1000, gradient_as_bucket_view=True, init_sync=False
    )
    step_s = STEP_S / scale
    computed_s = 0.0

    def after_sleep(state, bucket):  # DDP refuses annotations that are strings
        time.sleep(max(0.0, computed_s - time.monotonic()))
        return hook(state, bucket)

    def step() -> None:
        nonlocal computed_s
        computed_s = time.monotonic() + step_s
        model(1.0).backward()

    model.register_comm_hook(state, after_sleep)
    return step_s / _mean_step_s(step, skipped=2, timed=2)


def _ddp(rank: int, world: int) -> float:
    return _hooked(default_hooks.allreduce_hook, None, _DDP_SCALE)


def _powersgd(rank: int, world: int, *, bbr: bool) -> float:
    if bbr:
        watch_connections(None)
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
    state.iter = 2  # without the uncompressed steps at the start
    return _hooked(powerSGD_hook.powerSGD_hook, state, 1)


METHODS: dict[str, Callable[[int, int], float]] = {
    "dance": _local_sgd,
    "PowerSGD with BBR": partial(_powersgd, bbr=True),
    "PowerSGD": partial(_powersgd, bbr=False),
    "DDP": _ddp,
}


def _rows(*methods: str) -> list[dict[str, Any]]:
    rows = []
    for method, link in product(methods, LINKS):
        if link != "near" or "BBR" not in method:
            shares = launch.run(METHODS[method], 2, PROFILES[link])
            rows.append({"method": method, "link": link, "share": statistics.mean(shares)})
    return rows


def measure(run: int) -> list[dict[str, Any]]:
    # Methods whose time depends on the CPU take turns; the others mostly wait for their links.
    lanes = [("dance", "PowerSGD with BBR", "PowerSGD"), ("DDP",)]
    results = launch.side_by_side([partial(_rows, *methods) for methods in lanes])
    return [row for rows in results for row in rows]


def table(rows: list[dict[str, Any]]) -> str:
    return markdown.pivot(rows, "method", "link", "share", ".3f")
