"""A private run over a network: nodes and hub take turns, and nothing is trained.

In each stage every node sends a noisy sum over its images, and the hub answers with what the next sum needs.
The first answer has the sizes of the mixture, which decide how many stages follow.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib import import_module
from typing import Any

import torch
from torch import Tensor

import dance
from dance.codecs import Codec
from dance.codecs.packet import derive_seed
from dance.errors import DanceError, PeerError
from dance.gan.builtin.config import HUB
from dance.gan.builtin.config.simulation import WHOLE
from dance.gan.builtin.data.node_data import NodeData, is_one_node, is_private
from dance.gan.builtin.meeting import SharedError
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.process import say
from dance.gan.builtin.session import Session
from dance.gan.one_shot.messages import FP16, NONE, decode_packet
from dance.gan.one_shot.post import open_post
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
_NEEDS_ALL = "a private run needs every node to the end, and its epsilon is spent; start a new one"
_PACKING_OVERHEAD = 8  # a packed message has at most one float (three bytes) per number, plus these


def train(session: Session) -> None:
    """A resumed run sends nothing, and only writes its files again."""
    config = session.config
    output = session.output
    moments = Moments(session)
    if config.resume is None:
        moments.run()
    if output is not None:
        generator = moments.generator
        output.begin(0 if output.saved is None else 1)
        if output.saved is not None:
            generator = replace(generator, tensors=output.saved.tensors)
        rows = [] if config.resume else moments.post.list_rows()
        output.end(1, rows, generator, **describe_guarantee(config), **moments.metrics())
    if config.resume is None:
        moments.post.write_sent()
    session.rounds_done = 1


class Moments:
    """The hub and the nodes of this process. The hub is node 0, which has no images.

    draw: the nodes' source of noise; only tests replace the operating system's.
    """

    def __init__(self, session: Session) -> None:
        self.config = session.config
        self.post = open_post(session)
        self.parts = dict(enumerate(session.data.parts, start=1))
        self.shape = tuple(self.parts[1].shape[1:])
        self.params = params_of(self.config, self.shape)
        self.draw: Draw = from_system
        self._session = session
        self._num_topics = 0
        self._fitted: Mapping[str, Tensor] = {}  # at the hub
        self._key_metrics: dict[str, str] = {}

    def run(self) -> None:
        post = self.post
        params = self.params
        meeting = self._session.meeting
        if meeting is not None and meeting.is_returning:
            raise SharedError(f"node {meeting.node} was lost; {_NEEDS_ALL}")
        # With secure sums the others' noise would not suffice.
        if absent_nodes := ", ".join(str(node) for node in self.parts if node not in post.nodes):
            raise SharedError(
                f"a private run needs every node, and lacks node {absent_nodes}; start a new one"
            )
        self._session.usage.start()
        nodes = {}
        for node in post.local_nodes:
            with post.charge_time(node, share=WHOLE):
                nodes[node] = Node(self.parts[node], params, self.draw)
        masks = self._agree_on_masks() if params.secure else {}
        names = self.parts[1].class_names or [str(label) for label in range(params.classes)]
        seed = derive_seed(self.config.seed, 0, HUB, SUM, "fit")
        hub = Hub(params, names, seed) if self._session.node == HUB else None
        self._spend([self.parts[node] for node in nodes])
        try:
            self._run_stages(hub, nodes, masks)
        except PeerError as error:
            raise PeerError(f"{error}; {_NEEDS_ALL}") from error.__cause__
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
        self.post.wait_for_all()  # No node spends unless all have passed the check.
        self._session.stop.begin_training()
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
        if self._session.node == HUB:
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

    def _begin_topic(self) -> str:
        self._num_topics += 1
        return f"private/{self._num_topics}"

    def _send_to_hub(
        self, kind: str, tensors: Mapping[int, Tensor], shapes: Mapping[int, Sequence[int]]
    ) -> dict[int, Tensor]:
        topic = self._begin_topic()
        for node, tensor in tensors.items():
            self.post.send(node, HUB, topic, {kind: dance.encode(tensor, NONE)})
        if self._session.node != HUB:
            return {}
        files = self.post.collect(topic)
        if lost_nodes := ", ".join(str(node) for node in self.post.nodes if node not in files):
            raise PeerError(f"node {lost_nodes} is lost")
        return {node: decode_packet(file.read_packet(0, NONE, shapes[node])) for node, file in files.items()}

    def _send_from_hub(
        self, kind: str, tensors: Mapping[int, Tensor], codec: Codec, numel: int
    ) -> dict[int, Tensor]:
        topic = self._begin_topic()
        for node, tensor in tensors.items():
            self.post.send(HUB, node, topic, {kind: dance.encode(tensor, codec)})
        files = {node: self.post.receive(node, topic) for node in self.post.local_nodes}
        return {node: decode_packet(file.read_packet(0, codec, (numel,))) for node, file in files.items()}

    @property
    def generator(self) -> FinishedGenerator:
        return FinishedGenerator(self.config, self.shape, self._fitted)

    def metrics(self) -> dict[str, Any]:
        return {**self._key_metrics, **self.post.metrics()}
