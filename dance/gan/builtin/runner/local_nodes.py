"""The state of this process's nodes: checkpoints, resuming, and continuing with other nodes.

Each node saves its own tensors and JSON metadata. A node that joins copies a peer's state, unless the
algorithm has `own_models`: then it can only resume its own.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from functools import cached_property

from dance.base.store import hash_bytes
from dance.data.common.images import format_shape
from dance.distributed.exchange import SimulatedExchange
from dance.gan.builtin.algorithms.base import Algorithm
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.data_paths import hide_data
from dance.gan.builtin.config.process import say
from dance.gan.builtin.config.simulation import parse_lost_nodes
from dance.gan.builtin.nodes.label_history import hash_labels
from dance.gan.builtin.nodes.node_data import RunData
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.migration import RELATIVE
from dance.gan.builtin.output.trained import describe_images
from dance.gan.builtin.runner.ending import describe_nonfinite, make_divergence_error
from dance.gan.builtin.runner.regrouping import State, rebuild_algorithm
from dance.gan.builtin.runner.resuming import Start, load_own_state


class LocalNodes:
    """The nodes of this process.

    Attributes:
        session: An id that the processes of one launch of the run share.
        has_all_nodes: Whether all nodes of the run live in this process.
        rounds_done: The number of finished rounds.
        saved_round: The round of the newest checkpoint, or 0 without one.
        common_round: The newest round that all nodes are known to have saved.
        seconds: The time spent in training.
        image_info: The shape, classes and value range of the images, as checkpoints record them.
    """

    def __init__(self, config: RunConfig, data: RunData, algorithm: Algorithm, session: str) -> None:
        self.config = config
        self.algorithm = algorithm
        self.session = session
        self.exchange = algorithm.network.exchange
        self.has_all_nodes = len(self.exchange.nodes) == self.exchange.num_nodes
        self.rounds_done = 0
        self.saved_round = 0
        self.common_round = 0
        self.seconds = 0.0
        self.image_info = describe_images(config, data)
        self._parts = data.parts
        self._lost_in_round = parse_lost_nodes(config)  # maps a round to the nodes that `--lose` removes
        self._parked_states: dict[int, State] = {}  # of simulated lost nodes with their own models

    def save(self) -> None:
        """Writes the checkpoint of this round. Raises NonFiniteError if training has diverged."""
        self.check_finite()
        exchange = self.exchange
        run_meta: dict[str, object] = {
            "seconds": self.seconds,
            "config": hide_data(self.config.to_json(), self.config.folder),
            "images": self.image_info,
            "session": self.session,
            "job": os.environ.get("TORCHELASTIC_RUN_ID"),
        }
        if isinstance(exchange, SimulatedExchange):
            run_meta["clock"] = exchange.state_dict()
        traffic = exchange.counts.state_dict()
        node_column = traffic["columns"].index("node")
        for node in sorted(self.algorithm.network.local_nodes):
            tensors, algorithm_meta = self.algorithm.state(node)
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
                self.config.folder / "checkpoints",
                node,
                tensors,
                meta,
                round=self.rounds_done,
                num_nodes=exchange.num_nodes - len(exchange.lost),
                common=None if self.has_all_nodes else self.common_round,
                together=self.has_all_nodes,
            )
        self.saved_round = self.rounds_done

    def restore(self, start: Start) -> None:
        """Loads a checkpoint; nodes that are missing from it join with the state of a peer."""
        exchange = self.exchange
        self.rounds_done = checkpoint.round_of(start.folder)
        saved_nodes = set(exchange.nodes) - start.joined
        if self.has_all_nodes:
            saved_nodes &= checkpoint.nodes_of(start.folder)
        if isinstance(exchange, SimulatedExchange):
            exchange.lost = self._lost_in_round(self.rounds_done)
        shards = {node: checkpoint.load(start.folder, node) for node in sorted(saved_nodes - exchange.lost)}
        self._restore_metadata(shards)
        self._warn_of_changed_data(shards)

        # A node that joins must not save this round either: its shard would have another session id.
        is_in_run_folder = start.folder.resolve().is_relative_to(self.config.folder.resolve())
        if is_in_run_folder and (shards or not self.has_all_nodes):
            self.saved_round = self.rounds_done
            self.common_round = self.rounds_done

        states = {node: (shard.tensors, shard.meta["algorithm"]) for node, shard in shards.items()}
        new_nodes = start.joined
        if self.has_all_nodes:
            new_nodes = frozenset(exchange.nodes).difference(shards)
        new_nodes -= exchange.lost
        if new_nodes or exchange.lost:
            self.continue_with(states, new_nodes, self.rounds_done)
        else:
            for node, (tensors, meta) in states.items():
                self.algorithm.restore(node, tensors, meta)

    def _restore_metadata(self, shards: Mapping[int, checkpoint.Checkpoint]) -> None:
        """Restores times, link measurements and traffic."""
        exchange = self.exchange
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
                f"resume: the run's images are {format_shape(saved_shape)}, and those of {self.config.data} "
                f"{format_shape(shape)}; give data like the run's, or start without --resume"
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
        if self.config.spec.own_models:
            say("the plan and the shares remain those of the earlier images; a new run plans again")

    def continue_with(self, states: Mapping[int, State], new_nodes: frozenset[int], rounds_done: int) -> None:
        """Rebuilds the algorithm with the nodes that the exchange has now. All of them must call it.

        Args:
            states: The states from which this process's nodes continue.
            new_nodes: The nodes that join. They copy a peer's model, or resume their own.
            rounds_done: The number of rounds after which training continues.
        """
        states = dict(states)
        if self.config.spec.own_models:
            for node in self.exchange.nodes:
                if node in new_nodes and node not in states:
                    state = load_own_state(self.config, node, self._image_digests[node])
                    if state is not None:
                        states[node] = state
        self.algorithm = rebuild_algorithm(self.algorithm, self._parts, states, new_nodes, rounds_done)
        self.rounds_done = rounds_done

    def simulate_lost_nodes(self) -> None:
        """Removes the simulated nodes that `--lose` names for the next round, and lets others return."""
        exchange = self.exchange
        if not isinstance(exchange, SimulatedExchange):
            return
        exchange.round = self.rounds_done
        lost_nodes = self._lost_in_round(self.rounds_done)
        if lost_nodes == exchange.lost:
            return
        leaving_nodes = lost_nodes - exchange.lost
        returning_nodes = exchange.lost - lost_nodes
        states = {node: self.algorithm.state(node) for node in self.algorithm.network.local_nodes}
        if self.config.spec.own_models:
            for node in leaving_nodes:
                self._parked_states[node] = states[node]
            for node in returning_nodes:
                if node in self._parked_states:
                    states[node] = self._parked_states.pop(node)
        states = {node: state for node, state in states.items() if node not in lost_nodes}
        exchange.lost = lost_nodes
        self.continue_with(states, returning_nodes, self.rounds_done)
        self._announce_change(leaving_nodes, "lost")
        self._announce_change(returning_nodes, "back")

    def _announce_change(self, nodes: frozenset[int], status: str) -> None:
        """Prints that these nodes are "lost" or "back", if there are any."""
        if not nodes:
            return
        subject = f"node {min(nodes)} is" if len(nodes) == 1 else f"{len(nodes)} nodes are"
        attendance = f"{len(self.algorithm.network.d_ids)} of {self.config.d_nodes} D-Nodes train"
        say(f"{subject} {status} after round {self.rounds_done}; {attendance}")

    def check_finite(self, rounds_done: int | None = None, symptom: str | None = None) -> None:
        """Raises NonFiniteError that names the part of a node's state which is not finite.

        Args:
            rounds_done: The round that the error names. The default is the last finished one.
            symptom: Names values that the caller has found not to be finite. If it is given, the error is
                raised even if all states are finite, and then names it.
        """
        if rounds_done is None:
            rounds_done = self.rounds_done
        for node in self.algorithm.network.local_nodes:
            tensors, _ = self.algorithm.state(node)
            subject = describe_nonfinite(tensors)
            if subject is not None:
                raise make_divergence_error(subject, self.config, rounds_done, self.saved_round)
        if symptom is not None:
            raise make_divergence_error(symptom, self.config, rounds_done, self.saved_round)

    def _hash_labels(self, node: int) -> str:
        """Returns a digest of a D-Node's class names and labels."""
        part = self._parts[self.algorithm.network.all_d_ids.index(node)]
        return hash_labels(part.class_names, part.labels)

    @cached_property
    def _image_digests(self) -> dict[int, str]:
        """A digest of the images of each local D-Node, by which it recognises its checkpoints."""
        if self.config.spec.private:  # A digest would reveal whether an image is among them.
            return {}
        digests = {}
        for node, part in zip(self.algorithm.network.all_d_ids, self._parts, strict=True):
            if node in self.exchange.nodes:
                pixels = part.images.detach().contiguous().numpy()
                digests[node] = hash_bytes(pixels.data)
        return digests
