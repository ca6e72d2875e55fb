"""Experts in a run: each node sends its summary, trains alone by the hub's plan, and sends its generator.

These are the steps of `dance by-hand`, whose files travel by the `Post`. No node depends on another.
At each pause of the run a node sends a report, which has its generator if that is wanted. It trains on
meanwhile, and sends the next one when the hub has confirmed the last.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch

import dance
from dance.base.records import Count
from dance.errors import PeerError
from dance.gan.attached.saving.checkpoint_files import CheckpointFiles
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.simulation import WHOLE
from dance.gan.builtin.data.folders import find_differing_node
from dance.gan.builtin.models.build import build_generator, build_student, is_custom
from dance.gan.builtin.models.weights import flatten
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.reports import Output, find_next_pause, is_evaluated, is_saved
from dance.gan.builtin.process import say
from dance.gan.builtin.session import Session
from dance.gan.common.meeting import SharedError
from dance.gan.one_shot.container import File
from dance.gan.one_shot.experts.hub import Hub
from dance.gan.one_shot.experts.node import Expert
from dance.gan.one_shot.experts.summary import CENTRE, CLUSTERS, WEIGHT, get_codec, read_weights
from dance.gan.one_shot.experts.training import Node, train_to_pause
from dance.gan.one_shot.messages import NONE, Packets
from dance.gan.one_shot.post import Post, open_post

_WEIGHT_TOLERANCE = 1e-4  # the root mean square difference that rounding can explain


@dataclass(frozen=True)
class _Progress:
    """The metadata of a report, of the hub's receipt for it, and of a plan."""

    round: Count
    is_last: bool = False


def train(session: Session) -> None:
    """Takes the steps of this process's nodes, in the order in which a single process can take all."""
    _check_initial_weights(session)
    post = open_post(session)
    nodes = [_Node(session, post, node) for node in post.local_nodes]
    hub = None if session.output is None else _Hub(session, post, session.output, nodes)
    for node in nodes:
        node.send_summary()
    if hub is not None:
        hub.send_plans()
    for node in nodes:
        node.follow_plan()
    session.stop.begin_training()
    is_over = False
    while not is_over:
        if nodes:
            is_over = train_to_pause(session, nodes, post.is_spent)
        if hub is not None:
            is_over = hub.collect()
    if hub is not None:
        hub.end()
    post.write_sent()
    for node in nodes:
        post.receive(node.node, "plan/end")  # A hub that returns may need the generator once more.


def _check_initial_weights(session: Session) -> None:
    """A generator travels as its difference from these."""
    config = session.config
    if session.meeting is None or not is_custom(config, "generator"):
        return
    weights = flatten(build_generator(config, session.data.parts[0].shape[1:]).parameters()).float()
    node = find_differing_node(weights.unsqueeze(0), _WEIGHT_TOLERANCE, session.meeting.gather)
    if node is not None:
        raise SharedError(
            f"the generator of node {node} starts with other weights than that of node 0; build the "
            "same module everywhere after torch.manual_seed(0), or pass a function that builds it"
        )


def _makes_plan(config: RunConfig) -> bool:
    return config.experts.plan != "none" and config.d_nodes > 1 and config.resume is None


