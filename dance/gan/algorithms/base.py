"""The base class of all training algorithms: a subclass builds its nodes and writes one round of messages."""

from __future__ import annotations

import logging
import math
import pkgutil
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Literal, Protocol

from torch import Tensor, nn

from dance.distributed.exchange import Exchange
from dance.gan.config import RunConfig
from dance.gan.config.model_specs import model_of
from dance.gan.config.process import node_device
from dance.gan.models.build import net_shape
from dance.gan.models.gaussians import CODECS
from dance.gan.models.painter import Fit, layout
from dance.gan.nodes.network import HUB, Edge, Network
from dance.gan.nodes.node import Batches, DNode, GNode, build_discriminator, build_generator, prefixed, under
from dance.gan.nodes.node_data import NodeData
from dance.gan.nodes.painting import CriticNode

# An evaluation during the run, a stop on request, or the end of all rounds.
When = Literal["preview", "stop", "end"]

_LOG = logging.getLogger("dance.gan")


class Stateful(Protocol):
    """A component of an algorithm with per-node state: tensors and JSON values."""

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]: ...

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None: ...

    def admit(self, nodes: Collection[int]) -> None: ...


class Evaluated(Protocol):
    """The generator that node 0 evaluates and exports. raw: without moving average or distillation."""

    @property
    def has_raw(self) -> bool:
        """Whether `raw` gives another generator."""

    def sample(self, num_images: int, *, raw: bool = False) -> Tensor:
        """Returns images on the CPU, from the same noise in each call."""

    def module(self, *, raw: bool = False) -> nn.Module:
        """Returns a copy on the CPU that maps noise to images, as `TrainedGenerator` describes."""

    def state_dict(self) -> dict[str, Tensor]: ...

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None: ...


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

    # Whether checkpoints include the results that `collect` sends to node 0.
    keeps_collected = False

    @abstractmethod
    def round(self, round_index: int) -> None:
        """Trains one round; all nodes of the run call it together."""

    def begins(self, round_index: int) -> bool:
        """Returns whether to call `introduce` before this round: in round 0, if nodes share a painter."""
        spec, painted = self.config.spec, model_of(self.config).sketches
        return round_index == 0 and painted and not spec.own_models and "model" not in spec.ignores

    def introduce(self, nodes: Collection[int]) -> None:
        """Sends the sketches of these D-Nodes to the G-Nodes, or to node 0. All nodes call it together."""
        network = self.network
        edges = [(d, g) for d in network.d_ids for g in network.g_ids or [HUB] if d in nodes and d != g]
        for (source, target), fitted in self._sketches(edges).items():
            self.generators[target].fits[source] = fitted

    def _sketches(self, edges: Sequence[Edge], round_index: int = 0) -> dict[Edge, Fit]:
        """Sends each source's Gaussians along the edges, and returns those that arrived here."""
        own, arrived = {}, defaultdict[Edge, dict[str, Tensor]](dict)
        for edge in edges:
            if isinstance(d := self.discriminators.get(edge[0]), CriticNode):
                with self.network.computing(edge[0]):
                    own[edge] = d.fitted
        for name, shape in layout(net_shape(self.config, self.shape)).shapes.items() if edges else ():
            outgoing = {edge: fitted[name] for edge, fitted in own.items()}
            found = self.network.transfer(name, outgoing, edges, shape, round_index, codec=CODECS[name])
            for edge, tensor in found.items():
                arrived[edge][name] = tensor
        return {**arrived}

    @property
    def waits_first(self) -> bool:
        """Returns whether a round begins with messages, before any node's state changes."""
        return False

    def communicates(self, round_index: int) -> bool:
        """Returns whether a round has communication, which the loss of a peer can interrupt."""
        return True

    def collect(self, round_index: int, when: When) -> bool:
        """Gathers the generator to evaluate after this round at node 0. Returns whether it is available.

        All nodes of the run call it together, and get the same answer.
        """
        return True

    def finish(self, tell: Callable[[str], None]) -> bool:
        """Does slow work at node 0 after `collect`, such as distillation. Returns whether there was any.

        A stop may interrupt it; it is called again when the run is resumed. tell: prints a line.
        """
        return False

    @property
    def evaluated(self) -> Evaluated:
        """The generator of node 0."""
        return self.generators[HUB]

    def sample(self, num_images: int, *, raw: bool = False) -> Tensor:
        return self.evaluated.sample(num_images, raw=raw)

    def module(self, *, raw: bool = False) -> nn.Module:
        return self.evaluated.module(raw=raw)

    def losses(self, node: int) -> tuple[float, float] | None:
        """Returns the last losses of D and G at a D-Node."""
        d = self.discriminators.get(node)
        return None if d is None else (d.d_loss, d.g_loss)

    def codecs(self, node: int) -> dict[str, str]:
        """Returns the codec that a node last used for each kind of message."""
        return dict(self.network.used[node])

    def metrics(self) -> dict[str, Any]:
        """Returns algorithm-specific metrics for metrics.jsonl, as known at node 0."""
        return {}

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Returns a node's checkpoint: tensors, and values for JSON."""
        tensors: dict[str, Tensor] = {}
        meta: dict[str, Any] = {"choice": self.network.state_dict(node)}
        for owner in self._owners(node):
            tensors |= owner.state_dict()
        for name, average in self.averages.items():
            own, meta[name] = average.state(node)
            tensors |= prefixed(f"{name}.", own)
        return tensors, meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        if "choice" in meta:  # standalone runs of 0.1 have none
            self.network.load_state_dict(node, meta["choice"])
        for owner in self._owners(node):
            owner.load_state_dict(tensors)
        for name, average in self.averages.items():
            average.restore(node, under(f"{name}.", tensors), meta.get(name, {}))

    def admit(self, nodes: Collection[int]) -> None:
        """Starts a new group of nodes, after each has restored its state; all of them call it together.

        `nodes` have joined with the state of a peer, and drop its residuals and link measurements.
        """
        for node in nodes:
            if node in self.network.local_nodes:
                self.network.forget(node)
        for average in self.averages.values():
            average.admit(nodes)
        if self.begins(0):
            self.introduce(nodes)

    def _warn_if_untrained(self, period: int, remedies: str = "") -> None:
        """Warns at the server if the run ends before its first exchange, due after `period` rounds."""
        if 0 in self.generators and self.config.rounds < period:
            _LOG.warning(
                f"{self.config.algorithm}: {self.config.rounds} rounds are less than the {period} between "
                f"two exchanges, so the evaluated generator is never trained; take more --rounds{remedies}"
            )

    def _serve(self, w: Tensor, rounds: int) -> None:
        """Sets the servers' generators to an average; their moving averages count it as `rounds` rounds."""
        for node in self.network.g_ids:
            if node in self.generators:
                self.generators[node].net.theta.copy_(w)
                self.generators[node].ema.update(w, rounds)

    def _owners(self, node: int) -> list[GNode | DNode]:
        owners = (self.generators.get(node), self.discriminators.get(node))
        return [owner for owner in owners if owner is not None]

    def _build_discriminators(
        self, parts: Sequence[NodeData], *, averages: bool = False, first_seed: int | None = None
    ) -> dict[int, DNode]:
        """Returns the D-Nodes of this process, each with its images.

        averages: whether all of them apply one averaged gradient, which determines the default optimizer.
        first_seed: the node number that seeds the first one's batches; None: its id.
        """
        config, ids, found = self.config, self.network.all_d_ids, {}
        for number, (node, part) in enumerate(zip(ids, parts, strict=True), first_seed or ids[0]):
            if node in self.network.local_nodes:
                batches = Batches(images=part, size=config.batch_size, seed=config.seed, node=number)
                found[node] = build_discriminator(
                    config, config.choose_d_optimizer(averages=averages), batches
                )
        return found


def build(config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> Algorithm:
    """Builds the config's algorithm with the nodes of this process."""
    built: Algorithm = pkgutil.resolve_name(f"{__package__}.{config.spec.builder}")(config, exchange, parts)
    return built


def build_evaluated(config: RunConfig, shape: Sequence[int]) -> Evaluated:
    """Builds only node 0's generator, so that a saved state can be loaded into it."""
    if config.spec.generator is None:
        return build_generator(config, shape, HUB)
    built: Evaluated = pkgutil.resolve_name(f"{__package__}.{config.spec.generator}")(config, shape)
    return built


def epoch_rounds(config: RunConfig, parts: Sequence[NodeData]) -> int:
    """Returns the rounds per epoch of a worker with the average number of images."""
    images = sum(map(len, parts)) // config.d_nodes
    return max(1, images // (config.batch_size * config.local_steps))


@contextmanager
def silenced() -> Iterator[None]:
    """Suppresses warnings about settings within the block."""
    kept, _LOG.disabled = _LOG.disabled, True
    try:
        yield
    finally:
        _LOG.disabled = kept
