"""The state of this process's nodes: checkpoints, resuming, and continuing with other nodes."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from typing import Any

from dance.base.store import digest_of
from dance.data.images import shape_text
from dance.distributed.exchange import SimulatedExchange
from dance.gan.algorithms.base import Algorithm
from dance.gan.config import RunConfig
from dance.gan.config.simulation import parse_losses
from dance.gan.nodes.node_data import RunData
from dance.gan.output import checkpoint
from dance.gan.output.progress import say
from dance.gan.output.trained import RELATIVE, about_images
from dance.gan.runner.ending import check_finite, diverged
from dance.gan.runner.regrouping import State, regrouped
from dance.gan.runner.resuming import Start, own_state


class LocalNodes:
    """The nodes of this process after `done` rounds and `seconds` of training.

    session: an id shared by the processes of one launch of the run. `saved` is the round of the newest
    checkpoint, 0 without one, and `common` the newest that all nodes are known to have saved.
    """

    def __init__(self, config: RunConfig, data: RunData, algorithm: Algorithm, session: str) -> None:
        self.config, self.algorithm, self.session = config, algorithm, session
        self.exchange = algorithm.network.exchange
        self.alone = len(self.exchange.nodes) == self.exchange.num_nodes  # all nodes live in this process
        self.done = self.saved = self.common = 0
        self.seconds = 0.0
        self.images = about_images(config, data)
        self._parts = data.parts
        self._losses = parse_losses(config)
        self._away: dict[int, State] = {}  # of simulated nodes that are lost and keep their own models

    def save(self) -> None:
        """Writes the checkpoint of this round. Raises NonFiniteError if training has diverged."""
        self.check_finite()
        exchange, traffic = self.exchange, self.exchange.counts.state_dict()
        column = traffic["columns"].index("node")
        shared = {"seconds": self.seconds, "config": self.config.to_json(), "images": self.images}
        shared |= {"session": self.session, "job": os.environ.get("TORCHELASTIC_RUN_ID")}
        if isinstance(exchange, SimulatedExchange):
            shared["clock"] = exchange.state_dict()
        save = partial(
            checkpoint.save, self.config.folder / "checkpoints", round=self.done, together=self.alone
        )
        there, common = exchange.num_nodes - len(exchange.lost), None if self.alone else self.common
        for node in sorted(self.algorithm.network.local_nodes):
            tensors, meta = self.algorithm.state(node)
            head = {**shared, "algorithm": meta, "links": exchange.links.state_dict(node)}
            head["traffic"] = {**traffic, "rows": [row for row in traffic["rows"] if row[column] == node]}
            if node in self._digests:
                head |= {"data": self._digests[node], "labels": self._label_digest(node)}
            save(node, tensors, head, num_nodes=there, common=common)
        self.saved = self.done

    def restore(self, start: Start) -> None:
        """Loads a checkpoint; nodes that are missing from it join with the state of a peer."""
        exchange, folder = self.exchange, start.folder
        traffic: dict[str, Any] = {"columns": [], "rows": []}
        states: dict[int, State] = {}
        changed: list[str] = []
        self.done, here = checkpoint.round_of(folder), {*exchange.nodes} - start.joined
        if self.alone:
            here &= checkpoint.nodes_of(folder)
        if isinstance(exchange, SimulatedExchange):
            exchange.lost = self._losses(self.done)
        for node in sorted(here - exchange.lost):
            saved = checkpoint.load(folder, node)
            self._check_shape(saved.meta.get("images", {}).get("shape", self.images["shape"]))
            states[node], own = (saved.tensors, saved.meta["algorithm"]), saved.meta["traffic"]
            traffic = {"columns": own["columns"], "rows": traffic["rows"] + own["rows"]}
            exchange.links.load_state_dict(saved.meta["links"])
            self.images[RELATIVE] = saved.meta.get("images", {}).get(RELATIVE, False)
            relabelled = "labels" in saved.meta and saved.meta["labels"] != self._label_digest(node)
            if relabelled or saved.meta.get("data") not in (None, self._digests.get(node)):
                changed.append(str(node))
            self.seconds, clock = saved.meta["seconds"], saved.meta.get("clock", {"clock_s": ()})
            if isinstance(exchange, SimulatedExchange) and len(clock["clock_s"]) == exchange.num_nodes:
                exchange.load_state_dict(clock)
        # A node that joins must not save this round either: its shard would have another session id.
        if (states or not self.alone) and folder.resolve().is_relative_to(self.config.folder.resolve()):
            self.saved = self.common = self.done
        if changed:
            say(f"node {', '.join(changed)}: images have changed since the checkpoint, or their labels have")
            if self.config.spec.own_models:
                say("the plan and the shares remain those of the earlier images; a new run plans again")
        exchange.counts.load_state_dict(traffic)
        new = ({*exchange.nodes} - states.keys() if self.alone else start.joined) - exchange.lost
        if new or exchange.lost:
            self.continue_with(states, frozenset(new), self.done)
        else:
            for node, state in states.items():
                self.algorithm.restore(node, *state)

    def _check_shape(self, saved: Sequence[int]) -> None:
        if [*saved] != self.images["shape"]:
            raise ValueError(
                f"resume: the run's images are {shape_text(saved)}, and those of {self.config.data} "
                f"{shape_text(self.images['shape'])}; give data like the run's, or start without --resume"
            )

    def continue_with(self, states: Mapping[int, State], joined: frozenset[int], done: int) -> None:
        """Continues after `done` rounds with the nodes that the exchange has now; all of them call it.

        states: of this process's nodes. joined: nodes that copy a peer's model, or resume their own.
        """
        states = dict(states)
        if self.config.spec.own_models:
            for node in joined & {*self.exchange.nodes} - states.keys():
                if (saved := own_state(self.config, node, self._digests[node])) is not None:
                    states[node] = saved
        self.algorithm, self.done = regrouped(self.algorithm, self._parts, states, joined, done), done

    def simulate_losses(self) -> None:
        """Removes the simulated nodes that `--lose` names for the next round, and lets others return."""
        exchange = self.exchange
        if not isinstance(exchange, SimulatedExchange):
            return
        exchange.round = self.done
        if (lost := self._losses(self.done)) == exchange.lost:
            return
        gone, back = lost - exchange.lost, exchange.lost - lost
        states = {node: self.algorithm.state(node) for node in self.algorithm.network.local_nodes}
        if self.config.spec.own_models:
            self._away |= {node: states[node] for node in gone}
            states |= {node: self._away.pop(node) for node in back if node in self._away}
        exchange.lost = lost
        self.continue_with({node: states[node] for node in states if node not in lost}, back, self.done)
        there = len(self.algorithm.network.d_ids)
        for nodes, what in ((gone, "lost"), (back, "back")):
            if nodes:
                who = f"node {min(nodes)} is" if len(nodes) == 1 else f"{len(nodes)} nodes are"
                say(f"{who} {what} after round {self.done}; {there} of {self.config.d_nodes} D-Nodes train")

    def check_finite(self, done: int | None = None, otherwise: str | None = None) -> None:
        """Raises NonFiniteError that names the state which is not finite; else `otherwise`, if given."""
        found = (check_finite(self.algorithm.state(node)[0]) for node in self.algorithm.network.local_nodes)
        if what := next(filter(None, found), otherwise):
            raise diverged(what, self.config, done or self.done, self.saved)

    def _label_digest(self, node: int) -> str:
        part = self._parts[self.algorithm.network.all_d_ids.index(node)]
        return digest_of(
            repr((part.class_names, None if part.labels is None else part.labels.tolist())).encode()
        )

    @cached_property
    def _digests(self) -> dict[int, str]:
        """A digest of the images of each local D-Node, by which it recognises its checkpoints."""
        if self.config.spec.private:  # a digest would reveal whether an image is among them
            return {}
        parts = zip(self.algorithm.network.all_d_ids, self._parts, strict=True)
        own = {node: part.images.detach().contiguous() for node, part in parts if node in self.exchange.nodes}
        return {node: digest_of(images.numpy().data) for node, images in own.items()}
