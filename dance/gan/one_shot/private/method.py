"""A private run over a network: nodes and hub take turns, and nothing is trained.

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

import dance
from dance.codecs import Codec
from dance.codecs.packet import derive_seed
from dance.distributed.exchange import Exchange
from dance.errors import DanceError, PeerError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.process import say
from dance.gan.builtin.config.simulation import WHOLE
from dance.gan.builtin.data.node_data import NodeData, is_one_node, is_private
from dance.gan.builtin.models.state import State
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.steps.packets import FP16, NONE, decode_packet
from dance.gan.one_shot.messages import Slot
from dance.gan.one_shot.method import Method
from dance.gan.one_shot.private import account
from dance.gan.one_shot.private.hub import Hub
from dance.gan.one_shot.private.masks import KEY_NBYTES, Masks, fingerprint, sum_masked
from dance.gan.one_shot.private.node import Node
from dance.gan.one_shot.private.noise import Draw, from_system, pack, unpack
from dance.gan.one_shot.private.stages import Sizes
from dance.gan.one_shot.private.terms import describe_guarantee, params_of

KEY = "key"
SIZE = "size"
SUM = "sum"
ANSWER = "answer"
_PACKING_OVERHEAD = 8  # a packed message has at most one float (three bytes) per number, plus these


class Moments(Method):
    """The hub is node 0, which has no images.

    draw: the nodes' source of noise; only tests replace the operating system's.
    """

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        super().__init__(config, exchange, parts)
        self.params = params_of(config, self.shape)
        self.draw: Draw = from_system
        self._has_spent = False
        self._fitted: Mapping[str, Tensor] = {}  # at the hub
        self._key_metrics: dict[str, str] = {}

    def begin(self) -> None:
        if self._has_spent:
            return
        post = self.post
        params = self.params
        if post.exchange.lost:  # with secure sums the others' noise would not suffice
            absent_nodes = ", ".join(map(str, sorted(post.exchange.lost)))
            raise DanceError(
                f"a private run needs every node, and lacks node {absent_nodes}; start a new one"
            )
        nodes = {}
        for node in post.local_nodes:
            with post.charge_time(node, share=WHOLE):
                nodes[node] = Node(self.parts[node], params, self.draw)
        masks = self._agree_on_masks() if params.secure else {}
        names = self.parts[1].class_names or [str(label) for label in range(params.classes)]
        seed = derive_seed(self.config.seed, 0, HUB, SUM, "fit")
        hub = Hub(params, names, seed) if post.has_hub else None
        self._spend([self.parts[node] for node in nodes])
        self._has_spent = True
        try:
            self._run_stages(hub, nodes, masks)
        except PeerError as error:
            text = "a private run needs every node to the end, and its epsilon is spent; start a new one"
            raise PeerError(f"{error}; {text}") from error.__cause__
        if hub is not None and hub.fitted is not None:
            self._fitted = hub.fitted._asdict()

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
        shape = self.params.sums_shape(stage, sizes)
        if self.params.secure:
            sums = self._send_masked_sums(nodes, shape, masks, stage_index)
        else:
            sums = self._send_packed_sums(nodes, shape)
        if is_one_node(self.config):
            sums = sums[:1]  # nodes without images only keep in step; the hub leaves their noise out
        answers = {}
        if hub is not None:
            with self.post.charge_time(HUB):
                hub.hear(sums)
                if hub.fitted is None:
                    answers = dict.fromkeys(self.post.nodes, hub.answer())
        if stage == "last":
            return
        numel = self.params.answer_numel(stage, sizes)
        for node, answer in self._send_from_hub(ANSWER, answers, FP16, numel).items():
            with self.post.charge_time(node):
                nodes[node].hear(answer)

    def _spend(self, parts: Sequence[NodeData]) -> None:
        """Records the run in the ledgers of this process's nodes, once all nodes are ready and allowed."""
        import_module("safetensors.torch")  # without it the result could not be saved
        places = [part.source for part in parts if len(part) and is_private(self.config)]
        account.check(places, self.params)
        self.post.exchange.any(False)  # a barrier: no node spends unless all have passed the check
        account.spend(places, self.params)

    def _agree_on_masks(self) -> dict[int, Masks]:
        """Lets all nodes agree on masks; their public keys travel through the hub."""
        nodes = self.post.nodes
        masks = {node: Masks() for node in self.post.local_nodes}
        # Keys travel as one float per byte.
        local_keys = {node: torch.tensor(list(mask.public_key)).float() for node, mask in masks.items()}
        keys_at_hub = self._send_to_hub(KEY, local_keys, dict.fromkeys(nodes, (KEY_NBYTES,)))
        key_lists = {}  # by local node: the keys of all nodes, as it sees them
        outbox = {}
        if self.post.has_hub:
            key_lists[HUB] = torch.cat(list(keys_at_hub.values()))
            outbox = dict.fromkeys(nodes, key_lists[HUB])
        key_lists |= self._send_from_hub(KEY, outbox, NONE, KEY_NBYTES * len(nodes))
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
            with self.post.charge_time(node):
                outbox[node] = masks[node].apply(nodes[node].next_sum(), stage_index)
        inbox = self._send_to_hub(SUM, outbox, dict.fromkeys(self.post.nodes, shape))
        if not inbox:
            return []
        return [sum_masked(list(inbox.values()))]

    def _send_packed_sums(self, nodes: Mapping[int, Node], shape: tuple[int, int]) -> list[Tensor]:
        """Sends the nodes' next sums. Returns all of them at the hub, and an empty list elsewhere."""
        payloads = {}
        for node in nodes:
            with self.post.charge_time(node):
                payloads[node] = pack(nodes[node].next_sum())
        # Packed sums differ in length, which the hub must know before it can receive them.
        local_lengths = {node: torch.tensor([float(len(payload))]) for node, payload in payloads.items()}
        lengths = self._send_to_hub(SIZE, local_lengths, dict.fromkeys(self.post.nodes, (1,)))
        numel = math.prod(shape)
        for node, length in lengths.items():
            if not 1 <= length.item() <= numel + _PACKING_OVERHEAD:
                raise DanceError(
                    f"moments: node {node} announces {length.item():g} numbers; use the same version of "
                    "dance everywhere"
                )
        inbox = self._send_to_hub(SUM, payloads, {node: (int(length),) for node, length in lengths.items()})
        return [unpack(payload, numel).view(shape) for payload in inbox.values()]

    def _send_to_hub(
        self, kind: str, tensors: Mapping[int, Tensor], shapes: Mapping[int, Sequence[int]]
    ) -> dict[int, Tensor]:
        messages = {node: {kind: dance.encode(tensor, NONE)} for node, tensor in tensors.items()}
        inbox = self.post.to_hub(
            messages, {node: {kind: Slot(NONE, shape)} for node, shape in shapes.items()}
        )
        return {node: decode_packet(message[kind]) for node, message in inbox.items()}

    def _send_from_hub(
        self, kind: str, tensors: Mapping[int, Tensor], codec: Codec, numel: int
    ) -> dict[int, Tensor]:
        messages = {node: {kind: dance.encode(tensor, codec)} for node, tensor in tensors.items()}
        inbox = self.post.from_hub(
            messages, {node: {kind: Slot(codec, (numel,))} for node in self.post.nodes}
        )
        return {node: decode_packet(message[kind]) for node, message in inbox.items()}

    @property
    def generator(self) -> FinishedGenerator:
        return FinishedGenerator(self.config, self.shape, self._fitted)

    def metrics(self) -> dict[str, Any]:
        return describe_guarantee(self.config) | self._key_metrics

    def state(self, node: int) -> State:
        """Returns at the hub the generator, and nothing of a node's images."""
        _, meta = super().state(node)
        return dict(self._fitted) if node == HUB else {}, meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, meta)
        self._has_spent = True
        if node == HUB:
            self._fitted = tensors
