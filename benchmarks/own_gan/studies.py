"""The methods and the studies. A study compares methods on one task, and becomes a table."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from benchmarks.own_gan import rivals
from benchmarks.own_gan.attached import Attached
from benchmarks.own_gan.outcome import Outcome
from benchmarks.own_gan.tasks import Task

CENTRAL = "central"
METHODS: dict[str, Callable[[Task, int], Outcome]] = {
    CENTRAL: rivals.train_central,
    "model-parallel": Attached("model-parallel"),
    "data-parallel": Attached("data-parallel"),
    "slow-sites": Attached("model-parallel", extra_steps=8, slowdown=4),
    "model-parallel-coarse": Attached("model-parallel", codec="eden:bits=1"),
    "data-parallel-coarse": Attached("data-parallel", codec="eden:bits=3"),
    "fl-gan": rivals.train_fl_gan,
    "md-gan": rivals.train_md_gan,
    "pooled": rivals.train_pooled,
}


@dataclass(frozen=True)
class Study:
    description: str
    task: Task
    methods_by_sites: dict[int, tuple[str, ...]]
    seeds: tuple[int, ...] = (0,)
    has_kid: bool = False


_COMPARED = ("model-parallel", "data-parallel", "fl-gan", "md-gan", "pooled")
_COARSE = ("model-parallel-coarse", "data-parallel-coarse")
_ROWS: dict[int, tuple[str, ...]] = {1: (CENTRAL,), 4: _COMPARED, 16: _COMPARED}
_MLP = Task(network="mlp", steps=3000, total_batch=256, learning_rate=1e-3, ema_weight=0.005)
_DCGAN = Task(network="dcgan", steps=500, total_batch=128, learning_rate=2e-3, ema_weight=0.02)
STUDIES = {
    "mlp": Study(
        "MLPs without BatchNorm.",
        _MLP,
        _ROWS | {4: (*_COMPARED, "slow-sites", *_COARSE), 16: (*_COMPARED, "slow-sites", *_COARSE)},
        seeds=(0, 1, 2),
        has_kid=True,
    ),
    "mlp-bn-g": Study(
        "MLPs with BatchNorm in the generator.", replace(_MLP, g_batch_norm=True), _ROWS, seeds=(0, 1, 2)
    ),
    "dcgan": Study("A small DCGAN without BatchNorm. It stops before training levels off.", _DCGAN, _ROWS),
    "dcgan-bn": Study(
        "That DCGAN with BatchNorm in both networks.",
        replace(_DCGAN, g_batch_norm=True, d_batch_norm=True),
        _ROWS,
        has_kid=True,
    ),
    "mlp-bn": Study(
        "MLPs with BatchNorm in both networks.",
        replace(_MLP, g_batch_norm=True, d_batch_norm=True),
        _ROWS,
        seeds=(0, 1, 2),
    ),
    "cost": Study(
        "The cost of rank 0 at 64 sites, with the plain MLPs. The run is too short for good samples.",
        replace(_MLP, steps=100, total_batch=1024),
        {64: ("model-parallel",)},
    ),
}
