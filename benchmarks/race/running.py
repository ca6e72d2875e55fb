"""The training loop of the race: accuracy over modelled seconds and bytes."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch

from benchmarks.race.link import Link
from benchmarks.race.strategy import Strategy
from benchmarks.race.tasks import split_examples
from benchmarks.race.workers import Workers, gradients_of
from dance.race import Task

_TESTS = 50  # evaluations per run, evenly spread over its steps


@dataclass(frozen=True, kw_only=True)
class Network:
    """The modelled machines.

    Args:
        workers, step_ms: Their number, and the time that each needs for a step.
        mbps, latency_ms: The link of each.

    Example:
        >>> network = Network(workers=8, mbps=100)
    """

    workers: int = 4
    mbps: float = 1.0
    latency_ms: float = 25.0
    step_ms: float = 20.0


@dataclass(frozen=True, kw_only=True)
class Point:
    """An evaluation of a run, as `train` returns it.

    Args:
        step, seconds, bytes_sent: Steps, modelled time and the busiest worker's traffic so far.
        loss, accuracy: On the task's test data.
    """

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
    """Trains one strategy. All start from the same weights and see the same batches.

    The learning rate rises for a twentieth of the steps, then falls to a tenth along a cosine.

    Args:
        strategy: The communication strategy.
        task: Model and data.
        network: The modelled machines.
        steps: Training steps.
        seed: Seed of weights, partition and batches.
        by_class: Give each worker a few classes (non-IID), not a random part.
        on_point: Called after each of up to 50 evaluations.
        make_link: Called like `Link`.

    Returns:
        The evaluations; the last is of the final model.

    Example:
        >>> points = train(Strategy(), TASKS["digits"](), Network(), steps=20)
    """
    points: list[Point] = []
    for _, point in train_all([strategy], task, network, steps, seed, by_class=by_class, make_link=make_link):
        points.append(point)
        on_point(point)
    return points


def train_all(
    strategies: Sequence[Strategy],
    task: Task,
    network: Network,
    steps: int,
    seed: int,
    *,
    by_class: bool,
    make_link: Callable[..., Link] = Link,
) -> Iterator[tuple[Strategy, Point]]:
    """Yields the evaluations of strategies that train side by side, which is faster than one by one."""
    parts = split_examples(task, network.workers, by_class=by_class, seed=seed)
    timing = {"mbps": network.mbps, "latency_ms": network.latency_ms, "step_ms": network.step_ms}
    runs = []
    for strategy in strategies:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            workers = strategy.workers = Workers(task.model(), network.workers, task.train, parts)
        link = make_link(network.workers, **timing, total=steps)
        with torch.no_grad():
            strategy.start(workers, link)
        optimizer = strategy.optimizer(workers.weights)
        runs.append((strategy, workers, link, optimizer, optimizer.param_groups[0]["lr"]))
    batches = torch.Generator().manual_seed(seed + 1)
    tests = {math.ceil(steps * (k + 1) / _TESTS) for k in range(_TESTS)}
    for step in range(1, steps + 1):
        drawn = torch.stack([own[torch.randint(len(own), (task.batch,), generator=batches)] for own in parts])
        gradients = gradients_of([run[1] for run in runs], task.train[0][drawn], task.train[1][drawn])
        for (strategy, workers, link, optimizer, rate), gradient in zip(runs, gradients, strict=True):
            with torch.no_grad():
                for group in optimizer.param_groups:
                    group["lr"] = rate * schedule(step / steps)
                workers.weights.grad = gradient
                link.compute()
                strategy.after_backward(workers.weights.grad, link)
                optimizer.step()
                strategy.after_step(workers.weights, link)
                if step not in tests:
                    continue
                loss, accuracy = workers.test(strategy.result(workers.weights), *task.test)
            sent = link.bytes_sent
            yield (
                strategy,
                Point(step=step, seconds=link.seconds, bytes_sent=sent, loss=loss, accuracy=accuracy),
            )


def schedule(share: float) -> float:
    """Returns the learning rate factor after ``share`` of the steps."""
    return min(20 * share, 0.55 + 0.45 * math.cos(math.pi * share))
