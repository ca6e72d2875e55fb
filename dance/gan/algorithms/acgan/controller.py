"""Chooses the recipe for all nodes of an AC-GAN: the one that reaches the target first over their links.

Every `DWELL` rounds each D-Node reports its link from the hub (96 bytes); the hub measures the reverse link,
decides by the slowest links and answers with a recipe's number (72 bytes per node). Then all change the
codecs that the config leaves to "auto", the gossip period and its step size. Links of further G-Nodes do not
count. The times come from a table (recipes.py), or from a forecast without calibration:

    time to target = (a round without messages + queue * (its bytes / rate + latencies)) * rounds

All messages of a round take `queue` times as long as those of one D-Node: 1 if the hub's link is fast, up to
the number of D-Nodes if it is no faster than theirs. It is fitted as the slope of a round's time over that of
one D-Node's messages, which differ once recipes or links have changed.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import combinations
from statistics import median
from typing import Any

import numpy as np
import torch

from dance.bandwidth import LinkEstimate
from dance.codecs import Codec
from dance.distributed.exchange import Message
from dance.errors import PeerError
from dance.gan.algorithms.acgan.recipes import (
    KINDS,
    ROUNDS,
    Array,
    Recipe,
    RecipeTable,
    read_recipes,
    short_digest,
)
from dance.gan.config import POINT, RunConfig
from dance.gan.nodes.network import HUB, Network, addressed, codec_named, content

DWELL = 30  # a multiple of every period, so that each window has as many gossips per round
RECIPE = "recipe"
_GAIN = 0.04  # the least gain for which recipes change: less may be noise
_QUANTILE = 0.84  # standard deviations below the mean: the 20th percentile of a normal distribution
_LOG = logging.getLogger("dance.gan")
_KEPT = 8  # times of rounds; medians ignore one that an evaluation or a stall lengthened
_APART = 0.2  # the least relative difference of two messages' times that gives a slope


def make_guide(
    config: RunConfig, texts: Mapping[str, str], image_numel: int, theta_numel: int
) -> RecipeTable | Forecast:
    """Returns the estimator that ranks the recipes of a run: its calibration table, or a forecast.

    texts: the run's codecs by kind, which replace a recipe's unless they are "auto". theta_numel: parameters
    of a discriminator.
    """
    if config.table is not None:
        return read_recipes(config.table)
    batches = config.g_nodes if config.acgan.attachment == "all" else 1
    batch_numel = (config.acgan.fake_batch_size or config.batch_size) * image_numel

    rounds: dict[Recipe, float] = {}
    traffic: list[RoundTraffic] = []
    known: set[tuple[str, ...]] = set()
    for recipe, needed in sorted(ROUNDS.items(), key=lambda each: -each[1]):
        codecs = {
            kind: recipe_codec(recipe, kind, image_numel)
            if texts[kind] == "auto"
            else codec_named(texts[kind], image_numel)
            for kind in KINDS
        }
        sent = (*map(str, codecs.values()), str(recipe.period))
        # The config's own codecs can make recipes equal: then the one that needs the most rounds counts.
        if sent in known:
            continue
        known.add(sent)
        rounds[recipe] = needed
        gossip = codecs["gossip"].packet_nbytes(theta_numel) / recipe.period
        down, up = (
            batches * codecs[kind].packet_nbytes(batch_numel) + gossip for kind in ("image", "feedback")
        )
        traffic.append(RoundTraffic(down=down, up=up, messages=1 + 1 / recipe.period))
    return Forecast(rounds, traffic, config.d_nodes)


def _cautious(link: LinkEstimate) -> LinkEstimate:
    """Returns the link with the 20th percentile of its rate."""
    mbps = max(link.rate_mbps - _QUANTILE * link.rate_deviation_mbps, 0.1 * link.rate_mbps)
    return replace(link, rate_mbps=mbps)


def recipe_codec(recipe: Recipe, kind: str, image_numel: int) -> Codec:
    """Returns a recipe's codec of one kind of message, for images of `image_numel` elements."""
    text = getattr(recipe, kind)
    if kind == "image" and image_numel <= POINT and text == "int4":
        text = "int8"  # as the config's default: 16 steps in a direction would show
    return codec_named(text, image_numel)


