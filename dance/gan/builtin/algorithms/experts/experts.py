"""Experts over a network: summaries and a plan before the first round, generators at the end.

Every node but the hub trains an expert. A generator travels as its delta to the common initial weights; a
painter also needs its node's Gaussians (`fits`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

import dance
from dance.codecs import Codec
from dance.distributed.exchange import Exchange
from dance.gan.builtin.algorithms.base import Algorithm, When
from dance.gan.builtin.algorithms.experts.hub import Hub, new_student
from dance.gan.builtin.algorithms.experts.node import Expert
from dance.gan.builtin.algorithms.experts.summary import CLASS_SIZE, CLUSTERS, SIZE, Summary, thumbnail_shape
from dance.gan.builtin.algorithms.standalone import local_round
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.model_specs import model_of
from dance.gan.builtin.config.simulation import WHOLE
from dance.gan.builtin.nodes.network import HUB, NONE, decode_packet
from dance.gan.builtin.nodes.node_data import NodeData

MAX_PENDING_ROUNDS = 10  # rounds that a simulated node trains in a row, with its weights in the CPU cache
CATCH_UP_ROUNDS = 10  # rounds that a returning node trains in one round of the others
CENTRE = "centre"
COUNT = "count"
WEIGHT = "weight"
EXPERT = "expert"


class Experts(Algorithm):
    """Exchanges the messages between `hub` and `experts`, the nodes of this process.

    Nodes may lag by some rounds; `state`, `losses` and `collect` train those first. A node that was lost
    resumes from its own last state and catches up.
    """

    keeps_collected = True

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        super().__init__(config, exchange, parts)
        self.hub = Hub(config, self.shape, [len(part) for part in parts])
        self.experts: dict[int, Expert] = {}
        for node, part in zip(self.network.all_d_ids, parts, strict=True):
            if node in self.network.local_nodes:
                self._build_expert(node, part)
        self._pending_rounds: list[int] = []  # rounds that the nodes have not trained yet
        # A single node gains nothing from deferring, and simulated compute times must stay in their rounds.
        self._max_pending = MAX_PENDING_ROUNDS if len(self.experts) > 1 and config.compute is None else 1
        self.collected_round = 0  # the round after which generators were sent
        self.plans: dict[int, list[float]] = {}  # the weights of all nodes, at the hub
        # By node: the round after which the hub received its generator.
        self.arrival_rounds: dict[int, int] = {}
        if config.experts.distil and HUB in self.network.local_nodes:
            new_student(config, self.shape, len(parts))  # fails early if a custom network takes no labels

    def _build_expert(self, node: int, part: NodeData) -> Expert:
        expert = Expert(self.config, part, node)
        self.experts[node] = expert
        self.generators[node] = expert.g
        self.discriminators[node] = expert.d
        return expert

    @property
    def evaluated_generator(self) -> Hub:
        return self.hub

    def communicates(self, round_index: int) -> bool:
        return round_index == 0

    def round(self, round_index: int) -> None:
        has_plan = any(expert.weights is not None for expert in self.experts.values())
        needs_plan = self.config.experts.plan != "none" and len(self.network.d_ids) > 1
        if round_index == 0 and needs_plan and not has_plan:
            self._exchange_plan()
        self._pending_rounds.append(round_index)
        if len(self._pending_rounds) >= self._max_pending:
            self._train_pending()

    def _exchange_plan(self) -> None:
        """Sends summaries to the hub, and its weights back."""
        network = self.network
        summaries = {}
        for node, expert in self.experts.items():
            with network.charge_time(node):
                summaries[node] = expert.summary
        by_features = self.config.experts.plan == "features"
        numel = SIZE + CLASS_SIZE if by_features else math.prod(thumbnail_shape(self.shape))
        local_centres = {node: summary.centres for node, summary in summaries.items()}
        local_counts = {node: summary.counts for node, summary in summaries.items()}
        centres = network.to_hub(CENTRE, local_centres, (CLUSTERS, numel))
        counts = network.to_hub(COUNT, local_counts, (CLUSTERS,))
        plan = {}
        if HUB in network.local_nodes:
            with network.charge_time(HUB):
                plan = self.hub.plan({node: Summary(centres[node], counts[node]) for node in centres})
            self.plans = {node: weights.tolist() for node, weights in plan.items()}
        for node, weights in network.from_hub(WEIGHT, plan, (CLUSTERS,)).items():
            self.experts[node].follow_plan(weights)

    def _train_pending(self) -> None:
        """Trains the pending rounds. Call it before reading anything that training changes."""
        if not self._pending_rounds:
            return
        end_round = self._pending_rounds[-1] + 1
        max_rounds = CATCH_UP_ROUNDS * len(self._pending_rounds)
        for expert in self.experts.values():
            if expert.rounds_done is None:
                expert.rounds_done = self._pending_rounds[0]
            self._train_until(expert, min(end_round, expert.rounds_done + max_rounds))
        self._pending_rounds.clear()

    def _train_until(self, expert: Expert, rounds: int) -> None:
        """Trains an expert that has started until it has completed `rounds` rounds in total."""
        if expert.rounds_done is None:
            return
        for round_index in range(expert.rounds_done, rounds):
            with self.network.charge_time(expert.node, share=WHOLE):
                local_round(expert.g, expert.d, round_index)
            expert.rounds_done = round_index + 1

    def admit(self, nodes: Collection[int]) -> None:
        """Sends joining nodes their part of the plan; one that has trained under another plan restarts."""
        super().admit(nodes)
        self.collected_round = 0  # an interrupted collection may have completed at some nodes only
        edges = [(HUB, node) for node in sorted(nodes)]
        outbox = {}
        if HUB in self.network.local_nodes:
            for node in sorted(nodes):
                outbox[HUB, node] = torch.tensor(self.plans.get(node, [0.0] * CLUSTERS))
        inbox = self.network.transfer(WEIGHT, outbox, edges, (CLUSTERS,), 0)
        for (_, node), weights in inbox.items():
            self._rejoin(self.experts[node], weights)

    def _rejoin(self, expert: Expert, weights: Tensor) -> None:
        """Restarts an expert unless it has trained with these weights. Zeros mean that there is no plan."""
        # States without a round count are from version 0.2, whose hub did not save plans.
        if expert.weights is not None and expert.rounds_done is None:
            return
        old_weights = torch.zeros(CLUSTERS) if expert.weights is None else expert.weights
        if not torch.equal(weights, old_weights):
            expert = self._build_expert(expert.node, expert.data)
            if weights.any():
                expert.follow_plan(weights)
        if expert.rounds_done is None:
            expert.rounds_done = 0

    def losses(self, node: int) -> tuple[float, float] | None:
        self._train_pending()
        return super().losses(node)

    def collect(self, round_index: int, when: When) -> bool:
        """Sends every node's generator to the hub; before the last evaluation only with `previews`."""
        self._train_pending()
        if self.collected_round == round_index:
            return True
        if when == "end":
            for expert in self.experts.values():
                self._train_until(expert, round_index)
        network = self.network
        codec = network.fixed_codecs.get(EXPERT, NONE)
        deltas = {node: expert.make_delta(codec) for node, expert in self.experts.items()}
        if when == "preview" and not self.config.experts.previews:
            return self._preview_locally(deltas, codec)

        received_deltas = network.to_hub(
            EXPERT,
            deltas,
            self.hub.initial_theta.shape,
            round_index,
            every=round_index - self.collected_round,
            reports=network.is_auto,
        )
        if model_of(self.config).sketches:
            edges = [(node, HUB) for node in network.d_ids]
            for (node, _), fit in self._send_sketches(edges, round_index).items():
                self.hub.fits[node] = fit
        self.hub.receive(received_deltas)
        for node in received_deltas:
            self.arrival_rounds[node] = round_index
        self.collected_round = round_index
        return True

    def _preview_locally(self, deltas: Mapping[int, Tensor], codec: Codec) -> bool:
        """Gives the hub the generators without sending them. Returns False unless all nodes are local."""
        if HUB not in self.network.local_nodes or len(deltas) != len(self.network.d_ids):
            return False
        decoded_deltas = {}
        for node, delta in deltas.items():
            packet = dance.encode(delta, codec, seed=node)  # the preview includes the codec's error
            decoded_deltas[node] = decode_packet(packet)
            self.hub.fits[node] = self.experts[node].fitted
        self.hub.receive(decoded_deltas, keep=False)
        return True

    def finish(self, print_line: Callable[[str], None]) -> bool:
        if not self.config.experts.distil or HUB not in self.network.local_nodes:
            return False
        with self.network.charge_time(HUB):
            return self.hub.finish(print_line)

    def metrics(self) -> dict[str, Any]:
        """Returns the size of all generators, and the nodes whose generators are missing or outdated."""
        metrics: dict[str, Any] = {"generators_bytes": self.hub.initial_theta.nbytes * self.config.d_nodes}
        missing_nodes = [node for node in self.network.all_d_ids if node not in self.hub.thetas]
        if self.hub.thetas and missing_nodes:
            metrics["missing_experts"] = missing_nodes
        newest_round = max(self.arrival_rounds.values(), default=0)
        outdated_rounds = {
            str(node): arrival for node, arrival in self.arrival_rounds.items() if arrival < newest_round
        }
        if outdated_rounds:
            metrics["outdated_experts"] = outdated_rounds
        return metrics

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        self._train_pending()
        tensors, meta = super().state(node)
        if node == HUB:
            # As pairs, because JSON has no integer keys.
            meta["plans"] = list(self.plans.items())
            meta["rounds"] = list(self.arrival_rounds.items())
            tensors |= self.hub.state_dict()
        elif node in self.experts:
            expert = self.experts[node]
            meta["trained"] = expert.rounds_done
            if expert.weights is not None:
                tensors["plan.centres"] = expert.summary.centres
                tensors["plan.counts"] = expert.summary.counts
                tensors["plan.weights"] = expert.weights
        return tensors, {**meta, "collected": self.collected_round}

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, meta)
        self.collected_round = meta["collected"]
        if node == HUB:
            self.plans = dict(meta.get("plans", ()))
            self.arrival_rounds = {}
            for sender, arrival in meta.get("rounds", ()):
                if sender <= self.config.d_nodes:  # a run may resume with fewer nodes
                    self.arrival_rounds[sender] = arrival
            self.hub.load_state_dict(tensors)
        elif node in self.experts:
            expert = self.experts[node]
            expert.rounds_done = meta.get("trained")
            if "plan.weights" in tensors:
                expert.summary = Summary(tensors["plan.centres"], tensors["plan.counts"])
                expert.follow_plan(tensors["plan.weights"])