class _Node(Node):
    """A node whose reports go to the hub."""

    def __init__(self, session: Session, post: Post, node: int) -> None:
        super().__init__(session, Expert(session.config, session.data.parts[node - 1], node))
        self.node = node
        self._config = session.config
        self._post = post
        self._reported_round = 0
        self._sent_round = 0  # that of its generator at the hub
        post.restore(node, self.expert.load(session.checkpoints).get("post", {}))

    def send_summary(self) -> None:
        if not _makes_plan(self._config):
            return
        with self._post.network.computing(self.node, 0.0):
            summary = self.expert.summary
        self._post.send(self.node, HUB, "summary", summary.encode(get_codec(self._config, CENTRE)))

    def follow_plan(self) -> None:
        """A node that has trained with other weights starts again. They are zero if the plan lacks it."""
        file = self._post.receive(self.node, "plan")
        self._sent_round = file.parse(_Progress).round
        if not file.packets:
            return
        weights = read_weights(file)
        old_weights = torch.zeros(CLUSTERS) if self.expert.weights is None else self.expert.weights
        if torch.equal(weights, old_weights):
            return
        if self.expert.rounds_done:
            self.expert = Expert(self._config, self.expert.data, self.node)
            CheckpointFiles(self.session.checkpoints, self.node).clear()
        if weights.any():
            self.expert.follow_plan(weights)

    def train_round(self) -> None:
        self._post.network.exchange.round = self.expert.rounds_done
        with self._post.network.computing(self.node, WHOLE):
            super().train_round()

    def report(self, *, is_last: bool) -> None:
        config = self._config
        rounds_done = self.expert.rounds_done
        self._post.losses[self.node] = self.expert.losses
        receipt = self._post.receive(
            self.node, "plan/receipt", lambda file: file.parse(_Progress).round >= self._reported_round
        )
        if is_last or rounds_done > receipt.parse(_Progress).round:  # or else it is catching up
            packets: Packets = {}
            is_wanted = is_last or (config.experts.previews and is_evaluated(config, rounds_done))
            if is_wanted and rounds_done != self._sent_round:
                packets = self.expert.encode_generator()
                self._sent_round = rounds_done
            self._post.send(self.node, HUB, "generator", packets, round=rounds_done, is_last=is_last)
            self._reported_round = rounds_done

    def save(self, **objects: object) -> None:
        super().save(post=self._post.describe(self.node), **objects)


