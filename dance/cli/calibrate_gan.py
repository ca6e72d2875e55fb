"""`dance calibrate gan`: which recipe for a GAN's messages reaches the target first over which link.

    time to target = (compute + code + bytes / rate + latency) * rounds

for each recipe of dance.gan.algorithms.acgan.recipes, mean rate and deviation: rounds through a hub are
simulated over a seeded synthetic trace, as in dance.cli.calibrate. Computing and codecs are timed here. All
links have the rate of the row, unless that of the hub is given: it carries the messages of all D-Nodes.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import date
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

import dance
from dance.bandwidth import Trace
from dance.cli.calibrate import checked_links, print_links, trace_of
from dance.codecs.speed import measure_speed
from dance.data import load
from dance.gan.config import RunConfig
from dance.gan.config.validation import validate

if TYPE_CHECKING:  # they import torch, which --help does not need
    from dance.gan.algorithms.acgan.recipes import Recipe, RecipeTable

_STARTS = 20  # evenly spaced times on a trace at which simulated rounds start
_TIMED = 8  # timed rounds; their median is the compute time


@dataclass(frozen=True, kw_only=True)
class CalibrateGanConfig:
    """The flags of `dance calibrate gan`."""

    to: str = "gan-calibration.json"
    """The file to write."""
    mbps: tuple[float, ...] = (0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 1000.0)
    """Mean rates of the links in Mbit/s."""
    deviation: tuple[float, ...] = (0.0, 0.25, 0.5, 1.0)
    """Standard deviations of the rate, as shares of the mean."""
    hub_mbps: float | None = None
    """Rate of the G-Node's own link, which carries the messages of all D-Nodes; None: that of the others."""
    latency_ms: float = 5.0
    """Latency of each message in milliseconds."""
    compute_ms: float | None = None
    """Compute time of a round in milliseconds; None: measured here."""
    run: RunConfig = field(default_factory=RunConfig)
    """The run that gives the networks, the batch size and the number of D-Nodes."""


class Load(NamedTuple):
    """Costs of one kind of message in a recipe."""

    num_bytes: int  # of one message
    code_s: float  # to encode and decode all such messages of a round


def calibrate_gan(
    config: CalibrateGanConfig, on_step: Callable[[str, int, int], None] = lambda text, done, total: None
) -> RecipeTable:
    """Measures and computes; ``on_step`` gets the current step, the number of steps done and their total.

    Raises ValueError for invalid settings.
    """
    from dance.gan.algorithms.acgan.recipes import ROUNDS, RecipeTable

    rates, deviations = checked_links(config.mbps, config.deviation, config.latency_ms)
    if config.hub_mbps is not None and not 0.0 < config.hub_mbps < float("inf"):
        raise ValueError(f"calibrate: --hub-mbps: expected a rate above 0, got {config.hub_mbps}")
    if config.compute_ms is not None and not 0.0 <= config.compute_ms < float("inf"):
        raise ValueError(f"calibrate: --compute-ms: expected at least 0, got {config.compute_ms}")
    run = config.run
    validate(run)
    recipes = tuple(ROUNDS)
    total = 1 + len(recipes) + len(rates)
    shape = tuple(load(run.data).images.shape[1:])
    on_step("timing a round", 0, total)
    compute_s, theta_numel = _round_s(run, shape)
    if config.compute_ms is not None:
        compute_s = config.compute_ms / 1e3
    loads = []
    for done, recipe in enumerate(recipes, 1):
        on_step(f"measuring {recipe}", done, total)
        loads.append(_loads(recipe, run, shape, theta_numel))
    seconds = np.empty((len(rates), len(deviations), len(recipes)))
    for i, rate in enumerate(rates):
        on_step(f"simulating {rate:g} Mbit/s", 1 + len(recipes) + i, total)
        for j, deviation in enumerate(deviations):
            trace = trace_of(rate, deviation, run.seed)
            for r, recipe in enumerate(recipes):
                seconds[i, j, r] = ROUNDS[recipe] * mean_round_s(
                    recipe.period,
                    loads[r],
                    trace,
                    compute_s=compute_s,
                    latency_s=config.latency_ms / 1e3,
                    d_nodes=run.d_nodes,
                    hub_mbps=config.hub_mbps,
                )
    on_step("done", total, total)
    about = {
        "made_on": date.today().isoformat(),
        "dance": dance.info()["version"],
        "data": run.data,
        "d_nodes": run.d_nodes,
        "batch_size": run.batch_size,
        "discriminator": theta_numel,
        "hub_mbps": config.hub_mbps,
        "latency_ms": config.latency_ms,
        "compute_ms": round(1e3 * compute_s, 3),
        "seconds": "to the target, in units of rounds of uncompressed messages",
    }
    return RecipeTable(mbps=rates, deviations=deviations, recipes=recipes, seconds=seconds, about=about)


