"""The run of planned experts: a summary and an answer before the first round, one generator at the end."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

import dance
from dance.codecs.packet import derive_seed
from dance.distributed.exchange import Exchange
from dance.errors import DanceError
from dance.gan.algorithms.base import Algorithm, When
from dance.gan.algorithms.experts.features import CLASS_SIZE, SIZE, class_features, features
from dance.gan.algorithms.experts.mixture import Mixture, even_column
from dance.gan.algorithms.experts.plan import planned
from dance.gan.algorithms.experts.rounding import rounded
from dance.gan.algorithms.experts.spread import spread_out, variance
from dance.gan.algorithms.experts.student import new_student, taught
from dance.gan.algorithms.experts.summary import (
    Summary,
    image_weights,
    summarise,
    thumbnail_shape,
    thumbnails,
)
from dance.gan.algorithms.standalone import local_round
from dance.gan.config import RunConfig
from dance.gan.config.computing import WHOLE
from dance.gan.models import FlatModule
from dance.gan.models.build import seeded_generator
from dance.gan.models.from_noise import FromNoise
from dance.gan.nodes.network import NONE, content
from dance.gan.nodes.node import Batches, build_discriminator, build_generator
from dance.gan.nodes.parts import NodeData

HUB = 0
KINDS = 32  # of a node, at most
TOGETHER = 10  # rounds that a simulated node trains in a row, with its weights in the processor's cache
CATCH_UP = 10  # rounds that a node which was away trains in one round of the others
SUMMARY_SEED = 0  # of all runs and nodes: a summary may be older than the run that it is for
CENTRE, COUNT, WEIGHT, EXPERT = "centre", "count", "weight", "expert"


class Experts(Algorithm):
    """The hub is node 0, which has no images; node n is a standalone GAN, and an expert for what it learns.

    A generator travels as its difference to `first`, the weights that all start from. At the hub `received`
    has those that came, and `shown` the ones to draw from, which a simulated run need not have sent.
    Nodes may be some rounds behind; `state`, `losses` and `collect` let them catch up first. A node that was
    lost goes on from its own last state, and makes up for the rounds that it has missed.
    """

    keeps_collected = True

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        super().__init__(config, exchange, parts)
        self.settings = config.experts
        self.sizes = [len(part) for part in parts]
        self.shares = [size / sum(self.sizes) for size in self.sizes]
        self._parts = dict(zip(self.network.all_d_ids, parts, strict=True))
        self.trained: dict[int, int] = {}  # rounds by node, once it has begun
        for node in self._parts:
            if node in self.network.local_nodes:
                self._build(node)
        self._waiting: list[int] = []  # rounds that the nodes have not trained yet
        # One node gains nothing, and modelled computing times belong to their own rounds.
        self._most_waiting = TOGETHER if len(self.generators) > 1 and config.compute is None else 1
        self.collected = 0  # the round after which generators were sent
        self.summaries: dict[int, Summary] = {}
        self.weights: dict[int, Tensor] = {}
        self.plans: dict[int, list[float]] = {}  # the weights of all nodes, at the hub
        self.rounds: dict[int, int] = {}  # after which the hub has received each generator
        self.first = build_generator(config, self.shape, 0).net.theta.cpu()
        self.received: dict[int, Tensor] = {}
        self.shown: dict[int, Tensor] = {}
        self.student: FlatModule | None = None
        if self.settings.distil and HUB in self.network.local_nodes:
            new_student(config, self.shape, len(parts))  # own networks may take no labels

    def _build(self, node: int) -> None:
        config, part = self.config, self._parts[node]
        batch = min(config.batch_size * self.settings.batches, len(part))
        own = dataclasses.replace(config, batch_size=batch)
        batches = Batches(images=part, size=batch, seed=config.seed, node=node)
        self.discriminators[node] = build_discriminator(own, own.choose_d_optimizer(), batches)
        self.generators[node] = build_generator(own, self.shape, node - 1)

    def talks(self, round_index: int) -> bool:
        return round_index == 0

    def round(self, round_index: int) -> None:
        wanted = self.settings.plan != "none" and len(self.network.d_ids) > 1
        if round_index == 0 and wanted and not self.weights:  # which a plan sent by hand has set
            self.plan()
        self._waiting.append(round_index)
        if len(self._waiting) >= self._most_waiting:
            self._train()

    def _train(self) -> None:
        """Trains the rounds that wait. Call it before reading anything that training changes."""
        for node in self.discriminators if self._waiting else ():
            first = self.trained.setdefault(node, self._waiting[0])
            self._train_until(node, min(self._waiting[-1] + 1, first + CATCH_UP * len(self._waiting)))
        self._waiting.clear()

    def _train_until(self, node: int, rounds: int) -> None:
        for round_index in range(self.trained[node], rounds):
            with self.network.computing(node, share=WHOLE):
                local_round(self.generators[node], self.discriminators[node], round_index)
            self.trained[node] = round_index + 1

    def admit(self, nodes: Collection[int]) -> None:
        """Tells nodes that join their part of the plan; one that has learned by another plan begins anew."""
        super().admit(nodes)
        self.collected = 0  # a collection that was broken off may have ended at some nodes
        edges = [(HUB, node) for node in sorted(nodes)]
        outgoing = {}
        if HUB in self.network.local_nodes:
            outgoing = {edge: torch.tensor(self.plans.get(edge[1], [0.0] * KINDS)) for edge in edges}
        arrived = self.network.transfer(WEIGHT, outgoing, edges, (KINDS,), 0, codec=NONE, reports=False)
        for (_, node), weights in arrived.items():
            # A state that does not count its rounds is of version 0.2, whose hub has kept no plans.
            if node in self.weights and node not in self.trained:
                continue
            if not torch.equal(weights, self.weights.get(node, torch.zeros(KINDS))):
                self._build(node)
                self.trained[node] = 0
                self.weights.pop(node, None)
                if weights.any():
                    rows = self._seen(node)
                    self.summaries[node] = summarise(rows, KINDS, SUMMARY_SEED)
                    self._learn(node, weights, rows)
            self.trained.setdefault(node, 0)

    def losses(self, node: int) -> tuple[float, float] | None:
        self._train()
        return super().losses(node)

    def plan(self) -> None:
        """Sends summaries to the hub, and its answers back: what each node is to learn."""
        network, rows = self.network, {}
        for node in self.discriminators:
            with network.computing(node):
                rows[node] = self._seen(node)
                self.summaries[node] = summarise(rows[node], KINDS, SUMMARY_SEED)
        by_pixels = math.prod(thumbnail_shape(self.shape))
        numel = SIZE + CLASS_SIZE if self.settings.plan == "features" else by_pixels
        up = [(node, HUB) for node in network.d_ids]
        centres = {(node, HUB): summary.centres for node, summary in self.summaries.items()}
        counts = {(node, HUB): summary.counts for node, summary in self.summaries.items()}
        centres = network.transfer(CENTRE, centres, up, (KINDS, numel), 0)
        counts = network.transfer(COUNT, counts, up, (KINDS,), 0, codec=NONE, reports=False)
        answers, sizes = {}, [self.sizes[node - 1] for node in network.d_ids]
        if HUB in network.local_nodes:
            with network.computing(HUB):
                plan = planned(
                    [Summary(centres[edge], counts[edge]) for edge in up],
                    sizes,
                    least=self.settings.least_images,
                    seed=derive_seed(network.seed, 0, HUB, CENTRE, "plan"),
                )
            for node, share in zip(network.d_ids, plan.shares, strict=True):  # a lost node keeps its own
                self.shares[node - 1] = share * (sum(sizes) / sum(self.sizes))
            answers = {(HUB, node): own for node, own in zip(network.d_ids, plan.weights, strict=True)}
            self.plans = {node: own.tolist() for (_, node), own in answers.items()}
        down = [(HUB, node) for node in network.d_ids]
        arrived = network.transfer(WEIGHT, answers, down, (KINDS,), 0, codec=NONE, reports=False)
        for (_, node), weights in arrived.items():
            self._learn(node, weights, rows[node])

    def _seen(self, node: int) -> Tensor:
        """Returns a row for each image of a node, of which those of alike images are near each other."""
        images = self.discriminators[node].batches.images
        if self.settings.plan != "features":
            return thumbnails(images[:])
        data = images if isinstance(images, NodeData) else NodeData(images=images)
        return torch.cat([features(data.images), class_features(data)], 1)

    def _learn(self, node: int, weights: Tensor, rows: Tensor) -> None:
        """Lets a node draw its images as the plan says."""
        self.weights[node] = weights
        d = self.discriminators[node]
        d.batches = dataclasses.replace(d.batches, weights=image_weights(rows, self.summaries[node], weights))

    # ---- what the hub has ----------------------------------------------------------------------------------

    def collect(self, round_index: int, when: When) -> bool:
        """Sends every node's generator to the hub, before other evaluations than the last only if wanted."""
        self._train()
        if self.collected == round_index:
            return True
        for node in self.trained if when == "end" else ():
            self._train_until(node, round_index)
        network, sizes = self.network, (len(self.first),)
        changes = {node: self._change(node) for node in self.generators}
        if when == "preview" and not self.settings.previews:
            alone = HUB in network.local_nodes and len(changes) == len(network.d_ids)
            if alone:  # what would have arrived
                codec = network.fixed.get(EXPERT, NONE)
                sent = {node: dance.encode(change, codec, seed=node) for node, change in changes.items()}
                self.shown = self._with_earlier({node: content(packet) for node, packet in sent.items()})
            return alone
        edges = [(node, HUB) for node in network.d_ids]
        outgoing = {(node, HUB): change for node, change in changes.items()}
        every = round_index - self.collected
        arrived = network.transfer(
            EXPERT, outgoing, edges, sizes, round_index, every=every, reports=network.is_auto
        )
        self.received = self._with_earlier({node: change for (node, _), change in arrived.items()})
        self.rounds |= {node: round_index for node, _ in arrived}
        self.shown, self.student, self.collected = self.received, None, round_index
        return True

    def _with_earlier(self, changes: Mapping[int, Tensor]) -> dict[int, Tensor]:
        """Returns the generators of `changes`, and those that lost nodes have sent before."""
        found = self.received | {node: self.first + change for node, change in changes.items()}
        return dict(sorted(found.items()))

    def finish(self, tell: Callable[[str], None]) -> bool:
        if not self.settings.distil or self.student is not None or HUB not in self.network.local_nodes:
            return False
        tell(f"making one generator of all, in {self.settings.distil:,} rounds")
        with self.network.computing(HUB):
            self.student = taught(self._mixture().to(self.device), self.config, self.shape)
        return True

    def _change(self, node: int) -> Tensor:
        """Returns what a node sends: its generator's averaged weights, finished, less those of `first`."""
        average, latent = self.generators[node].ema.average, self.config.latent
        net = seeded_generator(0, self.config, self.shape, average.device)
        net.theta.copy_(average)
        seed = derive_seed(self.config.seed, 0, node, "noise", "finish")
        if self.settings.spread > 1:
            batches = self.discriminators[node].batches
            varied = variance(batches.images[:], batches.weights)
            spread_out(net, latent, varied, self.settings.spread, seed)
        codec = self.network.fixed.get(EXPERT, NONE)
        return rounded(net, self.first.to(average.device), codec, latent, seed).cpu()

    def _mixture(self) -> Mixture:
        if not self.shown:
            raise DanceError(
                "experts: node 0 has no generators yet, for nodes send them at the end of a run; go on with "
                "`dance train --resume FOLDER`, or train with --experts.previews"
            )
        nets = []
        for theta in self.shown.values():
            net = seeded_generator(0, self.config, self.shape)
            net.theta.copy_(theta)
            nets.append(net.module)
        return Mixture(nets, self._shown_shares, self.config.latent)

    @property
    def _shown_shares(self) -> list[float]:
        """The shares of the generators that are there: of messages sent by hand some may be missing."""
        return [self.shares[node - 1] for node in self.shown]

    @property
    def has_raw(self) -> bool:
        return self.student is not None

    def module(self, *, raw: bool = False) -> nn.Module:
        """Returns the one generator that the hub has made, or else, and if raw, the mixture of all."""
        if self.student is None or raw:
            return self._mixture()
        return FromNoise(self.student.module, self.config.latent, self._shown_shares).cpu()

    def sample(self, num_images: int, *, raw: bool = False) -> Tensor:
        """Returns images from the same noise each time, of every expert its exact share."""
        seed = derive_seed(self.config.seed, 0, HUB, "noise", "sample")
        noise = torch.randn(num_images, self.config.latent, generator=torch.Generator().manual_seed(seed))
        module = self.module(raw=raw).to(self.device)
        given = torch.cat([noise, even_column(num_images).unsqueeze(1)], 1).to(self.device)
        with torch.no_grad():
            return torch.cat([module(part) for part in torch.split(given, 1000)]).cpu()

    def metrics(self) -> dict[str, Any]:
        """Returns the size of all generators, and the nodes whose generators are missing or outdated."""
        newest = max(self.rounds.values(), default=0)
        gaps = {
            "missing_experts": [node for node in self._parts if self.shown and node not in self.shown],
            "outdated_experts": {str(node): done for node, done in self.rounds.items() if done < newest},
        }
        size = 4 * len(self.first) * len(self.sizes)
        return {"generators_bytes": size, **{name: found for name, found in gaps.items() if found}}

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        self._train()
        tensors, meta = super().state(node)
        if node in self.discriminators:
            meta["trained"] = self.trained.get(node)
        if node == HUB:
            meta |= {"plans": [*self.plans.items()], "rounds": [*self.rounds.items()]}
            tensors["shares"] = torch.tensor(self.shares, dtype=torch.float64)
            if self.received:
                tensors["received"] = torch.stack([*self.received.values()])
                if len(self.received) < len(self.sizes):
                    tensors["received.nodes"] = torch.tensor([*self.received])
            if self.student is not None:
                tensors["student"] = self.student.theta
        elif node in self.weights:
            summary = self.summaries[node]
            tensors |= {"plan.centres": summary.centres, "plan.counts": summary.counts}
            tensors["plan.weights"] = self.weights[node]
        return tensors, {**meta, "collected": self.collected}

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, meta)
        self.collected = meta["collected"]
        if meta.get("trained") is not None:
            self.trained[node] = meta["trained"]
        if node == HUB:
            self.plans, self.rounds = dict(meta.get("plans", ())), dict(meta.get("rounds", ()))
            self.shares = tensors["shares"].tolist()
            if "received" in tensors:
                received = tensors["received"].clone()
                nodes = tensors["received.nodes"].tolist() if "received.nodes" in tensors else self._parts
                self.received = self.shown = dict(zip(nodes, received, strict=True))
            if "student" in tensors:
                self.student = new_student(self.config, self.shape, len(self.received))
                self.student.theta.copy_(tensors["student"])
        elif "plan.weights" in tensors:
            self.summaries[node] = Summary(tensors["plan.centres"], tensors["plan.counts"])
            self._learn(node, tensors["plan.weights"], self._seen(node))