class _Hub:
    """A `Hub` with its checkpoints and its messages. ``nodes`` are those of its own process."""

    def __init__(self, session: Session, post: Post, output: Output, nodes: list[_Node]) -> None:
        config = session.config
        parts = session.data.parts
        saved = output.saved
        self._hub = Hub(config, tuple(parts[0].shape[1:]), [len(part) for part in parts])
        self._session = session
        self._config = config
        self._post = post
        self._output = output
        self._nodes = nodes
        self._rounds_done = 0
        # By node: its weights, and the round after which its generator has arrived.
        self._plans: dict[int, list[float]] = {}
        self._arrivals: dict[int, int] = {}
        if config.experts.distil:
            build_student(config, self._hub.shape, len(parts))  # A custom network may take no labels.
        if saved is not None:
            post.restore(HUB, saved.meta)
            self._rounds_done = session.rounds_done = saved.round
            self._hub.load_state_dict(saved.tensors)
            self._plans = dict(saved.meta["algorithm"].get("plans", ()))
            arrivals = saved.meta["algorithm"].get("rounds", ())
            self._arrivals = {node: number for node, number in arrivals if node <= len(parts)}

    def send_plans(self) -> None:
        if _makes_plan(self._config) and not self._plans:
            self._make_plans()
        for node in self._post.nodes:
            weights = torch.tensor(self._plans.get(node, [0.0] * CLUSTERS))
            packets = {WEIGHT: dance.encode(weights, NONE)} if self._plans else {}
            self._post.send(HUB, node, "plan", packets, round=self._arrivals.get(node, 0))
        self._confirm("plan/receipt", self._rounds_done)
        self._output.begin(self._rounds_done)

    def _make_plans(self) -> None:
        summaries = self._post.collect("summary")
        if len(summaries) > 1:
            with self._post.network.computing(HUB, 0.0):
                self._plans = {node: row.tolist() for node, row in self._hub.plan(summaries).items()}

    def _confirm(self, topic: str, rounds_done: int) -> None:
        for node in self._post.nodes:
            self._post.send(HUB, node, topic, {}, round=rounds_done)

    def collect(self) -> bool:
        """Takes the reports of the next pause. Returns whether no node trains any longer."""
        pause = find_next_pause(self._config, self._rounds_done)

        def is_new(file: File) -> bool:
            return file.parse(_Progress).is_last or file.parse(_Progress).round >= pause

        files = self._post.collect("generator", is_new, awaits_lost=False)
        if not files:  # There is nobody to go on with, so the hub waits for nodes that return.
            files = self._post.collect("generator", is_new)
        reports = [file.parse(_Progress) for file in files.values()]
        if all(report.is_last for report in reports):
            return True
        earlier_round = self._rounds_done
        self._rounds_done = min(report.round for report in reports if not report.is_last)
        has_generators = self._receive(files)
        rows = self._post.list_rows()
        self._output.note_rows(rows)
        if is_saved(self._config, self._rounds_done, since=earlier_round):
            self._save()
        if not self._session.stop.is_requested:
            generator = self._hub.generator if has_generators else self._preview()
            self._output.record(self._rounds_done, rows, generator, **self._describe())
        self._confirm("plan/receipt", self._rounds_done)
        return False

    def _receive(self, files: Mapping[int, File]) -> bool:
        """Returns whether any report has a generator."""
        nodes = self._hub.receive({node: file for node, file in files.items() if file.packets})
        self._arrivals |= {node: files[node].parse(_Progress).round for node in nodes}
        return bool(nodes)

    def _preview(self) -> FinishedGenerator | None:
        """A simulation sees the generators, with the codec's error, without sending them."""
        if not self._nodes or not is_evaluated(self._config, self._rounds_done):
            return None
        hub = copy.copy(self._hub)
        hub.add({node.node: node.expert.encode_generator() for node in self._nodes})
        return hub.generator

    def end(self) -> None:
        """Waits for the last generators, also of nodes that return, and writes the run's files."""
        self._confirm("plan/receipt", self._config.rounds)
        files = self._post.collect("generator", lambda file: file.parse(_Progress).is_last)
        if not files and not self._session.stop.is_requested:
            raise PeerError("all D-Nodes were lost; start them again, and resume the run")
        self._receive(files)
        if files:
            self._rounds_done = max(
                self._rounds_done, min(file.parse(_Progress).round for file in files.values())
            )
            rows = self._post.list_rows()
            self._output.note_rows(rows)
            self._save()
            has_spent = self._output.is_spent(lambda: rows, self._post.network.virtual_s)
            is_done = (has_spent or self._rounds_done >= self._config.rounds) and self._distill()
            generator = self._hub.generator
            self._output.end(
                self._rounds_done, rows, generator, has_work_left=not is_done, **self._describe()
            )
        self._confirm("plan/end", self._rounds_done)

    def _distill(self) -> bool:
        """Returns False if a stop has interrupted it."""
        if not self._config.experts.distil:
            return True
        try:
            with self._session.stop.allow_interruption(), self._post.network.computing(HUB, 0.0):
                self._hub.finish()
        except KeyboardInterrupt:
            say("stopped before that was done; --resume starts it again")
            return False
        self._save()
        return True

    def _save(self) -> None:
        # As pairs, because JSON has no integer keys.
        state = {"plans": list(self._plans.items()), "rounds": list(self._arrivals.items())}
        meta = {"algorithm": state, **self._post.describe(HUB)}
        self._output.store(self._hub.generator.tensors, self._rounds_done, meta)

    def _describe(self) -> dict[str, Any]:
        """Returns the size of all generators, and the nodes whose generators are missing or outdated."""
        num_nodes = self._config.d_nodes
        metrics: dict[str, Any] = {"generators_bytes": self._hub.initial_theta.nbytes * num_nodes}
        missing_nodes = [node for node in range(1, num_nodes + 1) if node not in self._hub.thetas]
        if self._hub.thetas and missing_nodes:
            metrics["missing_experts"] = missing_nodes
        newest_round = min(self._rounds_done, max(self._arrivals.values(), default=0))
        if outdated := {
            str(node): number for node, number in self._arrivals.items() if number < newest_round
        }:
            metrics["outdated_experts"] = outdated
        return metrics | self._post.metrics()
