"""A private run over a network: nodes and hub take turns in the first round, and nothing is trained.

In each stage every node sends a noisy sum over its images, and the hub answers with what the next sum needs.
The first answer has the sizes of the mixture, which decide how many stages follow.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any

import torch
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.distributed.exchange import Exchange
from dance.errors import DanceError, PeerError
from dance.gan.builtin.algorithms.base import Algorithm
from dance.gan.builtin.algorithms.moments import account
from dance.gan.builtin.algorithms.moments.generator import PrivateGenerator
from dance.gan.builtin.algorithms.moments.hub import Hub
from dance.gan.builtin.algorithms.moments.masks import KEY_NBYTES, Masks, fingerprint, sum_masked
from dance.gan.builtin.algorithms.moments.node import Node
from dance.gan.builtin.algorithms.moments.noise import Draw, from_system, pack, unpack
from dance.gan.builtin.algorithms.moments.stages import Sizes
from dance.gan.builtin.algorithms.moments.terms import describe_guarantee, params_of
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.process import say
from dance.gan.builtin.config.simulation import WHOLE
from dance.gan.builtin.nodes.network import FP16, HUB
from dance.gan.builtin.nodes.node_data import NodeData, is_one_node, is_private

KEY = "key"
SIZE = "size"
SUM = "sum"
ANSWER = "answer"
_PACKING_OVERHEAD = 8  # a packed message has at most one float (three bytes) per number, plus these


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
        self._key_metrics: dict[str, str] = {}

    def round(self, round_index: int) -> None:
        if round_index or self._generator.fitted is not None:
            return  # each further one would spend epsilon again
        network = self.network
        params = self.params
        nodes = {}
        for node in network.d_ids:
            if node in network.local_nodes:
                with network.charge_time(node, share=WHOLE):
                    nodes[node] = Node(self.parts[node], params, self.draw)
        masks = self._agree_on_masks(list(nodes)) if params.secure else {}
        names = self.parts[network.d_ids[0]].class_names or [str(label) for label in range(params.classes)]
        seed = derive_seed(network.seed, 0, HUB, SUM, "fit")
        hub = Hub(params, names, seed) if HUB in network.local_nodes else None
        self._spend([self.parts[node] for node in nodes])
        try:
            self._run_stages(hub, nodes, masks)
        except PeerError as error:
            text = "a private run needs every node to the end, and its epsilon is spent; start a new one"
            raise PeerError(f"{error}; {text}") from error.__cause__
        self._generator.fitted = None if hub is None else hub.fitted

    def _run_stages(self, hub: Hub | None, nodes: Mapping[int, Node], masks: Mapping[int, Masks]) -> None:
        """Exchanges sums and answers, for the hub and the nodes in this process."""
        self._run_stage(hub, nodes, masks, stage="first", stage_index=0, sizes=None)
        sizes = hub.sizes if hub is not None else next(iter(nodes.values())).sizes
        assert sizes is not None
        later_stages = self.params.noises(sizes.parts)[1:]
        for stage_index, stage in enumerate(later_stages, start=1):
            self._run_stage(hub, nodes, masks, stage.name, stage_index, sizes)

    def _run_stage(
        self,
        hub: Hub | None,
        nodes: Mapping[int, Node],
        masks: Mapping[int, Masks],
        stage: str,
        stage_index: int,
        sizes: Sizes | None,
    ) -> None:
        """Sends the nodes' sums to the hub and, unless the stage is the last, its answer back."""
        network = self.network
        shape = self.params.sums_shape(stage, sizes)
        if self.params.secure:
            sums = self._send_masked_sums(nodes, shape, masks, stage_index)
        else:
            sums = self._send_packed_sums(nodes, shape)
        if is_one_node(self.config):
            sums = sums[:1]  # nodes without images only keep in step; the hub leaves their noise out
        answers = {}
        if hub is not None:
            with network.charge_time(HUB):
                hub.hear(sums)
                if hub.fitted is None:
                    answers = dict.fromkeys(network.d_ids, hub.answer())
        if stage == "last":
            return
        answer_shape = (self.params.answer_numel(stage, sizes),)
        for node, answer in network.from_hub(ANSWER, answers, answer_shape, codec=FP16).items():
            with network.charge_time(node):
                nodes[node].hear(answer)

    def _spend(self, parts: Sequence[NodeData]) -> None:
        """Records the run in the ledgers of this process's nodes, once all nodes are ready and allowed."""
        import_module("safetensors.torch")  # without it the result could not be saved
        places = [part.source for part in parts if len(part) and is_private(self.config)]
        account.check(places, self.params)
        self.network.exchange.any(False)  # a barrier: no node spends unless all have passed the check
        account.spend(places, self.params)

    def _agree_on_masks(self, nodes: Sequence[int]) -> dict[int, Masks]:
        """Lets all nodes agree on masks; their public keys travel through the hub."""
        network = self.network
        masks = {node: Masks() for node in nodes}
        # Keys travel as one float per byte.
        local_keys = {node: torch.tensor(list(masks[node].public_key)).float() for node in nodes}
        keys_at_hub = network.to_hub(KEY, local_keys, (KEY_NBYTES,))
        key_lists = {}  # by local node: the keys of all nodes, as it sees them
        outbox = {}
        if HUB in network.local_nodes:
            key_lists[HUB] = torch.cat(list(keys_at_hub.values()))
            outbox = dict.fromkeys(network.d_ids, key_lists[HUB])
        key_lists |= network.from_hub(KEY, outbox, (KEY_NBYTES * len(network.d_ids),))
        for node, key_list in key_lists.items():
            rows = key_list.clamp(0, 255).to(torch.uint8).view(-1, KEY_NBYTES)
            keys = [bytes(row.tolist()) for row in rows]
            if node != HUB:
                masks[node].agree(keys)
            self._key_metrics = {"key_fingerprint": fingerprint(keys)}
            say(f"node {node}: key fingerprint {fingerprint(keys)}; it must be the same at every site")
        return masks

    def _send_masked_sums(
        self, nodes: Mapping[int, Node], shape: tuple[int, int], masks: Mapping[int, Masks], stage_index: int
    ) -> list[Tensor]:
        """Sends the nodes' next sums. Returns only their total at the hub, and an empty list elsewhere."""
        outbox = {}
        for node in nodes:
            with self.network.charge_time(node):
                outbox[node] = masks[node].apply(nodes[node].next_sum(), stage_index)
        inbox = self.network.to_hub(SUM, outbox, shape)
        if not inbox:
            return []
        return [sum_masked(list(inbox.values()))]

    def _send_packed_sums(self, nodes: Mapping[int, Node], shape: tuple[int, int]) -> list[Tensor]:
        """Sends the nodes' next sums. Returns all of them at the hub, and an empty list elsewhere."""
        network = self.network
        payloads = {}
        for node in nodes:
            with network.charge_time(node):
                payloads[node] = pack(nodes[node].next_sum())
        # Packed sums differ in length, which the hub must know before it can receive them.
        local_lengths = {node: torch.tensor([float(len(payload))]) for node, payload in payloads.items()}
        lengths = network.to_hub(SIZE, local_lengths, (1,))
        outbox = [network.message(SUM, payload, node, HUB, 0) for node, payload in payloads.items()]
        numel = math.prod(shape)
        expected = []
        for node, length in lengths.items():
            if not 1 <= length.item() <= numel + _PACKING_OVERHEAD:
                raise DanceError(
                    f"moments: node {node} announces {length.item():g} numbers; use the same version of "
                    "dance everywhere"
                )
            expected += network.describe_incoming(SUM, [(node, HUB)], (int(length.item()),), 0)
        inbox = network.decode_inbox(network.deliver(outbox, expected, reports=False))
        return [unpack(payload, numel).view(shape) for payload in inbox.values()]

    @property
    def evaluated_generator(self) -> PrivateGenerator:
        return self._generator

    def metrics(self) -> dict[str, Any]:
        return describe_guarantee(self.config) | self._key_metrics

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Returns at the hub the generator, and nothing of a node's images."""
        tensors, meta = super().state(node)
        if node == HUB:
            tensors |= self._generator.state_dict()
        return tensors, meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, meta)
        if node == HUB:
            self._generator.load_state_dict(tensors)
