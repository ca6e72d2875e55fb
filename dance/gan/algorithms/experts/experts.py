"""Experts over a network: summaries and a plan before the first round, generators at the end."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

import dance
from dance.distributed.exchange import Exchange
from dance.gan.algorithms.base import Algorithm, When
from dance.gan.algorithms.experts.hub import Hub, new_student
from dance.gan.algorithms.experts.node import Expert
from dance.gan.algorithms.experts.summary import CLASS_SIZE, CLUSTERS, SIZE, Summary, thumbnail_shape
from dance.gan.algorithms.standalone import local_round
from dance.gan.config import RunConfig
from dance.gan.config.model_specs import model_of
from dance.gan.config.simulation import WHOLE
from dance.gan.nodes.network import HUB, NONE, content
from dance.gan.nodes.node import prefixed
from dance.gan.nodes.node_data import NodeData

TOGETHER = 10  # rounds that a simulated node trains in a row, with its weights in the CPU cache
CATCH_UP = 10  # rounds that a returning node trains in one round of the others
CENTRE, COUNT, WEIGHT, EXPERT = "centre", "count", "weight", "expert"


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
                self._build(node, part)
        self._waiting: list[int] = []  # rounds that the nodes have not trained yet
        # A single node gains nothing from deferring, and simulated compute times must stay in their rounds.
        self._most_waiting = TOGETHER if len(self.experts) > 1 and config.compute is None else 1
        self.collected = 0  # the round after which generators were sent
        self.plans: dict[int, list[float]] = {}  # the weights of all nodes, at the hub
        self.rounds: dict[int, int] = {}  # by node: the round after which the hub received its generator
        if config.experts.distil and HUB in self.network.local_nodes:
            new_student(config, self.shape, len(parts))  # fails early if a custom network takes no labels

    def _build(self, node: int, part: NodeData) -> Expert:
        expert = self.experts[node] = Expert(self.config, part, node)
        self.generators[node], self.discriminators[node] = expert.g, expert.d
        return expert

    @property
    def evaluated(self) -> Hub:
        return self.hub

    def communicates(self, round_index: int) -> bool:
        return round_index == 0

    def round(self, round_index: int) -> None:
        has_plan = any(expert.weights is not None for expert in self.experts.values())
        wanted = self.config.experts.plan != "none" and len(self.network.d_ids) > 1
        if round_index == 0 and wanted and not has_plan:
            self._plan()
        self._waiting.append(round_index)
        if len(self._waiting) >= self._most_waiting:
            self._train()

    def _plan(self) -> None:
        """Sends summaries to the hub, and its weights back."""
        network, own = self.network, {}
        for node, expert in self.experts.items():
            with network.computing(node):
                own[node] = expert.summary
        by_features = self.config.experts.plan == "features"
        numel = SIZE + CLASS_SIZE if by_features else math.prod(thumbnail_shape(self.shape))
        centres = network.to_hub(CENTRE, {node: own[node].centres for node in own}, (CLUSTERS, numel))
        counts = network.to_hub(COUNT, {node: own[node].counts for node in own}, (CLUSTERS,))
        answers = {}
        if HUB in network.local_nodes:
            with network.computing(HUB):
                answers = self.hub.plan({node: Summary(centres[node], counts[node]) for node in centres})
            self.plans = {node: weights.tolist() for node, weights in answers.items()}
        for node, weights in network.from_hub(WEIGHT, answers, (CLUSTERS,)).items():
            self.experts[node].follow(weights)

    def _train(self) -> None:
        """Trains the waiting rounds. Call it before reading anything that training changes."""
        for expert in self.experts.values() if self._waiting else ():
            first = expert.trained = self._waiting[0] if expert.trained is None else expert.trained
            self._train_until(expert, min(self._waiting[-1] + 1, first + CATCH_UP * len(self._waiting)))
        self._waiting.clear()

    def _train_until(self, expert: Expert, rounds: int) -> None:
        for round_index in range(rounds if expert.trained is None else expert.trained, rounds):
            with self.network.computing(expert.node, share=WHOLE):
                local_round(expert.g, expert.d, round_index)
            expert.trained = round_index + 1

    def admit(self, nodes: Collection[int]) -> None:
        """Sends joining nodes their part of the plan; one that has trained under another plan restarts."""
        super().admit(nodes)
        self.collected = 0  # an interrupted collection may have completed at some nodes only
        edges, outgoing = [(HUB, node) for node in sorted(nodes)], {}
        if HUB in self.network.local_nodes:
            outgoing = {edge: torch.tensor(self.plans.get(edge[1], [0.0] * CLUSTERS)) for edge in edges}
        for (_, node), weights in self.network.transfer(WEIGHT, outgoing, edges, (CLUSTERS,), 0).items():
            expert = self.experts[node]
            # States without a round count are from version 0.2, whose hub did not save plans.
            if expert.weights is not None and expert.trained is None:
                continue
            if not torch.equal(weights, torch.zeros(CLUSTERS) if expert.weights is None else expert.weights):
                expert = self._build(node, expert.data)
                if weights.any():
                    expert.follow(weights)
            expert.trained = expert.trained or 0

    def losses(self, node: int) -> tuple[float, float] | None:
        self._train()
        return super().losses(node)

    def collect(self, round_index: int, when: When) -> bool:
        """Sends every node's generator to the hub; before the last evaluation only with `previews`."""
        self._train()
        if self.collected == round_index:
            return True
        for expert in self.experts.values() if when == "end" else ():
            self._train_until(expert, round_index)
        network, codec = self.network, self.network.fixed.get(EXPERT, NONE)
        changes = {node: expert.change(codec) for node, expert in self.experts.items()}
        if when == "preview" and not self.config.experts.previews:
            alone = HUB in network.local_nodes and len(changes) == len(network.d_ids)
            if alone:  # all nodes are local: simulate the codec without sending
                sent = {node: content(dance.encode(each, codec, seed=node)) for node, each in changes.items()}
                self.hub.fits |= {node: expert.fitted for node, expert in self.experts.items()}
                self.hub.receive(sent, keep=False)
            return alone
        options = {"every": round_index - self.collected, "reports": network.is_auto}
        arrived = network.to_hub(EXPERT, changes, self.hub.first.shape, round_index, **options)
        edges = [(node, HUB) for node in network.d_ids if model_of(self.config).sketches]
        self.hub.fits |= {node: fitted for (node, _), fitted in self._sketches(edges, round_index).items()}
        self.hub.receive(arrived)
        self.rounds |= dict.fromkeys(arrived, round_index)
        self.collected = round_index
        return True

    def finish(self, tell: Callable[[str], None]) -> bool:
        if not self.config.experts.distil or HUB not in self.network.local_nodes:
            return False
        with self.network.computing(HUB):
            return self.hub.finish(tell)

    def metrics(self) -> dict[str, Any]:
        """Returns the size of all generators, and the nodes whose generators are missing or outdated."""
        newest, shown = max(self.rounds.values(), default=0), self.hub.shown
        gaps = {
            "missing_experts": [node for node in self.network.all_d_ids if shown and node not in shown],
            "outdated_experts": {str(node): done for node, done in self.rounds.items() if done < newest},
        }
        size = self.hub.first.nbytes * self.config.d_nodes
        return {"generators_bytes": size, **{name: found for name, found in gaps.items() if found}}

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        self._train()
        tensors, meta = super().state(node)
        if node == HUB:
            meta |= {"plans": [*self.plans.items()], "rounds": [*self.rounds.items()]}
            tensors |= self.hub.state_dict()
        elif (expert := self.experts.get(node)) is not None:
            meta["trained"] = expert.trained
            if expert.weights is not None:
                tensors |= prefixed("plan.", {**expert.summary._asdict(), "weights": expert.weights})
        return tensors, {**meta, "collected": self.collected}

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, meta)
        self.collected = meta["collected"]
        if node == HUB:
            self.plans = dict(meta.get("plans", ()))
            self.rounds = {each: done for each, done in meta.get("rounds", ()) if each <= self.config.d_nodes}
            self.hub.load_state_dict(tensors)
        elif (expert := self.experts.get(node)) is not None:
            expert.trained = meta.get("trained")
            if "plan.weights" in tensors:
                expert.summary = Summary(tensors["plan.centres"], tensors["plan.counts"])
                expert.follow(tensors["plan.weights"])
