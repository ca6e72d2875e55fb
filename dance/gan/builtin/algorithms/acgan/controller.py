"""Chooses the recipe for all nodes of an AC-GAN: the one that reaches the target first over their links.

Every `DWELL` rounds each D-Node reports its link from the hub (96 bytes); the hub measures the reverse link,
decides by the slowest links and answers with a recipe's number (72 bytes per node). Then all change the
codecs that the config leaves to "auto", the gossip period and its step size. Links of further G-Nodes do not
count. The times come from a table (recipes.py), or from a forecast without calibration (forecast.py); either
is called the guide.

A busy receiver times short messages as slow ones. So while the hub's meters know only lower bounds, every
fourth decision assumes faster links. The larger messages that follow either confirm that, or show the rate.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import TypedDict

import torch

from dance.bandwidth import LinkEstimate
from dance.codecs import Codec
from dance.distributed.exchange import Message
from dance.errors import PeerError
from dance.gan.builtin.algorithms.acgan.forecast import Forecast, ForecastState, RoundTraffic
from dance.gan.builtin.algorithms.acgan.recipes import (
    KINDS,
    ROUNDS,
    Recipe,
    RecipeTable,
    read_recipes,
)
from dance.gan.builtin.algorithms.network import Network, address_packets
from dance.gan.builtin.config import HUB, POINT_NUMEL, RunConfig
from dance.gan.builtin.steps.packets import decode_packet, parse_image_codec

DWELL = 30  # a multiple of every period, so that each window has as many gossips per round
RECIPE = "recipe"
_MIN_GAIN = 0.04  # the least gain for which recipes change: less may be noise
_QUANTILE = 0.84  # standard deviations below the mean: the 20th percentile of a normal distribution
_PROBE_ROUNDS = 4 * DWELL
_PROBE_SPEEDUP = 4.0
_LOG = logging.getLogger("dance.gan")


class ControllerState(TypedDict):
    recipe: int  # its index among the guide's recipes
    digest: int
    forecast: ForecastState | None


def make_guide(
    config: RunConfig, texts: Mapping[str, str], image_numel: int, theta_numel: int
) -> RecipeTable | Forecast:
    """Returns the estimator that ranks the recipes of a run: its calibration table, or a forecast.

    texts: the run's codecs by kind, which replace a recipe's unless they are "auto". theta_numel: parameters
    of a discriminator.
    """
    if config.table is not None:
        return read_recipes(config.table)
    batches = config.g_nodes
    batch_numel = config.batch_size * image_numel

    rounds: dict[Recipe, float] = {}
    traffic: list[RoundTraffic] = []
    signatures: set[tuple[str, ...]] = set()
    for recipe in sorted(ROUNDS, key=lambda recipe: ROUNDS[recipe], reverse=True):
        codecs = {}
        for kind in KINDS:
            if texts[kind] == "auto":
                codecs[kind] = recipe_codec(recipe, kind, image_numel)
            else:
                codecs[kind] = parse_image_codec(texts[kind], image_numel)
        # The config's own codecs can make recipes equal: then the one that needs the most rounds counts.
        signature = (*map(str, codecs.values()), str(recipe.period))
        if signature in signatures:
            continue
        signatures.add(signature)
        rounds[recipe] = ROUNDS[recipe]
        gossip_bytes = codecs["gossip"].packet_nbytes(theta_numel) / recipe.period
        down_bytes = batches * codecs["image"].packet_nbytes(batch_numel) + gossip_bytes
        up_bytes = batches * codecs["feedback"].packet_nbytes(batch_numel) + gossip_bytes
        traffic.append(RoundTraffic(down=down_bytes, up=up_bytes, messages=1 + 1 / recipe.period))
    return Forecast(rounds, traffic, config.d_nodes)


def _with_cautious_rate(link: LinkEstimate) -> LinkEstimate:
    """Returns the link with the 20th percentile of its rate, but at least a tenth of the mean."""
    mbps = max(link.rate_mbps - _QUANTILE * link.rate_deviation_mbps, 0.1 * link.rate_mbps)
    return replace(link, rate_mbps=mbps)


def _with_probing_rate(link: LinkEstimate) -> LinkEstimate:
    return replace(link, rate_mbps=_PROBE_SPEEDUP * link.rate_mbps)


def recipe_codec(recipe: Recipe, kind: str, image_numel: int) -> Codec:
    """Returns a recipe's codec of one kind of message, for images of `image_numel` elements."""
    text = getattr(recipe, kind)
    if kind == "image" and image_numel <= POINT_NUMEL and text == "int4":
        text = "int8"  # the data are points in the plane, where 16 levels per axis would show
    return parse_image_codec(text, image_numel)