def mean_round_s(
    period: int,
    loads: Mapping[str, Load],
    trace: Trace,
    *,
    compute_s: float,
    latency_s: float,
    d_nodes: int,
    hub_mbps: float | None = None,
) -> float:
    """Returns the mean seconds of a round over ``trace``, the hub's link too unless ``hub_mbps`` is given."""
    starts = np.linspace(0.0, trace.period_s, _STARTS, endpoint=False) if len(trace.mbps) > 1 else np.zeros(1)
    total_s = 0.0
    for start_s in starts.tolist():
        at_s = start_s
        for r in range(period):
            at_s += compute_s
            gossips = ("gossip", "gossip") if r == period - 1 else ()
            for num_bytes, code_s in (loads[kind] for kind in ("image", *gossips, "feedback")):
                if hub_mbps is None:
                    at_s = trace.finish_s(at_s, d_nodes * num_bytes)
                else:
                    at_s = max(trace.finish_s(at_s, num_bytes), at_s + d_nodes * num_bytes * 8e-6 / hub_mbps)
                at_s += latency_s + code_s
        total_s += (at_s - start_s) / period
    return total_s / len(starts)


def _loads(recipe: Recipe, run: RunConfig, shape: tuple[int, ...], theta_numel: int) -> dict[str, Load]:
    from dance.gan.algorithms.acgan.controller import recipe_codec
    from dance.gan.algorithms.acgan.recipes import KINDS

    image_numel = math.prod(shape)
    loads = {}
    for kind in KINDS:
        codec = recipe_codec(recipe, kind, image_numel)
        numel = theta_numel if kind == "gossip" else run.batch_size * image_numel
        speed = measure_speed(codec, feedback=kind == "gossip", numel=numel)
        # The hub encodes or decodes the messages of all D-Nodes, and each D-Node only its own.
        code_s = numel * (speed.encode_s + speed.decode_s) * (run.d_nodes + 1) / 2
        loads[kind] = Load(codec.packet_nbytes(numel), code_s)
    return loads


def _round_s(run: RunConfig, shape: tuple[int, ...]) -> tuple[float, int]:
    """Returns the median compute time of a round, and the number of the discriminator's parameters.

    It times the G-Node's forward and backward pass for all D-Nodes, and one D-Node's steps and feedback.
    """
    import torch

    from dance.base.threads import torch_threads
    from dance.gan.nodes.node import Batches, build_discriminator, build_generator

    with torch_threads(run.threads):
        images = torch.zeros((run.batch_size, *shape))
        g = build_generator(run, shape, 0)
        batches = Batches(images=images, size=run.batch_size, seed=run.seed, node=1)
        d = build_discriminator(run, run.d_optimizer or "block-adam", batches)
        d_ids = range(1, 1 + run.d_nodes)
        times = []
        for r in range(_TIMED):
            began = time.perf_counter()
            fakes = g.generate(r, d_ids)
            d.local_update(r, fakes[1])
            d.optimizer.end_round()
            feedback = d.feedback(fakes[1])
            g.step_from_feedback(dict.fromkeys(d_ids, feedback), run.d_nodes * run.batch_size)
            times.append(time.perf_counter() - began)
        return float(np.median(times)), d.net.theta.numel()


def print_recipes(table: RecipeTable) -> None:
    """Prints the best recipe of every link, and how many times faster it is than not compressing."""
    title = (
        f"{table.about['data']}, {table.about['d_nodes']} D-Nodes: the recipe that reaches the target first "
        "(gossip, its period, images, feedback), speed-up over no compression"
    )
    print_links(
        title, table.mbps, table.deviations, [[_cell(table, s) for s in row] for row in table.seconds]
    )


def _cell(table: RecipeTable, seconds: Any) -> str:
    best = int(seconds.argmin())
    recipe = table.recipes[best]
    gossip, image, feedback = (
        text.partition(":")[0] for text in (recipe.gossip, recipe.image, recipe.feedback)
    )
    return f"{gossip}/{recipe.period} {image} {feedback}  {seconds[0] / seconds[best]:.1f}x"
