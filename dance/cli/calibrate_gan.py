"""`dance calibrate gan`: which recipe for a GAN's messages reaches the target first over which link.

    time to target = (compute + code + bytes / rate + latency) * rounds

for each recipe of dance.gan.builtin.algorithms.acgan.recipes, mean rate and deviation: rounds through a hub
are simulated over a seeded synthetic trace, as in dance.cli.calibrate. Computing and codecs are timed here.
All links have the rate of the row, unless that of the hub is given: it carries the messages of all D-Nodes.

In a round the hub sends generated images ("image") and receives their gradients ("feedback"). Once per period
of rounds, the discriminators' weights go to the hub and back ("gossip"). `ROUNDS` has the rounds that each
recipe needs to reach the target quality, relative to the first recipe, which does not compress.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import date
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

import dance
from dance.bandwidth import Trace
from dance.base.threads import use_torch_threads
from dance.cli.calibrate import make_trace, print_links, validate_links
from dance.codecs.speed import measure_speed
from dance.data import load
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.validation import validate

if TYPE_CHECKING:  # they import torch, which --help does not need
    from dance.gan.builtin.algorithms.acgan.recipes import Recipe, RecipeTable

_NUM_START_TIMES = 20  # evenly spaced times on a trace at which simulated rounds start
_NUM_TIMED_ROUNDS = 8  # timed rounds; their median is the compute time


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
    config: CalibrateGanConfig, on_step: Callable[[int, int, str], None] = lambda done, total, text: None
) -> RecipeTable:
    """Returns the time to the target for every rate, deviation and recipe.

    ``on_step`` gets the description of the current step, the number of steps done and their total.
    Raises ValueError for invalid settings.
    """
    from dance.gan.builtin.algorithms.acgan.recipes import ROUNDS, RecipeTable

    rates, deviations = validate_links(config.mbps, config.deviation, config.latency_ms)
    if config.hub_mbps is not None and not 0.0 < config.hub_mbps < float("inf"):
        raise ValueError(f"calibrate: --hub-mbps: expected a rate above 0, got {config.hub_mbps}")
    if config.compute_ms is not None and not 0.0 <= config.compute_ms < float("inf"):
        raise ValueError(f"calibrate: --compute-ms: expected at least 0, got {config.compute_ms}")
    run = config.run
    validate(run)
    recipes = tuple(ROUNDS)
    num_steps = 1 + len(recipes) + len(rates)
    shape = tuple(load(run.data).images.shape[1:])

    on_step(0, num_steps, "timing a round")
    compute_s, discriminator_numel = _time_round(run, shape)
    if config.compute_ms is not None:
        compute_s = config.compute_ms / 1e3

    loads_by_recipe = {}
    for step, recipe in enumerate(recipes, 1):
        on_step(step, num_steps, f"measuring {recipe}")
        loads_by_recipe[recipe] = _measure_loads(recipe, run, shape, discriminator_numel)

    seconds = np.empty((len(rates), len(deviations), len(recipes)))
    for rate_index, rate in enumerate(rates):
        on_step(1 + len(recipes) + rate_index, num_steps, f"simulating {rate:g} Mbit/s")
        for deviation_index, deviation in enumerate(deviations):
            trace = make_trace(rate, deviation, run.seed)
            for recipe_index, recipe in enumerate(recipes):
                round_s = mean_round_s(
                    recipe.period,
                    loads_by_recipe[recipe],
                    trace,
                    compute_s=compute_s,
                    latency_s=config.latency_ms / 1e3,
                    d_nodes=run.d_nodes,
                    hub_mbps=config.hub_mbps,
                )
                seconds[rate_index, deviation_index, recipe_index] = ROUNDS[recipe] * round_s
    on_step(num_steps, num_steps, "done")

    metadata = {
        "made_on": date.today().isoformat(),
        "dance": dance.info()["version"],
        "data": run.data,
        "d_nodes": run.d_nodes,
        "batch_size": run.batch_size,
        "discriminator": discriminator_numel,
        "hub_mbps": config.hub_mbps,
        "latency_ms": config.latency_ms,
        "compute_ms": round(1e3 * compute_s, 3),
        "seconds": "to the target, in units of rounds of uncompressed messages",
    }
    return RecipeTable(mbps=rates, deviations=deviations, recipes=recipes, seconds=seconds, about=metadata)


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
    """Simulates periods of rounds from several start times, and returns the mean seconds per round.

    Every D-Node's link follows ``trace``, and so does the hub's unless ``hub_mbps`` is given.
    """
    start_times = [0.0]  # One is enough for a constant rate.
    if len(trace.mbps) > 1:
        start_times = np.linspace(0.0, trace.period_s, _NUM_START_TIMES, endpoint=False).tolist()
    total_s = 0.0
    for start_s in start_times:
        now_s = start_s
        for round_index in range(period):
            now_s += compute_s
            is_gossip_round = round_index == period - 1
            kinds = ["image", "gossip", "gossip", "feedback"] if is_gossip_round else ["image", "feedback"]
            for kind in kinds:
                num_bytes = loads[kind].num_bytes
                if hub_mbps is None:
                    now_s = trace.finish_s(now_s, d_nodes * num_bytes)
                else:
                    hub_megabits = d_nodes * num_bytes * 8e-6
                    now_s = max(trace.finish_s(now_s, num_bytes), now_s + hub_megabits / hub_mbps)
                now_s += latency_s + loads[kind].code_s
        total_s += (now_s - start_s) / period
    return total_s / len(start_times)


def _measure_loads(
    recipe: Recipe, run: RunConfig, shape: tuple[int, ...], discriminator_numel: int
) -> dict[str, Load]:
    """Returns the size and the measured coding time of each kind of message, for images of `shape`."""
    from dance.gan.builtin.algorithms.acgan.controller import recipe_codec
    from dance.gan.builtin.algorithms.acgan.recipes import KINDS

    image_numel = math.prod(shape)
    loads = {}
    for kind in KINDS:
        codec = recipe_codec(recipe, kind, image_numel)
        numel = discriminator_numel if kind == "gossip" else run.batch_size * image_numel
        speed = measure_speed(codec, feedback=kind == "gossip", numel=numel)
        # The hub encodes or decodes the messages of all D-Nodes, and each D-Node only its own.
        code_s = numel * (speed.encode_s + speed.decode_s) * (run.d_nodes + 1) / 2
        loads[kind] = Load(codec.packet_nbytes(numel), code_s)
    return loads


def _time_round(run: RunConfig, shape: tuple[int, ...]) -> tuple[float, int]:
    """Returns the median compute time of a round, and the number of the discriminator's parameters.

    It times the G-Node's forward and backward pass for all D-Nodes, and one D-Node's steps and feedback.
    """
    import torch

    from dance.gan.builtin.data.batches import Batches
    from dance.gan.builtin.steps.node import build_discriminator, build_generator

    with use_torch_threads(run.threads):
        images = torch.zeros((run.batch_size, *shape))
        generator = build_generator(run, shape, 0)
        batches = Batches(images=images, size=run.batch_size, seed=run.seed, node=1)
        discriminator = build_discriminator(run, run.d_optimizer or "block-adam", batches)
        d_node_ids = range(1, 1 + run.d_nodes)
        times = []
        for round_index in range(_NUM_TIMED_ROUNDS):
            start_s = time.perf_counter()
            fakes = generator.generate(round_index, d_node_ids)
            discriminator.local_update(round_index, fakes[1])
            discriminator.optimizer.end_round()
            feedback = discriminator.feedback(fakes[1])
            generator.step_from_feedback(dict.fromkeys(d_node_ids, feedback), run.d_nodes * run.batch_size)
            times.append(time.perf_counter() - start_s)
        return float(np.median(times)), discriminator.net.theta.numel()


def print_recipes(table: RecipeTable) -> None:
    """Prints the best recipe of every link, and how many times faster it is than not compressing."""
    title = (
        f"{table.about['data']}, {table.about['d_nodes']} D-Nodes: the recipe that reaches the target first "
        "(gossip, its period, images, feedback), speed-up over no compression"
    )
    cells = [_format_row(table, rate_seconds) for rate_seconds in table.seconds]
    print_links(title, table.mbps, table.deviations, cells)


def _format_row(table: RecipeTable, seconds: NDArray[np.float64]) -> list[str]:
    """Returns the fastest recipe per deviation and its speed-up, from `seconds`, (deviations, recipes)."""
    cells = []
    for seconds_by_recipe in seconds:
        best_index = int(seconds_by_recipe.argmin())
        recipe = table.recipes[best_index]
        gossip, _, _ = recipe.gossip.partition(":")  # the codec's name, without its parameters
        image, _, _ = recipe.image.partition(":")
        feedback, _, _ = recipe.feedback.partition(":")
        uncompressed_s = seconds_by_recipe[0]
        speedup = uncompressed_s / seconds_by_recipe[best_index]
        cells.append(f"{gossip}/{recipe.period} {image} {feedback}  {speedup:.1f}x")
    return cells
