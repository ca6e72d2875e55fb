"""Strategies at one task: what their models can after every so many seconds and bytes."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

import torch
from torch import Tensor

from dance.race.link import Link
from dance.race.strategy import Strategy
from dance.race.tasks import Task
from dance.race.workers import Workers, gradients_of

_TESTS = 50  # of a run, evenly spread over its steps


@dataclass(frozen=True, kw_only=True)
class Network:
    """The modelled machines: ``workers`` that need ``step_ms`` for a step, and the link of each."""

    workers: int = 4
    mbps: float = 1.0
    latency_ms: float = 25.0
    step_ms: float = 20.0


@dataclass(frozen=True, kw_only=True)
class Point:
    """The state of a run: bytes are those that the busiest worker has sent."""

    step: int
    seconds: float
    bytes_sent: int
    loss: float
    accuracy: float


def train(
    strategy: Strategy,
    task: Task,
    network: Network,
    *,
    steps: int,
    seed: int = 0,
    by_class: bool = False,
    on_point: Callable[[Point], None] = lambda point: None,
    make_link: Callable[..., Link] = Link,
) -> list[Point]:
    """Trains and returns the points, the last at the end.

    All strategies begin with the same weights and see the same batches. The rate rises for a twentieth of the
    steps and then falls to a tenth, along a cosine.
    """
    points: list[Point] = []

    def keep(_: Strategy, point: Point) -> None:
        points.append(point)
        on_point(point)

    train_all(
        [strategy],
        task,
        network,
        steps=steps,
        seed=seed,
        by_class=by_class,
        on_point=keep,
        make_link=make_link,
    )
    return points


def train_all(
    strategies: Sequence[Strategy],
    task: Task,
    network: Network,
    *,
    steps: int,
    seed: int,
    by_class: bool,
    on_point: Callable[[Strategy, Point], None],
    make_link: Callable[..., Link] = Link,
    guard: Callable[[Strategy], AbstractContextManager[None]] = lambda strategy: nullcontext(),
) -> None:
    """Trains several strategies side by side, each as `train` does, which takes less time.

    What a strategy does runs within its ``guard``, which may change its errors.
    """
    parts = task.parts(network.workers, by_class=by_class, seed=seed)
    runs = []
    for strategy in strategies:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            workers = Workers(task.model(), network.workers, task.train, parts)
        link = make_link(
            network.workers,
            mbps=network.mbps,
            latency_ms=network.latency_ms,
            step_ms=network.step_ms,
            total=steps,
        )
        with guard(strategy):
            runs.append(_Run(strategy, workers, link))
    batches = torch.Generator().manual_seed(seed + 1)
    tests = {math.ceil(steps * (k + 1) / _TESTS) for k in range(_TESTS)}
    for step in range(1, steps + 1):
        drawn = torch.stack(
            [part[torch.randint(len(part), (task.batch,), generator=batches)] for part in parts]
        )
        examples = task.train[0][drawn], task.train[1][drawn]
        gradients = gradients_of([run.workers for run in runs], *examples)
        for run, gradient in zip(runs, gradients, strict=True):
            with guard(run.strategy):
                run.step(gradient, schedule(step / steps))
                point = run.test(task) if step in tests else None
            if point:
                on_point(run.strategy, point)


class _Run:
    """A strategy with its workers, its link and the optimizer of all workers."""

    def __init__(self, strategy: Strategy, workers: Workers, link: Link) -> None:
        self.strategy, self.workers, self._link = strategy, workers, link
        strategy.workers = workers
        with torch.no_grad():
            strategy.start(workers, link)
        self._optimizer = strategy.optimizer(workers.weights)
        self._rate = self._optimizer.param_groups[0]["lr"]

    @torch.no_grad()
    def step(self, gradient: Tensor, share: float) -> None:
        """Takes a step with ``share`` of the rate."""
        weights = self.workers.weights
        for group in self._optimizer.param_groups:
            group["lr"] = self._rate * share
        weights.grad = gradient
        self._link.compute()
        self.strategy.after_backward(weights.grad, self._link)
        self._optimizer.step()
        self.strategy.after_step(weights, self._link)

    @torch.no_grad()
    def test(self, task: Task) -> Point:
        """Returns what the model can do at this step."""
        loss, accuracy = self.workers.test(self.strategy.result(self.workers.weights), *task.test)
        link = self._link
        return Point(
            step=link.steps, seconds=link.seconds, bytes_sent=link.bytes_sent, loss=loss, accuracy=accuracy
        )


def schedule(share: float) -> float:
    """Returns the part of the learning rate after ``share`` of the steps."""
    return min(20 * share, 0.55 + 0.45 * math.cos(math.pi * share))
