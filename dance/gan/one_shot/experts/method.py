"""Experts over a network: summaries and a plan at the beginning, generators at the end."""

from __future__ import annotations

import copy
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

import dance
from dance.bandwidth import LinkMeter
from dance.codecs import Codec
from dance.distributed.exchange import Exchange
from dance.distributed.members import OutlierError, outliers, size_of
from dance.gan.builtin.config import HUB, ROUND_MS, RunConfig
from dance.gan.builtin.config.simulation import WHOLE
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.build import build_student
from dance.gan.builtin.models.state import State
from dance.gan.builtin.output.finished import FinishedGenerator, read_experts
from dance.gan.builtin.steps.packets import NONE, decode_packet, parse_image_codec
from dance.gan.one_shot.experts.hub import Hub
from dance.gan.one_shot.experts.node import Expert
from dance.gan.one_shot.experts.summary import CENTRE, CLUSTERS, EXPERT, PLAN_FORM, WEIGHT, summary_form
from dance.gan.one_shot.messages import Form, Packets
from dance.gan.one_shot.method import Method
from dance.policy import Auto, Send
from dance.policy.base import ask

# The codecs among which "auto" chooses, least lossy first.
_CANDIDATES = {CENTRE: ("none", "bf16", "int8"), EXPERT: ("none", "bf16", "int8", "int4")}
# In place of a node's weights: the plan was made without it, or the hub knows of no plan.
_LEFT_OUT = 0.0
_UNKNOWN = -1.0


