"""The recipe that all nodes of an AC-GAN follow: the one that reaches the target first over their links.

A forecast (dance.gan.algorithms.auto.forecast) or a table (dance.gan.algorithms.auto.recipes) says which one
that is.

Every `DWELL` rounds each D-Node reports its link from the hub (96 bytes); the hub measures the way back
itself, decides by the slowest links and answers with a recipe's number (72 bytes per node). Then all change
together the codecs that the config leaves to "auto", the gossip's period and its step size. The rate of a
link counts less 0.84 of its standard deviation: the lower fifth. Links of further G-Nodes do not count.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch

from dance.bandwidth import LinkEstimate
from dance.codecs import Codec
from dance.distributed.exchange import Message
from dance.errors import PeerError
from dance.gan.algorithms.acgan.forecast import Forecast, RoundTraffic
from dance.gan.algorithms.acgan.recipes import KINDS, ROUNDS, Recipe, RecipeTable, read_recipes
from dance.gan.config import POINT, RunConfig
from dance.gan.nodes.network import Network, addressed, codec_named, content
from dance.gan.runner.crew import HUB

DWELL = 30  # a multiple of every period, so that each window has as many gossips per round
RECIPE = "recipe"
_GAIN = 0.04  # the least gain for which recipes change: less may be noise
_QUANTILE = 0.84  # standard deviations below the mean: the lower fifth of a normal rate
_LOG = logging.getLogger("dance.gan")


def make_guide(
    config: RunConfig, texts: Mapping[str, str], image_numel: int, theta_numel: int
) -> RecipeTable | Forecast:
    """Returns what chooses the recipes of a run: its table, or a forecast.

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
        traffic.append(
            RoundTraffic(
                down=batches * codecs["image"].packet_nbytes(batch_numel) + gossip,
                up=batches * codecs["feedback"].packet_nbytes(batch_numel) + gossip,
                messages=1 + 1 / recipe.period,
            )
        )
    return Forecast(rounds, traffic, config.d_nodes)


def _cautious(link: LinkEstimate) -> LinkEstimate:
    """Returns the link with the lower fifth of its rate."""
    mbps = max(link.rate_mbps - _QUANTILE * link.rate_deviation_mbps, 0.1 * link.rate_mbps)
    return replace(link, rate_mbps=mbps)


def recipe_codec(recipe: Recipe, kind: str, image_numel: int) -> Codec:
    """Returns a recipe's codec of one kind of message, for images of `image_numel` elements."""
    text = getattr(recipe, kind)
    if kind == "image" and image_numel <= POINT and text == "int4":
        text = "int8"  # as the config's default: 16 steps in a direction would show
    return codec_named(text, image_numel)


class Controller:
    """Sets the codecs of a network that are left to "auto"; begins with a cautious recipe.

    `image_numel`: elements of one image, by which block=image is resolved.
    """

    def __init__(self, guide: RecipeTable | Forecast, network: Network, image_numel: int) -> None:
        self.guide = guide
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
            _LOG.info(
                "round %d: %.3g Mbit/s down, %.3g up: from %s to %s",
                round_index,
                down.rate_mbps,
                up.rate_mbps,
                self.recipe,
                self.guide.recipes[best],
            )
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
        """Takes over a state; ValueError where it is of a run with another table."""
        if state["digest"] != self.guide.digest:
            raise ValueError(
                "recipes: not those that the run began with; resume with its version of dance, and with its "
                "--table if it had one"
            )
        if self.forecast is not None:
            self.forecast.load_state_dict(state["forecast"])
        self.index = int(state["recipe"])
        self._set()
