"""A private run over a network: nodes and hub take turns in the first round, and nothing is trained."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any

import torch
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.distributed.exchange import Exchange
from dance.errors import DanceError, PeerError
from dance.gan.algorithms.base import Algorithm
from dance.gan.algorithms.moments import account
from dance.gan.algorithms.moments.generator import PrivateGenerator
from dance.gan.algorithms.moments.hub import Hub
from dance.gan.algorithms.moments.masks import KEY_NBYTES, Masks, fingerprint, revealed
from dance.gan.algorithms.moments.node import Node
from dance.gan.algorithms.moments.noise import Draw, from_system, pack, unpack
from dance.gan.algorithms.moments.terms import params_of, promise
from dance.gan.config import RunConfig
from dance.gan.config.process import say
from dance.gan.config.simulation import WHOLE
from dance.gan.nodes.network import FP16, HUB
from dance.gan.nodes.node_data import NodeData, is_one_node, is_private

KEY, SIZE, SUM, ANSWER = "key", "size", "sum", "answer"


class Moments(Algorithm):
    """The hub is node 0, which has no images.

    draw: the nodes' source of noise; only tests replace the operating system's.
    """

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        super().__init__(config, exchange, parts)
        self.params = params_of(config, self.shape)
        self.parts = dict(zip(self.network.d_ids, parts, strict=True))
        self.draw: Draw = from_system
        self._generator = PrivateGenerator(config, self.shape)
        self._keys: dict[str, str] = {}

    def round(self, round_index: int) -> None:
        if round_index or self._generator.fitted is not None:
            return  # each further one would spend epsilon again
        network, params = self.network, self.params
        nodes = {}
        for node in network.d_ids:
            if node in network.local_nodes:
                with network.computing(node, share=WHOLE):
                    nodes[node] = Node(self.parts[node], params, self.draw)
        masks = self._masked([*nodes]) if params.secure else {}
        names = self.parts[network.d_ids[0]].class_names or [*map(str, range(params.classes))]
        seed = derive_seed(network.seed, 0, HUB, SUM, "fit")
        hub = Hub(params, names, seed) if HUB in network.local_nodes else None
        self._spend([self.parts[node] for node in nodes])
        try:
            self._stages(hub, nodes, masks)
        except PeerError as error:
            text = "a private run needs every node to the end, and its epsilon is spent; start a new one"
            raise PeerError(f"{error}; {text}") from error.__cause__
        self._generator.fitted = None if hub is None else hub.fitted

    def _stages(self, hub: Hub | None, nodes: Mapping[int, Node], masks: Mapping[int, Masks]) -> None:
        """Exchanges sums and answers, for the hub and the nodes in this process."""
        network, params = self.network, self.params
        # Nodes without images only keep in step; the hub leaves their noise out.
        heard = 1 if is_one_node(self.config) else None
        sizes, stages = None, [stage for stage, _ in params.noises(1)]
        done = 0
        while done < len(stages):
            stage = stages[done]
            sent = self._sent(nodes, params.sums_shape(stage, sizes), masks, done)
            answers = {}
            if hub is not None:
                with network.computing(HUB):
                    hub.hear(sent[:heard])
                    if hub.fitted is None:
                        answers = dict.fromkeys(network.d_ids, hub.answer())
            done += 1
            if done == len(stages):
                break
            shape = (params.answer_numel(stage, sizes),)
            for node, answer in network.from_hub(ANSWER, answers, shape, codec=FP16).items():
                with network.computing(node):
                    nodes[node].hear(answer)
            if sizes is None:
                sizes = hub.sizes if hub is not None else next(iter(nodes.values())).sizes
                assert sizes is not None
                stages = [stage for stage, _ in params.noises(sizes.parts)]

    def _spend(self, parts: Sequence[NodeData]) -> None:
        """Records the run in the ledgers of this process's nodes, once all nodes are ready and allowed."""
        import_module("safetensors.torch")  # without it the result could not be saved
        places = [part.source for part in parts if len(part) and is_private(self.config)]
        account.check(places, self.params)
        self.network.exchange.any(False)
        account.spend(places, self.params)

    def _masked(self, nodes: Sequence[int]) -> dict[int, Masks]:
        """Lets all nodes agree on masks; their public keys travel through the hub."""
        network = self.network
        masks = {node: Masks() for node in nodes}
        own = {node: torch.tensor([*each.public]).float() for node, each in masks.items()}
        arrived = network.to_hub(KEY, own, (KEY_NBYTES,))
        seen = {HUB: torch.cat([*arrived.values()])} if HUB in network.local_nodes else {}
        every = dict.fromkeys(network.d_ids, seen[HUB]) if seen else {}
        for node, values in (seen | network.from_hub(KEY, every, (KEY_NBYTES * len(network.d_ids),))).items():
            keys = [bytes(row.tolist()) for row in values.clamp(0, 255).to(torch.uint8).view(-1, KEY_NBYTES)]
            if node != HUB:
                masks[node].agree(keys)
            self._keys = {"key_fingerprint": fingerprint(keys)}
            say(f"node {node}: key fingerprint {fingerprint(keys)}; it must be the same at every site")
        return masks

    def _sent(
        self, nodes: Mapping[int, Node], shape: tuple[int, int], masks: Mapping[int, Masks], stage: int
    ) -> list[Tensor]:
        """Sends the nodes' next sums to the hub, and returns all of them there, or with masks their total."""
        network, sums = self.network, {}
        for node, own in nodes.items():
            with network.computing(node):
                sums[node] = masks[node].hidden(own.next_sum(), stage) if masks else pack(own.next_sum())
        if self.params.secure:
            hidden = network.to_hub(SUM, sums, shape)
            return [revealed([*hidden.values()])] if hidden else []
        lengths = network.to_hub(SIZE, {node: torch.tensor([float(len(sums[node]))]) for node in sums}, (1,))
        outbox = [network.message(SUM, own, node, HUB, 0) for node, own in sums.items()]
        expected = []
        most = shape[0] * shape[1]  # of float32: more than three bytes a number
        for node, length in lengths.items():
            if not 1 <= length.item() <= most + 8:
                raise DanceError(f"moments: node {node} announces {length.item():g} numbers")
            expected += network.expected(SUM, [(node, HUB)], (int(length.item()),), 0)
        found = network.decoded(network.deliver(outbox, expected, reports=False))
        return [unpack(own, shape[0] * shape[1]).view(shape) for own in found.values()]

    @property
    def evaluated(self) -> PrivateGenerator:
        return self._generator

    def metrics(self) -> dict[str, Any]:
        return promise(self.config) | self._keys

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Returns at the hub the generator, and nothing of a node's images."""
        tensors, meta = super().state(node)
        return (tensors | self._generator.state_dict() if node == HUB else tensors), meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, meta)
        if node == HUB:
            self._generator.load_state_dict(tensors)
