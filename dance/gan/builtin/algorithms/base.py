"""The base class of all training algorithms: a subclass builds its nodes and writes one round of messages.

A process holds one node, or all of them in a simulation.
"""

from __future__ import annotations

import logging
import math
import pkgutil
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

from torch import Tensor

from dance.distributed.exchange import Exchange
from dance.gan.builtin.algorithms.network import Edge, Network
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.model_specs import model_of
from dance.gan.builtin.config.process import node_device
from dance.gan.builtin.data.batches import Batches
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.build import net_shape
from dance.gan.builtin.models.gaussians import CODECS
from dance.gan.builtin.models.painter import Fit, layout
from dance.gan.builtin.models.state import add_prefix, strip_prefix
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.steps.node import DNode, GNode, build_discriminator
from dance.gan.builtin.steps.painting import CriticNode

_LOG = logging.getLogger("dance.gan")


class Stateful(Protocol):
    """A component with state per node. Its methods mean the same as those of `Algorithm`."""

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]: ...

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None: ...

    def admit(self, nodes: Collection[int]) -> None: ...


class Algorithm(ABC):
    """The nodes of this process, and how they train together.

    `generators` and `discriminators` hold this process's networks by node id; a node may have one of each.
    `averages` holds the stateful components that synchronize nodes, by their names in checkpoints. `parts`
    are the images of all D-Nodes; for remote nodes only the count and shape are known.
    """

    def __init__(
        self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData], network: Network | None = None
    ) -> None:
        self.config = config
        self.shape = tuple(parts[0].shape[1:])
        self.network = network or Network(config, exchange, math.prod(self.shape))
        self.device = node_device(config)
        self.generators: dict[int, GNode] = {}
        self.discriminators: dict[int, DNode] = {}
        self.averages: dict[str, Stateful] = {}

    @abstractmethod
    def round(self, round_index: int) -> None:
        """Trains one round; all nodes of the run call it together."""

    def needs_sketches(self, round_index: int) -> bool:
        """Returns whether to call `share_sketches` now: in round 0, if nodes share a painter."""
        return round_index == 0 and model_of(self.config).sketches

    def share_sketches(self, nodes: Collection[int]) -> None:
        """Sends the sketches of these D-Nodes to the G-Nodes, or to node 0. All nodes call it together."""
        targets = self.network.g_ids or [HUB]
        edges: list[Edge] = []
        for source in self.network.d_ids:
            if source in nodes:
                edges += [(source, target) for target in targets if target != source]
        if not edges:
            return
        local_fits: dict[Edge, Fit] = {}
        for source, target in edges:
            discriminator = self.discriminators.get(source)
            if isinstance(discriminator, CriticNode):
                with self.network.charge_time(source):  # the first access fits the Gaussians
                    local_fits[source, target] = discriminator.sketch_fit

        received_fits: dict[Edge, dict[str, Tensor]] = defaultdict(dict)
        fit_layout = layout(net_shape(self.config, self.shape))
        for name, shape in fit_layout.shapes.items():
            outbox = {edge: fit[name] for edge, fit in local_fits.items()}
            inbox = self.network.transfer(name, outbox, edges, shape, 0, codec=CODECS[name])
            for edge, tensor in inbox.items():
                received_fits[edge][name] = tensor
        for (source, target), fit in received_fits.items():
            self.generators[target].fits[source] = fit

    @property
    def waits_first(self) -> bool:
        """Returns whether a round begins with messages, before any node's state changes."""
        return False

    def communicates(self, round_index: int) -> bool:
        """Returns whether a round has communication, which the loss of a peer can interrupt."""
        return True

    @property
    def generator(self) -> FinishedGenerator:
        """The generator of node 0, until its next step."""
        return FinishedGenerator(self.config, self.shape, self.generators[HUB].state_dict())

    def losses(self, node: int) -> tuple[float, float] | None:
        """Returns the last losses of D and G at a D-Node."""
        discriminator = self.discriminators.get(node)
        return None if discriminator is None else (discriminator.d_loss, discriminator.g_loss)

    def codecs(self, node: int) -> dict[str, str]:
        """Returns the codec that a node last used for each kind of message."""
        return dict(self.network.last_codecs[node])

    def metrics(self) -> dict[str, Any]:
        """Returns algorithm-specific metrics for metrics.jsonl, as known at node 0."""
        return {}

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Returns a node's checkpoint: tensors, and values for JSON."""
        tensors: dict[str, Tensor] = {}
        meta: dict[str, Any] = {"choice": self.network.state_dict(node)}
        for net in self._networks_of(node):
            tensors |= net.state_dict()
        for name, average in self.averages.items():
            average_tensors, meta[name] = average.state(node)
            tensors |= add_prefix(f"{name}.", average_tensors)
        return tensors, meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        """Loads a node's checkpoint, as `state` returned it."""
        if "choice" in meta:  # standalone runs of 0.1 have none
            self.network.load_state_dict(node, meta["choice"])
        for net in self._networks_of(node):
            net.load_state_dict(tensors)
        for name, average in self.averages.items():
            average.restore(node, strip_prefix(f"{name}.", tensors), meta.get(name, {}))

    def admit(self, nodes: Collection[int]) -> None:
        """Starts a new group of nodes, after each has restored its state; all of them call it together.

        `nodes` have joined with the state of a peer, and drop its residuals and link measurements.
        """
        for node in nodes:
            if node in self.network.local_nodes:
                self.network.forget(node)
        for average in self.averages.values():
            average.admit(nodes)
        if self.needs_sketches(0):
            self.share_sketches(nodes)

    def _warn_if_untrained(self, period: int, remedies: str = "") -> None:
        """Warns at the server if the run ends before its first exchange, due after `period` rounds."""
        if HUB in self.generators and self.config.rounds < period:
            _LOG.warning(
                f"{self.config.algorithm}: {self.config.rounds} rounds are less than the {period} between "
                f"two exchanges, so the evaluated generator is never trained; take more --rounds{remedies}"
            )

    def _set_server_generators(self, w: Tensor, rounds: int) -> None:
        """Sets the servers' generators to an average; their moving averages count it as `rounds` rounds."""
        for node in self.network.g_ids:
            if node in self.generators:
                self.generators[node].net.theta.copy_(w)
                self.generators[node].ema.update(w, rounds)

    def _networks_of(self, node: int) -> list[GNode | DNode]:
        nets = (self.generators.get(node), self.discriminators.get(node))
        return [net for net in nets if net is not None]

    def _build_discriminators(
        self, parts: Sequence[NodeData], *, averages: bool = False, first_seed: int | None = None
    ) -> dict[int, DNode]:
        """Returns the D-Nodes of this process, each with its images.

        averages: whether all of them apply one averaged gradient, which determines the default optimizer.
        first_seed: the node number that seeds the first one's batches; None: its id.
        """
        config = self.config
        d_ids = self.network.all_d_ids
        if first_seed is None:
            first_seed = d_ids[0]
        discriminators = {}
        for index, (node, part) in enumerate(zip(d_ids, parts, strict=True)):
            if node not in self.network.local_nodes:
                continue
            batches = Batches(images=part, size=config.batch_size, seed=config.seed, node=first_seed + index)
            optimizer_name = config.choose_d_optimizer(averages=averages)
            discriminators[node] = build_discriminator(config, optimizer_name, batches)
        return discriminators


def build(config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> Algorithm:
    """Builds the config's algorithm with the nodes of this process."""
    builder = pkgutil.resolve_name(f"dance.gan.{config.spec.builder}")
    algorithm: Algorithm = builder(config, exchange, parts)
    return algorithm


def epoch_rounds(config: RunConfig, parts: Sequence[NodeData]) -> int:
    """Returns the rounds per epoch of a worker with the average number of images."""
    images_per_worker = sum(map(len, parts)) // config.d_nodes
    return max(1, images_per_worker // (config.batch_size * config.local_steps))


@contextmanager
def suppress_warnings() -> Iterator[None]:
    """Suppresses warnings about settings within the block."""
    was_disabled = _LOG.disabled
    _LOG.disabled = True
    try:
        yield
    finally:
        _LOG.disabled = was_disabled