class Experts(Method):
    """Exchanges the messages between `hub` and `experts`, the nodes of this process."""

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        super().__init__(config, exchange, parts)
        self.hub = Hub(config, self.shape, [len(part) for part in parts])
        self.experts = {node: Expert(config, self.parts[node], node) for node in self.post.local_nodes}
        self._policies = {node: Auto(_CANDIDATES) for node in self.experts}
        self._collected_round = 0  # the round after which generators were sent
        self._preview: FinishedGenerator | None = None  # with generators that a simulation has not sent
        # At the hub, by node: its weights, and the round after which its generator has arrived.
        self._plans: dict[int, list[float]] = {}
        self._arrival_rounds: dict[int, int] = {}
        if config.experts.distil and self.post.has_hub:
            build_student(config, self.shape, len(parts))  # fails early if a custom network takes no labels

    def begin(self) -> None:
        """Sends summaries to the hub, and its weights back."""
        post = self.post
        if self.config.experts.plan == "none" or len(post.nodes) < 2:
            return
        by_features = self.config.experts.plan == "features"
        form = summary_form(self.shape, self._get_fixed_codec(CENTRE), by_features=by_features)
        summaries = {}
        for node in post.local_nodes:
            codec = self._choose_codec(node, CENTRE, form, 0, num_rounds=1)
            with post.charge_time(node):
                summaries[node] = self.experts[node].summary.encode(codec)
        inbox = self._send_to_hub(summaries, form, CENTRE)
        if post.has_hub:
            with post.charge_time(HUB):
                self._plans = {node: weights.tolist() for node, weights in self.hub.plan(inbox).items()}
        self._send_plans(post.nodes)

    def admit(self, nodes: Collection[int]) -> None:
        self._collected_round = 0  # an interrupted collection may have completed at some nodes only
        self._send_plans(sorted(nodes))

    def _send_plans(self, nodes: Sequence[int]) -> None:
        """Sends nodes their weights. One that has trained with other weights starts again."""
        messages = {}
        if self.post.has_hub:
            default = [_LEFT_OUT if self._plans else _UNKNOWN] * CLUSTERS
            for node in nodes:
                messages[node] = {WEIGHT: dance.encode(torch.tensor(self._plans.get(node, default)), NONE)}
        for node, message in self.post.from_hub(messages, dict.fromkeys(nodes, PLAN_FORM)).items():
            weights = decode_packet(message[WEIGHT])
            expert = self.experts[node]
            old_weights = torch.full_like(weights, _LEFT_OUT) if expert.weights is None else expert.weights
            if weights[0] == _UNKNOWN or torch.equal(weights, old_weights):
                continue
            if expert.rounds_done or expert.weights is not None:
                self.experts[node] = Expert(self.config, expert.data, node)
            if weights.any():
                self.experts[node].follow_plan(weights)

    def roll_back(self, node: int, tensors: Mapping[str, Tensor] | None) -> None:
        expert = self.experts[node]
        expert.restart(expert.d.batches)
        if tensors is not None:
            expert.load_state_dict(tensors)

    def train(self, rounds: int, *, at_most: int | None = None) -> None:
        for node in self.post.local_nodes:
            expert = self.experts[node]
            for _ in range(rounds - expert.rounds_done)[:at_most]:
                with self.post.charge_time(node, share=WHOLE):
                    expert.train_round()

    def collect(self, rounds_done: int, *, is_preview: bool = False) -> bool:
        """Sends every node's generator to the hub; before the last evaluation only with `previews`."""
        self._preview = None
        if self._collected_round == rounds_done:
            return True
        if is_preview and not self.config.experts.previews:
            return self._preview_locally(rounds_done)
        form = self.hub.generator_form(self._get_fixed_codec(EXPERT))
        generators = {}
        for node in self.post.local_nodes:
            codec = self._choose_codec(node, EXPERT, form, rounds_done, rounds_done - self._collected_round)
            generators[node] = self.experts[node].encode_generator(codec, rounds_done)
        inbox = self._send_to_hub(generators, form, EXPERT)
        self.hub.receive(inbox)
        self._arrival_rounds |= dict.fromkeys(inbox, rounds_done)
        self._collected_round = rounds_done
        return True

    def _preview_locally(self, rounds_done: int) -> bool:
        """Shows the hub the generators, with the codec's error, if all nodes are in its process."""
        if not self.post.has_hub or self.post.local_nodes != self.post.nodes:
            return False
        codec = self._get_fixed_codec(EXPERT) or NONE
        hub = copy.copy(self.hub)
        hub.receive(
            {node: self.experts[node].encode_generator(codec, rounds_done) for node in self.post.nodes}
        )
        self._preview = hub.generator
        return True

    def _send_to_hub(self, messages: Mapping[int, Packets], form: Form, kind: str) -> dict[int, Packets]:
        """Raises OutlierError if a node's values of this kind are much larger than those of the others."""
        inbox = self.post.to_hub(messages, dict.fromkeys(self.post.nodes, form))
        if self.config.outlier is not None:
            sizes = {node: size_of(message[kind]) for node, message in inbox.items()}
            if reasons := outliers(sizes, self.config.outlier):
                raise OutlierError(reasons)
        return inbox

    def _get_fixed_codec(self, kind: str) -> Codec | None:
        text = self.config.codec_of(kind)
        return None if text == "auto" else parse_image_codec(text, math.prod(self.shape))

    def _choose_codec(self, node: int, kind: str, form: Form, round_index: int, num_rounds: int) -> Codec:
        """Returns the form's codec, or the best one that crosses the link in the time of `num_rounds`."""
        codec, shape = form[kind]
        if codec is not None:
            return codec
        # A node measures only the link from the hub. Without a measurement it sends the smallest packet.
        link = self.post.exchange.links.get((HUB, node), LinkMeter())
        budget_s = (self.config.round_ms or ROUND_MS) / 1e3 * num_rounds
        send = Send(
            kind=kind,
            target=str(HUB),
            round=round_index,
            numel=math.prod(shape),
            links=[link],
            budget_s=budget_s,
        )
        return ask(self._policies[node], send)

    def finish(self) -> bool:
        if not self.post.has_hub:
            return False
        with self.post.charge_time(HUB):
            return self.hub.finish()

    @property
    def generator(self) -> FinishedGenerator:
        return self._preview or self.hub.generator

    def losses(self, node: int) -> tuple[float, float] | None:
        return self.experts[node].losses if node in self.post.local_nodes else None

    def metrics(self) -> dict[str, Any]:
        """Returns the size of all generators, and the nodes whose generators are missing or outdated."""
        metrics: dict[str, Any] = {"generators_bytes": self.hub.initial_theta.nbytes * self.config.d_nodes}
        present_nodes = read_experts(self.generator.tensors)
        missing_nodes = [node for node in self.parts if node not in present_nodes]
        if present_nodes and missing_nodes:
            metrics["missing_experts"] = missing_nodes
        newest_round = max(self._arrival_rounds.values(), default=0)
        outdated_rounds = {
            str(node): arrival for node, arrival in self._arrival_rounds.items() if arrival < newest_round
        }
        if outdated_rounds:
            metrics["outdated_experts"] = outdated_rounds
        return metrics

    def state(self, node: int) -> State:
        _, meta = super().state(node)
        meta["collected"] = self._collected_round
        if node != HUB:
            meta["choice"]["policy"] = self._policies[node].state_dict()
            return self.experts[node].state_dict(), meta
        # As pairs, because JSON has no integer keys.
        meta["plans"] = list(self._plans.items())
        meta["rounds"] = list(self._arrival_rounds.items())
        return dict(self.hub.generator.tensors), meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, meta)
        if node != HUB:
            self._policies[node].load_state_dict(meta["choice"]["policy"])
            self.experts[node].load_state_dict(tensors)
        else:
            self._plans = dict(meta["plans"])
            self._arrival_rounds = {
                sender: arrival for sender, arrival in meta["rounds"] if sender in self.parts
            }
            self.hub.load_state_dict(tensors)
        self._collected_round = meta["collected"]
