"""What simulated sites exchange of their weights. Each class states the rule of one class of the engine."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from dance.codecs import Lossless, Uncompressed
from dance.codecs.coding import decode, encode, encode_feedback
from dance.codecs.packet import Packet, derive_seed
from dance.gan.attached.ac_gan.sharing.swap import find_partner
from dance.gan.attached.base.codecs import GOSSIP_CODEC, LIMITS, MODEL, SWAP, WHOLE_CODEC
from dance.gan.builtin.config import HUB
from dance.gan.builtin.simulate.network import Network
from dance.gossip import GossipOptions
from dance.gossip.node import GossipNode
from dance.gossip.step_size import default_step_size
from dance.topology import Topology

_DISCRIMINATOR = "discriminator"
_MAX_STEP_SIZE = 0.5  # of the discriminators' gossip


class Sharing:
    """Changes the sites' ``weights`` in place, ``every`` so many steps. This base class shares nothing."""

    def __init__(self, network: Network, weights: Mapping[int, Tensor], every: int) -> None:
        self.network = network
        self.weights = weights
        self.every = every
        self.sites = list(weights)
        self.numel = len(weights[self.sites[0]])

    def exchange(self, step: int) -> None:
        """Runs after ``step``, which counts from 0. It also delivers the messages that were posted before."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a state of the same sites."""


