"""Saves and restores the nodes of this process, with the run's times, traffic and link measurements."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from functools import cached_property

from dance.base.store import hash_bytes
from dance.data.common.images import format_shape
from dance.distributed.exchange import SimulatedExchange
from dance.errors import DanceError
from dance.gan.builtin.config.data_paths import hide_data
from dance.gan.builtin.config.process import say
from dance.gan.builtin.data.description import describe_images
from dance.gan.builtin.data.label_history import hash_labels
from dance.gan.builtin.models.state import State
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.migration import RELATIVE
from dance.gan.builtin.session.resuming import Start, load_own_state
from dance.gan.builtin.session.session import Session


class Checkpoints:
    """Each node saves its own tensors and JSON metadata.

    Attributes:
        saved_round: The round of the newest checkpoint, or 0 without one.
        seconds: The time spent in training.
        image_info: The shape, classes and value range of the images, as checkpoints record them.
    """

    def __init__(self, session: Session) -> None:
        self.saved_round = 0
        self.seconds = 0.0
        self.image_info = {**describe_images(session.config, session.data), RELATIVE: True}
        self._session = session
        self._common_round = 0  # the newest round that all nodes are known to have saved
        self._pinned_round: int | None = None
        self._has_failed = False  # in the latest attempt
        d_ids = range(session.exchange.num_nodes - len(session.data.parts), session.exchange.num_nodes)
        parts = zip(d_ids, session.data.parts, strict=True)
        self._parts = {node: part for node, part in parts if node in session.exchange.nodes}

    def is_due(self, rounds_done: int) -> bool:
        """Returns whether `checkpoint_every` asks for a round that is not saved yet."""
        interval = self._session.config.checkpoint_every
        return interval > 0 and rounds_done % interval == 0 and self.saved_round != rounds_done

    def confirm(self) -> None:
        """Call it after a vote of all nodes: each has saved the rounds that this one has."""
        self._common_round = self.saved_round
        if self._session.rendezvous is not None:
            self._session.rendezvous.record_progress()

    def try_to_save(self, states: Mapping[int, State], rounds_done: int) -> None:
        """Saves, or reports why that has failed: a full disk may have room again later."""
        try:
            self.save(states, rounds_done)
        except DanceError as error:
            if not self._has_failed:
                say(f"no checkpoint of round {rounds_done}: {error}; training continues")
            self._has_failed = True
            if self._session.rendezvous is not None:
                self._session.rendezvous.pin_checkpoint(self.saved_round)

    def save(self, states: Mapping[int, State], rounds_done: int) -> None:
        """Saves, and keeps the newest round that node 0 has, since no resume can do without that node."""
        rendezvous = self._session.rendezvous
        if rendezvous is not None and not self._session.stop.is_requested:
            self._pinned_round = rendezvous.read_pinned_round()
        self._common_round = self._pinned_round or self._common_round
        with self._session.stop.saving():
            self._write(states, rounds_done)
        self.saved_round = rounds_done
        if rendezvous is not None and self._has_failed:
            rendezvous.pin_checkpoint(None)
        self._has_failed = False

    def _write(self, states: Mapping[int, State], rounds_done: int) -> None:
        session = self._session
        exchange = session.exchange
        run_meta: dict[str, object] = {
            "seconds": self.seconds,
            "config": hide_data(session.config.to_json(), session.config.folder),
            "images": self.image_info,
            "session": session.id,
            "job": os.environ.get("TORCHELASTIC_RUN_ID"),
        }
        if isinstance(exchange, SimulatedExchange):
            run_meta["clock"] = exchange.state_dict()
        traffic = exchange.counts.state_dict()
        node_column = traffic["columns"].index("node")
        for node, (tensors, algorithm_meta) in states.items():
            traffic_rows = [row for row in traffic["rows"] if row[node_column] == node]
            meta = {
                **run_meta,
                "algorithm": algorithm_meta,
                "links": exchange.links.state_dict(node),
                "traffic": {**traffic, "rows": traffic_rows},
            }
            if node in self._image_digests:
                meta["data"] = self._image_digests[node]
                meta["labels"] = self._hash_labels(node)
            checkpoint.save(
                session.config.folder / "checkpoints",
                node,
                tensors,
                meta,
                round=rounds_done,
                num_nodes=exchange.num_nodes - len(exchange.lost),
                common=None if session.has_all_nodes else self._common_round,
                together=session.has_all_nodes,
            )

    def restore(self, start: Start) -> tuple[dict[int, State], frozenset[int]]:
        """Returns the saved states of this process's nodes, and all nodes that join without one."""
        session = self._session
        exchange = session.exchange
        saved_nodes = set(exchange.nodes) - start.joined
        if session.has_all_nodes:
            saved_nodes &= checkpoint.nodes_of(start.folder)
        shards = {node: checkpoint.load(start.folder, node) for node in sorted(saved_nodes)}
        self._restore_metadata(shards)
        self._warn_of_changed_data(shards)

        # A node that joins must not save this round either: its shard would have another session id.
        is_in_run_folder = start.folder.resolve().is_relative_to(session.config.folder.resolve())
        if is_in_run_folder and (shards or not session.has_all_nodes):
            self.saved_round = start.round
            self._common_round = start.round

        states = {node: (shard.tensors, shard.meta["algorithm"]) for node, shard in shards.items()}
        new_nodes = frozenset(exchange.nodes).difference(shards) if session.has_all_nodes else start.joined
        return states, new_nodes - exchange.lost

    def load_own_state(self, node: int) -> State | None:
        """Returns the newest state that a D-Node has saved in this run, or None."""
        return load_own_state(self._session.config, node, self._image_digests[node])

    def _restore_metadata(self, shards: Mapping[int, checkpoint.Checkpoint]) -> None:
        """Restores times, link measurements and traffic."""
        exchange = self._session.exchange
        traffic_columns = []
        traffic_rows = []
        for shard in shards.values():
            self._check_shape(shard.meta["images"]["shape"])
            self.image_info[RELATIVE] = shard.meta["images"][RELATIVE]
            self.seconds = shard.meta["seconds"]
            traffic_columns = shard.meta["traffic"]["columns"]
            traffic_rows.extend(shard.meta["traffic"]["rows"])
            exchange.links.load_state_dict(shard.meta["links"])
            if isinstance(exchange, SimulatedExchange) and "clock" in shard.meta:
                clocks = shard.meta["clock"]
                if len(clocks["clock_s"]) == exchange.num_nodes:  # The number of nodes may have changed.
                    exchange.load_state_dict(clocks)
        exchange.counts.load_state_dict({"columns": traffic_columns, "rows": traffic_rows})

    def _check_shape(self, saved_shape: Sequence[int] | None) -> None:
        shape = self.image_info["shape"]
        if saved_shape is not None and saved_shape != shape:
            raise ValueError(
                f"resume: the run's images are {format_shape(saved_shape)}, and those of "
                f"{self._session.config.data} {format_shape(shape)}; give data like the run's, or start "
                "without --resume"
            )

    def _warn_of_changed_data(self, shards: Mapping[int, checkpoint.Checkpoint]) -> None:
        """Prints the nodes whose images or labels do not have the digests that their shards record."""
        changed_nodes = []
        for node, shard in shards.items():
            labels_differ = "labels" in shard.meta and shard.meta["labels"] != self._hash_labels(node)
            images_differ = shard.meta.get("data") not in (None, self._image_digests.get(node))
            if labels_differ or images_differ:
                changed_nodes.append(str(node))
        if not changed_nodes:
            return
        node_list = ", ".join(changed_nodes)
        say(f"node {node_list}: images have changed since the checkpoint, or their labels have")
        if self._session.config.spec.own_models:
            say("the plan and the shares remain those of the earlier images; a new run plans again")

    def _hash_labels(self, node: int) -> str:
        """Returns a digest of a D-Node's class names and labels."""
        return hash_labels(self._parts[node].class_names, self._parts[node].labels)

    @cached_property
    def _image_digests(self) -> dict[int, str]:
        """A digest of the images of each local D-Node, by which it recognises its checkpoints."""
        if self._session.config.spec.private:  # A digest would reveal whether an image is among them.
            return {}
        return {
            node: hash_bytes(part.images.detach().contiguous().numpy().data)
            for node, part in self._parts.items()
        }