class Controller:
    """Sets a network's codecs that are left to "auto", at first to a cautious recipe."""

    def __init__(self, config: RunConfig, network: Network, image_numel: int, theta_numel: int) -> None:
        guide = make_guide(config, network.codec_names, image_numel, theta_numel)
        self.guide = guide
        self.forecast = guide if isinstance(guide, Forecast) else None
        self.network = network
        self.image_numel = image_numel
        self.index = guide.initial_index
        self._has_exact_clock = config.simulate
        # No messages of other kinds follow, for which a policy would need measured links.
        network.codec_names = {kind: network.codec_names[kind] for kind in KINDS}
        self._apply_recipe()

    @property
    def recipe(self) -> Recipe:
        return self.guide.recipes[self.index]

    def tick(self, round_index: int) -> bool:
        """Every `DWELL` rounds, before a round: collects links and sets a recipe. Returns whether it did."""
        network = self.network
        if HUB in network.local_nodes and self.forecast is not None and not self.forecast.has_begun:
            self.forecast.begin(round_index, network.exchange.elapsed_s(HUB))
        if round_index == 0 or round_index % DWELL:
            return False
        # A delivery without messages carries only the link reports.
        network.deliver([], [], round_index, [(node, HUB) for node in network.d_ids], reports=True)
        if HUB in network.local_nodes:
            self._decide(round_index)
        self._broadcast_decision(round_index)
        self._apply_recipe()
        return True

    def _broadcast_decision(self, round_index: int) -> None:
        """Sets `index` at all nodes to the hub's. Raises PeerError if their recipes differ."""
        network = self.network
        targets = [node for node in (*network.g_ids, *network.d_ids) if node != HUB]
        outbox: list[Message] = []
        if HUB in network.local_nodes:
            decision = torch.tensor([self.index, self.guide.digest], dtype=torch.float32)
            packet = network.packet(RECIPE, decision, HUB, targets, round_index)
            outbox = address_packets(HUB, targets, {RECIPE: packet})
        expected = network.describe_incoming(RECIPE, [(HUB, node) for node in targets], (2,), round_index)
        for message in network.exchange.deliver(outbox, expected):
            index, digest = map(int, decode_packet(message.packet).tolist())
            if digest != self.guide.digest or not 0 <= index < len(self.guide.recipes):
                raise PeerError(
                    f"node {message.target} and node {HUB} know different recipes; give all the same --table "
                    "and run the same version of dance"
                )
            self.index = index

    def _decide(self, round_index: int) -> None:
        """Takes the best recipe for the slowest links, if its gain is large enough."""
        links = self._slowest()
        if links is None:
            return
        if self.forecast is not None:
            self.forecast.note(round_index, self.network.exchange.elapsed_s(HUB), self.index, *links)
            if not self.forecast.has_measurements:
                return
        is_probe = round_index % _PROBE_ROUNDS == 0 and self._knows_only_lower_bounds()
        down, up = map(_with_probing_rate if is_probe else _with_cautious_rate, links)
        seconds = self.guide.seconds_over(down, up)
        best_index = int(seconds.argmin())
        if seconds[best_index] < (1.0 - _MIN_GAIN) * seconds[self.index]:
            rates = f"{down.rate_mbps:.3g} Mbit/s down, {up.rate_mbps:.3g} up"
            if is_probe:
                rates = f"probing for {rates}"
            _LOG.info(f"round {round_index}: {rates}: from {self.recipe} to {self.guide.recipes[best_index]}")
            self.index = best_index

    def _knows_only_lower_bounds(self) -> bool:
        """Returns whether all links to the hub may be much faster than their meters say."""
        if self._has_exact_clock:
            return False
        meters = self.network.exchange.links
        return all(meters[node, HUB].is_lower_bound for node in self.network.d_ids if (node, HUB) in meters)

    def _slowest(self) -> tuple[LinkEstimate, LinkEstimate] | None:
        """Returns the slowest link down and up; one replaces the other while that has no measurement."""
        meters = self.network.exchange.links
        estimates = [meters[node, HUB].estimate() for node in self.network.d_ids if (node, HUB) in meters]
        uplinks = [link for link in estimates if link is not None]
        downlinks = list(self.network.link_reports[HUB].values())
        if not uplinks and not downlinks:
            return None
        if not uplinks:
            uplinks = downlinks
        if not downlinks:
            downlinks = uplinks
        downlink = min(downlinks, key=lambda link: link.rate_mbps)
        uplink = min(uplinks, key=lambda link: link.rate_mbps)
        return downlink, uplink

    def _apply_recipe(self) -> None:
        for kind in KINDS:
            if self.network.codec_names[kind] == "auto":
                self.network.fixed_codecs[kind] = recipe_codec(self.recipe, kind, self.image_numel)

    def state_dict(self) -> ControllerState:
        forecast = None if self.forecast is None else self.forecast.state_dict()
        return {"recipe": self.index, "digest": self.guide.digest, "forecast": forecast}

    def load_state_dict(self, state: ControllerState) -> None:
        """Loads a state. Raises ValueError if it comes from a run with other recipes."""
        if state["digest"] != self.guide.digest:
            raise ValueError(
                "recipes: not those that the run began with; resume with its version of dance, and with its "
                "--table if it had one"
            )
        if self.forecast is not None:
            assert state["forecast"] is not None  # the digest is that of a forecast
            self.forecast.load_state_dict(state["forecast"])
        self.index = int(state["recipe"])
        self._apply_recipe()