class Controller:
    """Sets a network's codecs that are left to "auto", at first to a cautious recipe."""

    def __init__(self, config: RunConfig, network: Network, image_numel: int, theta_numel: int) -> None:
        self.guide = guide = make_guide(config, network.texts, image_numel, theta_numel)
        self.forecast = guide if isinstance(guide, Forecast) else None
        self.network = network
        self.image_numel = image_numel
        self.index = guide.first
        # No messages of other kinds follow, for which a policy would need measured links.
        network.texts = {kind: network.texts[kind] for kind in KINDS}
        self._set()

    @property
    def recipe(self) -> Recipe:
        return self.guide.recipes[self.index]

    def tick(self, round_index: int) -> bool:
        """Every `DWELL` rounds, before a round: collects links and sets a recipe. Returns whether it did."""
        network = self.network
        if HUB in network.local_nodes and self.forecast is not None and not self.forecast.begun:
            self.forecast.begin(round_index, network.exchange.elapsed_s(HUB))
        if round_index == 0 or round_index % DWELL:
            return False
        network.deliver([], [], round_index, [(node, HUB) for node in network.d_ids], reports=True)
        targets = [node for node in (*network.g_ids, *network.d_ids) if node != HUB]
        outbox: list[Message] = []
        if HUB in network.local_nodes:
            self._decide(round_index)
            decision = torch.tensor([self.index, self.guide.digest], dtype=torch.float32)
            packet = network.packet(RECIPE, decision, HUB, targets, round_index)
            outbox = addressed(HUB, targets, {RECIPE: packet})
        expected = network.expected(RECIPE, [(HUB, node) for node in targets], (2,), round_index)
        for message in network.exchange.deliver(outbox, expected):
            index, digest = map(int, content(message.packet).tolist())
            if digest != self.guide.digest or not 0 <= index < len(self.guide.recipes):
                raise PeerError(
                    f"node {message.target} and node {HUB} know different recipes; give all the same --table "
                    "and run the same version of dance"
                )
            self.index = index
        self._set()
        return True

    def _decide(self, round_index: int) -> None:
        """Takes the best recipe for the slowest links, if its gain is large enough."""
        links = self._slowest()
        if links is None:
            return
        if self.forecast is not None:
            self.forecast.note(round_index, self.network.exchange.elapsed_s(HUB), self.index, *links)
            if not self.forecast.measured:
                return
        down, up = map(_cautious, links)
        seconds = self.guide.seconds_over(down, up)
        best = int(seconds.argmin())
        if seconds[best] < (1.0 - _GAIN) * seconds[self.index]:
            rates = f"{down.rate_mbps:.3g} Mbit/s down, {up.rate_mbps:.3g} up"
            _LOG.info(f"round {round_index}: {rates}: from {self.recipe} to {self.guide.recipes[best]}")
            self.index = best

    def _slowest(self) -> tuple[LinkEstimate, LinkEstimate] | None:
        """Returns the slowest link down and up; one replaces the other while that has no measurement."""
        links = self.network.exchange.links
        measured = [links[node, HUB].estimate() for node in self.network.d_ids if (node, HUB) in links]
        ups = [link for link in measured if link is not None]
        downs = list(self.network.reported[HUB].values())
        if not (ups or downs):
            return None
        down, up = (min(ways, key=lambda way: way.rate_mbps) for ways in (downs or ups, ups or downs))
        return down, up

    def _set(self) -> None:
        for kind in KINDS:
            if self.network.texts[kind] == "auto":
                self.network.fixed[kind] = recipe_codec(self.recipe, kind, self.image_numel)

    def state_dict(self) -> dict[str, Any]:
        forecast = None if self.forecast is None else self.forecast.state_dict()
        return {"recipe": self.index, "digest": self.guide.digest, "forecast": forecast}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a state. Raises ValueError if it comes from a run with other recipes."""
        if state["digest"] != self.guide.digest:
            raise ValueError(
                "recipes: not those that the run began with; resume with its version of dance, and with its "
                "--table if it had one"
            )
        if self.forecast is not None:
            self.forecast.load_state_dict(state["forecast"])
        self.index = int(state["recipe"])
        self._set()


@dataclass(frozen=True, kw_only=True)
class RoundTraffic:
    """Mean bytes per round of one recipe to a D-Node (down) and from it (up), and messages each way."""

    down: float
    up: float
    messages: float

    def seconds(self, down: LinkEstimate, up: LinkEstimate) -> float:
        """Returns how long they take, one message after the other."""
        wire_s = 8e-6 * (self.down / down.rate_mbps + self.up / up.rate_mbps)
        return wire_s + self.messages * (down.latency_s + up.latency_s)


class Forecast:
    """The forecast of the hub. rounds: needed by each recipe; traffic: of the same recipes, in order."""

    def __init__(
        self, rounds: Mapping[Recipe, float], traffic: Sequence[RoundTraffic], num_workers: int
    ) -> None:
        self.recipes = tuple(rounds)
        self.rounds: Array = np.array(list(rounds.values()))
        self.traffic = tuple(traffic)
        self.num_workers = num_workers
        self.queue = math.sqrt(num_workers)  # until measured: the geometric mean of both extremes
        self._windows: deque[tuple[float, float]] = deque(maxlen=_KEPT)  # seconds of messages, of a round
        self._last: tuple[int, float] | None = None

    @property
    def first(self) -> int:
        """The recipe before any measurement: the one with the fewest bytes."""
        return int(np.argmin([each.down + each.up for each in self.traffic]))

    @cached_property
    def digest(self) -> int:
        return short_digest(repr((self.recipes, self.rounds.tolist())))

    @property
    def begun(self) -> bool:
        return self._last is not None

    def begin(self, round_index: int, clock_s: float) -> None:
        """Records the hub's clock before the first round."""
        self._last = round_index, clock_s

    def note(self, round_index: int, clock_s: float, used: int, down: LinkEstimate, up: LinkEstimate) -> None:
        """Records the clock before a later round; used, down, up: recipe and links since the last call."""
        last, self._last = self._last, (round_index, clock_s)
        # The clock of a resumed run may have restarted.
        if last is None or round_index <= last[0] or clock_s < last[1]:
            return
        round_s = (clock_s - last[1]) / (round_index - last[0])
        self._windows.append((self.traffic[used].seconds(down, up), round_s))
        slopes = [
            (later - earlier) / (more - less)
            for (less, earlier), (more, later) in combinations(self._windows, 2)
            if abs(more - less) > _APART * max(more, less)
        ]
        if slopes:
            self.queue = min(max(median(slopes), 1.0), float(self.num_workers))

    @property
    def measured(self) -> bool:
        return bool(self._windows)

    def seconds_over(self, down: LinkEstimate, up: LinkEstimate) -> Array:
        """Returns each recipe's seconds over these links for the progress of one uncompressed round."""
        wires = np.array([each.seconds(down, up) for each in self.traffic])
        other_s = median(round_s - self.queue * wire_s for wire_s, round_s in self._windows)
        return (max(0.0, other_s) + self.queue * wires) * self.rounds

    def state_dict(self) -> dict[str, Any]:
        last = None if self._last is None else list(self._last)
        return {"windows": [list(each) for each in self._windows], "queue": self.queue, "last": last}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores the hub's measurements; the states of other nodes have none."""
        if state["last"] is None:
            return
        self._windows = deque(((float(w), float(r)) for w, r in state["windows"]), maxlen=_KEPT)
        self.queue = float(state["queue"])
        self._last = int(state["last"][0]), float(state["last"][1])
