"""The races: which methods train on which task, over which link, and for how long."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from benchmarks.own_gan.tasks import Task
from benchmarks.paper.methods import (
    AC_GAN,
    CALM_AC_GAN,
    CALM_FL_GAN,
    CENTRAL,
    DATA_PARALLEL,
    FIXED_LAGS,
    FL_GAN,
    FLOWER,
    MD_GAN,
    POOLED,
    STOCHASTIC_AC_GAN,
    WAITING_AC_GAN,
)

TASK = Task(
    data="fashion-mnist",
    network="dcgan",
    steps=1200,
    total_batch=32,
    learning_rate=3e-3,
    sites=4,
    snapshot_percents=(10, 20, 30, 40, 50, 60, 80, 100),
)
TITLES = {"mnist": "MNIST", "fashion-mnist": "Fashion-MNIST"}


@dataclass(frozen=True, kw_only=True)
class Race:
    task: Task
    seeds: dict[str, int]
    """How many each method runs."""
    mbps: float | None
    """None stands for the recorded trace."""
    round_trip_ms: float
    seconds: float | None = None
    """With None all methods take the steps of the task."""
    has_kid: bool = True
    learning_rates: dict[str, float] = field(default_factory=dict)
    """Of the methods that do better with another than the task's."""

    def make_task(self, method: str) -> Task:
        return replace(self.task, learning_rate=self.learning_rates.get(method, self.task.learning_rate))

    def __str__(self) -> str:
        rate = "the recorded trace" if self.mbps is None else f"{self.mbps:g} Mbit/s"
        length = f"{self.task.steps:,} steps" if self.seconds is None else f"{self.seconds:g} seconds"
        sites = f"{TITLES[self.task.data]} at {self.task.sites} sites"
        return f"{sites}, {length} over {rate} with a round trip of {self.round_trip_ms:g} ms"


_FIELD = {
    AC_GAN: 3,
    WAITING_AC_GAN: 1,
    DATA_PARALLEL: 1,
    FL_GAN: 3,
    CALM_AC_GAN: 1,
    CALM_FL_GAN: 1,
    MD_GAN: 1,
    POOLED: 1,
}
_RATES = dict.fromkeys([AC_GAN, STOCHASTIC_AC_GAN, WAITING_AC_GAN, FL_GAN, MD_GAN, FLOWER, POOLED], 1e-2)
_ON_TRACE = Race(task=TASK, seeds=_FIELD, mbps=None, round_trip_ms=50, seconds=90, learning_rates=_RATES)
_LONG_TASK = replace(TASK, steps=3000, snapshot_percents=(40, 80, 90, 100))
_LONG = Race(task=_LONG_TASK, seeds={AC_GAN: 1, CENTRAL: 1}, mbps=2, round_trip_ms=100)
_SMALL_TASK = replace(
    TASK, network="mlp", sites=16, total_batch=128, image_stride=10, learning_rate=1e-3, steps=2000
)
_CHOICE = Race(
    task=replace(TASK, snapshot_percents=(100,)),
    seeds=dict.fromkeys([AC_GAN, *FIXED_LAGS], 1),
    mbps=1000,
    round_trip_ms=0,
    seconds=15,
    has_kid=False,
)
RACES = {
    "mnist": replace(_ON_TRACE, task=replace(TASK, data="mnist"), seeds={**_FIELD, STOCHASTIC_AC_GAN: 1}),
    "fashion-mnist": replace(_ON_TRACE, seeds={**_FIELD, FLOWER: 1}),
    "steady": Race(task=TASK, seeds={AC_GAN: 1, WAITING_AC_GAN: 1}, mbps=2, round_trip_ms=100, seconds=108),
    "long-mnist": replace(_LONG, task=replace(_LONG_TASK, data="mnist")),
    "long-fashion-mnist": _LONG,
    "small-sites": Race(
        task=_SMALL_TASK, seeds={AC_GAN: 1, POOLED: 1, CENTRAL: 1}, mbps=100, round_trip_ms=0
    ),
    "fast-near": _CHOICE,
    "slow-near": replace(_CHOICE, mbps=0.25),
    "slow-distant": replace(_CHOICE, mbps=2, round_trip_ms=250),
}