class Swap(Sharing):
    """MD-GAN: random pairs of sites swap their discriminators."""

    def exchange(self, step: int) -> None:
        partners = {site: find_partner(site, self.sites, step // self.every) for site in self.sites}
        sent = {(site, peer): self.weights[site] for site, peer in partners.items() if peer is not None}
        for (_, site), vector in self.network.post(SWAP, sent).items():
            self.weights[site].copy_(vector)
        self.network.deliver()


class DiscriminatorMean(Sharing):
    """AC-GAN through the hub. What a codec leaves out of a site's change stays in that site's weights."""

    _shared: Tensor | None = None  # until a first exchange has averaged the whole weights exactly

    def exchange(self, step: int) -> None:
        if step == 0:  # as in the engine, where that step shows whether the noise has sectors
            self.network.deliver()
            return
        mean = torch.zeros_like(self.weights[self.sites[0]])
        change = torch.empty_like(mean)
        codecs = [GOSSIP_CODEC]  # the mean has no residual, and so is never coarser
        for site, weights in self.weights.items():
            if self._shared is None:
                packet = encode(weights, Uncompressed())
            else:
                codec = self.network.choose_codec(_DISCRIMINATOR, self.numel, site, [HUB], None)
                seed = derive_seed(0, step=step, sender=site, key=_DISCRIMINATOR, phase="change")
                packet = encode(torch.sub(weights, self._shared, out=change), codec, seed=seed)
            self.network.post_packet(_DISCRIMINATOR, site, [HUB], packet)
            decode(packet, out=change)
            weights.sub_(change)
            mean.add_(change, alpha=1 / len(self.sites))
            codecs.append(packet.codec)
        self.network.deliver()

        finest = max(codecs, key=lambda codec: codec.packet_nbytes(self.numel))
        seed = derive_seed(0, step=step, sender=HUB, key=_DISCRIMINATOR, phase="mean")
        packet = encode(mean, finest, seed=seed)
        self.network.post_packet(_DISCRIMINATOR, HUB, self.sites, packet)
        decode(packet, out=mean)
        for weights in self.weights.values():
            weights.add_(mean)
        self._shared = mean if self._shared is None else self._shared + mean

    def state_dict(self) -> dict[str, Any]:
        return {"shared": self._shared}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state["shared"] is not None:
            self._shared = state["shared"].to(self.weights[self.sites[0]].device)


class ModelMean(Sharing):
    """FL-GAN: the hub averages the changes of both networks by the sites' ``shares``, with error feedback."""

    def __init__(
        self,
        network: Network,
        weights: Mapping[int, Tensor],
        every: int,
        shares: Mapping[int, float],
        hub_weights: Tensor,
    ) -> None:
        super().__init__(network, weights, every)
        self.shared = hub_weights
        self._shares = shares
        self._residuals: dict[int, Tensor] = {}

    def exchange(self, step: int) -> None:
        mean = torch.zeros_like(self.shared)
        for site, weights in self.weights.items():
            packet = self._post(site, [HUB], weights - self.shared, step)
            decode(packet, out=mean, add=True, weight=self._shares[site])
        self.network.deliver()
        decode(self._post(HUB, self.sites, mean, step), out=self.shared, add=True)
        self.network.deliver()
        for weights in self.weights.values():
            weights.copy_(self.shared)

    def _post(self, node: int, targets: list[int], change: Tensor, step: int) -> Packet:
        codec = self.network.choose_codec(MODEL, self.numel, node, targets, self.every)
        seed = derive_seed(0, step=step + 1, sender=node, key="0", phase=MODEL)
        if codec.bounded and not isinstance(codec, Uncompressed | Lossless):
            residual = self._residuals.setdefault(node, torch.zeros_like(change))
            packet = encode_feedback(change, residual, codec, seed=seed)
        else:
            packet = encode(change, codec, seed=seed)
        self.network.post_packet(MODEL, node, targets, packet)
        return packet

    def state_dict(self) -> dict[str, Any]:
        return {"residuals": self._residuals}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._residuals = {node: values.to(self.shared.device) for node, values in state["residuals"].items()}


class ExactGossip(Sharing):
    """Gossip GAN without loss, which needs no public copies: each site averages with its neighbours."""

    def __init__(self, network: Network, weights: Mapping[int, Tensor], every: int, graph: Topology) -> None:
        super().__init__(network, weights, every)
        self._graph = graph

    def exchange(self, step: int) -> None:
        number = step // self.every
        for position, (site, weights) in enumerate(self.weights.items()):
            peers = [self.sites[neighbour] for neighbour in self._graph.neighbors(position, number)]
            packet = encode(weights, self.network.codecs.fixed_codecs[MODEL])
            self.network.post_packet(MODEL, site, peers, packet)
        self.network.deliver()
        rows = torch.stack(list(self.weights.values()))
        mixed = rows.new_tensor(self._graph.weights(number)) @ rows
        torch._foreach_copy_(list(self.weights.values()), list(mixed))


class Gossip(Sharing):
    """CHOCO gossip of the discriminators or of the whole models, as ``kind`` says."""

    def __init__(
        self, network: Network, weights: Mapping[int, Tensor], every: int, graph: Topology, kind: str
    ) -> None:
        super().__init__(network, weights, every)
        self._kind = kind
        step_size: float | str = "auto"
        if kind == _DISCRIMINATOR and kind not in network.codecs.policies:
            codec = network.codecs.fixed_codecs.get(kind, LIMITS[kind].safe)
            step_size = min(_MAX_STEP_SIZE, default_step_size(codec, graph))
        options = GossipOptions(step_size=step_size, guard=False, memory="copies", key=kind)
        first = weights[self.sites[0]]
        self._knows_copies = all(torch.equal(first, other) for other in weights.values())
        reference = first if self._knows_copies else torch.zeros_like(first)
        self._nodes = {
            site: GossipNode(weights[site], graph, position, options, reference=reference, ids=self.sites)
            for position, site in enumerate(self.sites)
        }

    def exchange(self, step: int) -> None:
        inboxes: dict[int, dict[int, Packet]] = {site: {} for site in self.sites}
        for site, node in self._nodes.items():
            codec = self.network.choose_codec(self._kind, self.numel, site, node.peers, self.every)
            is_whole = not self._knows_copies and node.round < node.topology.period
            node.codec = WHOLE_CODEC if is_whole and not isinstance(codec, Uncompressed | Lossless) else codec
            for peer, packet in node.encode().items():
                self.network.post_packet(self._kind, site, [peer], packet)
                inboxes[peer][site] = packet
        self.network.deliver()
        for site, node in self._nodes.items():
            node.receive(inboxes[site])

    def state_dict(self) -> dict[str, Any]:
        for node in self._nodes.values():
            node.codec = "none"  # the next round chooses again, and a codec in Python has no name to load
        nodes = [node.state_dict() for node in self._nodes.values()]
        return {"knows_copies": self._knows_copies, "nodes": nodes}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._knows_copies = state["knows_copies"]
        for node, node_state in zip(self._nodes.values(), state["nodes"], strict=True):
            node.load_state_dict(node_state)
