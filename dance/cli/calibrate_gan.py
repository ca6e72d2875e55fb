"""`dance calibrate gan`: what `--codec auto` chooses for AC-GAN on links of several rates, and what it gains.

It simulates some rounds on each link, with the engine's policy and codecs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from dance.cli.calibrate import validate_links
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.defaults import with_model_defaults
from dance.gan.builtin.config.validation import validate

if TYPE_CHECKING:  # it imports torch, which --help does not need
    from dance.gan.builtin.data.node_data import NodeData

_SETTLING_ROUNDS = 30  # in which the policy measures the links, and raises its bits
_TIMED_ROUNDS = 10
KINDS = ("image", "feedback", "gossip")


@dataclass(frozen=True, kw_only=True)
class CalibrateGanConfig:
    """The flags of `dance calibrate gan`."""

    mbps: tuple[float, ...] = (1.0, 10.0, 100.0, 1000.0)
    """Rates of the links in Mbit/s."""
    hub_mbps: float | None = None
    """Rate of the hub's link, which carries the messages of all D-Nodes; by default that of the others."""
    latency_ms: float = 5.0
    """Delay of each link in milliseconds."""
    run: RunConfig = field(default_factory=RunConfig)
    """The run that gives the networks, the batch size and the number of D-Nodes."""


class Choice(NamedTuple):
    """The result for one rate: the first D-Node's codecs by kind, and the times of a round."""

    mbps: float
    codecs: dict[str, str]
    round_s: float
    uncompressed_s: float


def calibrate_gan(
    config: CalibrateGanConfig, on_step: Callable[[int, int, str], None] = lambda done, total, text: None
) -> list[Choice]:
    """Raises ValueError for invalid settings. ``on_step`` gets the steps done, their total, and a text."""
    from dance.gan.builtin.data.node_data import adopt_num_classes, run_data

    rates, _ = validate_links(config.mbps, [0.0], config.latency_ms)
    if config.hub_mbps is not None and not 0.0 < config.hub_mbps < float("inf"):
        raise ValueError(f"calibrate: --hub-mbps: expected a rate above 0, got {config.hub_mbps}")
    if (config.run.algorithm, config.run.layout) != ("ac-gan", "model-parallel"):
        raise ValueError(
            "calibrate: it covers model parallel ac-gan; try others with `dance train --simulate`"
        )
    run = with_model_defaults(replace(config.run, simulate=True, codec="auto"))
    validate(run)
    data = run_data(run, None)
    run = adopt_num_classes(run, data)
    choices = []
    for index, rate in enumerate(rates):
        on_step(index, len(rates), f"simulating {rate:g} Mbit/s")
        delay = f"{config.latency_ms:f}ms"
        run = replace(run, links=f"{rate:f}mbit,{delay}; 0: {config.hub_mbps or rate:f}mbit,{delay}")
        codecs, round_s = _simulate(run, data.parts, _SETTLING_ROUNDS)
        _, uncompressed_s = _simulate(replace(run, codec="none"), data.parts, 1)
        choices.append(Choice(rate, codecs, round_s, uncompressed_s))
    on_step(len(rates), len(rates), "done")
    return choices


def _simulate(run: RunConfig, parts: Sequence[NodeData], first_round: int) -> tuple[dict[str, str], float]:
    """Returns the last codecs, and the mean seconds of the rounds from ``first_round`` on."""
    from dance.base.threads import use_torch_threads
    from dance.gan.attached.base.codecs import Codecs
    from dance.gan.builtin.recipes import choose_codec, choose_recipe
    from dance.gan.builtin.simulate.network import Network
    from dance.gan.builtin.simulate.nodes import Node, Site
    from dance.gan.builtin.simulate.rounds import ModelParallel

    recipe = choose_recipe(run, [len(part) for part in parts])
    network = Network(run)
    network.codecs = Codecs(choose_codec(run, recipe))
    hub = Node(run, parts[0].shape[1:])
    sites = {number: Site(run, part, number, 1.0) for number, part in enumerate(parts, 1)}
    for site in sites.values():
        hub.g_node.fits.update(site.g_node.fits)
    layout = ModelParallel(recipe, hub, sites, network, 0, False)
    times_s = []
    with use_torch_threads(run.threads):
        for round_index in range(first_round + max(_TIMED_ROUNDS, run.acgan.period or 0)):
            times_s.append(network.virtual_s)
            network.begin_round(round_index)
            layout.train_round(round_index)
    round_s = (network.virtual_s - times_s[first_round]) / (len(times_s) - first_round)
    return network.used_codecs[0] | network.used_codecs[1], round_s


def format_choice(choice: Choice) -> list[str]:
    """Returns the cells for the rate, each of `KINDS`, the milliseconds of a round, and the speed-up."""
    codecs = [choice.codecs.get(kind, "") for kind in KINDS]
    speedup = choice.uncompressed_s / choice.round_s
    return [f"{choice.mbps:g}", *codecs, f"{1000 * choice.round_s:.0f}", f"{speedup:.1f}x"]
