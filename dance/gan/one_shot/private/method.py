"""A private run: nodes and hub take turns, and nothing is trained. Offline, a node is its own hub.

In each stage every node sends a noisy sum over its images, and the hub answers with what the next sum needs.
The first answer has the sizes of the mixture, which decide how many stages follow.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from importlib import import_module
from itertools import count
from typing import Any

import torch
from torch import Tensor

import dance
from dance.codecs.packet import derive_seed
from dance.errors import PeerError
from dance.gan.builtin.config import HUB
from dance.gan.builtin.config.simulation import WHOLE
from dance.gan.builtin.data.node_data import NodeData, is_one_node, is_private
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.process import say
from dance.gan.builtin.session import Session
from dance.gan.common.meeting import SharedError
from dance.gan.one_shot.container import File
from dance.gan.one_shot.messages import FP16, NONE, Packets
from dance.gan.one_shot.post import open_post
from dance.gan.one_shot.private import account
from dance.gan.one_shot.private.hub import Hub
from dance.gan.one_shot.private.masks import KEY_NBYTES, Masks, fingerprint, sum_masked
from dance.gan.one_shot.private.node import Node
from dance.gan.one_shot.private.noise import from_system, pack, unpack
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
        saved = output.saved
        generator = FinishedGenerator(config, moments.shape, saved.tensors) if saved else moments.generator
        output.begin(0 if saved is None else 1)
        rows = [] if config.resume else moments.post.list_rows()
        output.end(1, rows, generator, **describe_guarantee(config), **moments.metrics())
    if config.resume is None:
        moments.post.write_sent()
    session.rounds_done = 1


class Moments:
    """Spends the budget of this process's `Node`s, and carries their messages and those of the `Hub`.

    If it ``is_offline``, the hub leaves out the classes that its only node lacks, and answers exactly.
    """

    def __init__(self, session: Session, *, is_offline: bool = False) -> None:
        self.config = session.config
        self.post = open_post(session)
        self.parts = dict(enumerate(session.data.parts, start=1))
        self.shape = tuple(self.parts[1].shape[1:])
        self.params = params_of(self.config, self.shape)
        names = self.parts[1].class_names or [str(label) for label in range(self.params.classes)]
        seed = derive_seed(self.config.seed, 0, HUB, SUM, "fit")
        self.hub = Hub(self.params, None, 0) if is_offline else Hub(self.params, names, seed)
        self._answer_codec = NONE if is_offline else FP16
        self._session = session
        self._masks: dict[int, Masks] = {}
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
            with post.network.computing(node, WHOLE):
                nodes[node] = Node(self.parts[node], params, from_system)
        if params.secure:
            self._agree_on_masks()
        self._spend([self.parts[node] for node in nodes])
        try:
            self._run_stages(self.hub if self._session.node == HUB else None, nodes)
        except PeerError as error:
            raise PeerError(f"{error}; {_NEEDS_ALL}") from error.__cause__

    def _spend(self, parts: Sequence[NodeData]) -> None:
        """Records the run in the ledgers of this process's nodes, once all nodes are ready and allowed."""
        import_module("safetensors.torch")  # without it the result could not be saved
        places = [part.source for part in parts if len(part) and is_private(self.config)]
        account.check(places, self.params)
        if self._session.meeting is not None:
            self._session.meeting.gather(None)  # No node spends unless all have passed the check.
        self._session.stop.begin_training()
        account.spend(places, self.params)

    def _run_stages(self, hub: Hub | None, nodes: Mapping[int, Node]) -> None:
        """Each stage has a topic, under which the nodes send their sums, and the hub its answer."""
        computing = self.post.network.computing
        for index in count():
            sizes = (hub or next(iter(nodes.values()))).sizes
            stage = self.params.noises(1 if sizes is None else sizes.parts)[index].name
            topic = f"private/{index}"
            for number, node in nodes.items():
                with computing(number, 0.0):
                    packets = self._encode_sum(number, node.next_sum(), index)
                self.post.send(number, HUB, topic, packets)
            if hub is not None:
                sums = self._read_sums(self._collect(topic), self.params.sums_shape(stage, sizes))
                with computing(HUB, 0.0):
                    hub.hear(sums)
            if stage == "last":
                return
            if hub is not None:
                self._send_to_all(topic, {ANSWER: dance.encode(hub.answer(), self._answer_codec)})
            answer_shape = (self.params.answer_numel(stage, sizes),)
            for number, node in nodes.items():
                answer = self.post.receive(number, topic).read_tensor(0, self._answer_codec, answer_shape)
                with computing(number, 0.0):
                    node.hear(answer)

    def _encode_sum(self, node: int, noisy_sum: Tensor, stage_index: int) -> Packets:
        """A sum is masked, or else packed. Packed ones differ in length, so that comes first."""
        if self.params.secure:
            return {SUM: dance.encode(self._masks[node].apply(noisy_sum, stage_index), NONE)}
        payload = pack(noisy_sum)
        length = torch.tensor([float(len(payload))])
        return {SIZE: dance.encode(length, NONE), SUM: dance.encode(payload, NONE)}

    def _read_sums(self, files: Sequence[File], shape: tuple[int, int]) -> list[Tensor]:
        """Returns the sum of each node, or under masks only their total."""
        if self.params.secure:
            return [sum_masked([file.read_tensor(0, NONE, shape) for file in files])]
        if is_one_node(self.config):
            files = files[:1]  # nodes without images only keep in step; the hub leaves their noise out
        numel = math.prod(shape)
        sums = []
        for file in files:
            length = file.read_tensor(0, NONE, (1,)).item()
            if not 1 <= length <= numel + _PACKING_OVERHEAD:
                raise file.make_error(f"it announces {length:g} numbers")
            sums.append(unpack(file.read_tensor(1, NONE, (int(length),)), numel).view(shape))
        return sums

    def _agree_on_masks(self) -> None:
        """The nodes' public keys travel through the hub, as one float per byte."""
        topic = "private/keys"
        self._masks = {node: Masks() for node in self.post.local_nodes}
        for node, masks in self._masks.items():
            key = torch.tensor(list(masks.public_key)).float()
            self.post.send(node, HUB, topic, {KEY: dance.encode(key, NONE)})
        if self._session.node == HUB:
            all_keys = torch.cat([file.read_tensor(0, NONE, (KEY_NBYTES,)) for file in self._collect(topic)])
            self._send_to_all(topic, {KEY: dance.encode(all_keys, NONE)})
            self._announce_keys(HUB, all_keys)
        shape = (KEY_NBYTES * len(self.post.nodes),)
        for node, masks in self._masks.items():
            all_keys = self.post.receive(node, topic).read_tensor(0, NONE, shape)
            masks.agree(self._announce_keys(node, all_keys))

    def _announce_keys(self, node: int, all_keys: Tensor) -> list[bytes]:
        """Prints the fingerprint of the keys that a node sees, and returns them."""
        keys = [bytes(row.tolist()) for row in all_keys.clamp(0, 255).to(torch.uint8).view(-1, KEY_NBYTES)]
        self._key_metrics = {"key_fingerprint": fingerprint(keys)}
        say(f"node {node}: key fingerprint {fingerprint(keys)}; it must be the same at every site")
        return keys

    def _collect(self, topic: str) -> list[File]:
        files = self.post.collect(topic)
        if lost_nodes := ", ".join(str(node) for node in self.post.nodes if node not in files):
            raise PeerError(f"node {lost_nodes} is lost")
        return list(files.values())

    def _send_to_all(self, topic: str, packets: Packets) -> None:
        for node in self.post.nodes:
            self.post.send(HUB, node, topic, packets)

    @property
    def generator(self) -> FinishedGenerator:
        assert self.hub.fitted is not None
        return FinishedGenerator(self.config, self.shape, self.hub.fitted._asdict())

    def metrics(self) -> dict[str, Any]:
        return {**self._key_metrics, **self.post.metrics()}
