"""Continuing training after nodes were lost, have returned or have joined.

The algorithm is rebuilt for the current nodes, and each restores its state, as on resume. Restoring the state
from the start of a round therefore rolls back an interrupted round. A joining node copies the state of a
donor, which is always a D-Node, except for what is specific to that donor.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch

from dance.base.packing import pack, unpack
from dance.distributed.exchange import ProcessGroupExchange
from dance.distributed.pieces import copy_each
from dance.distributed.recovery import transfer
from dance.errors import DanceError, PeerError
from dance.gan.builtin.algorithms.base import Algorithm, suppress_warnings
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.state import State, has_valid_values

JOINING = "joining"  # the kind of messages with a peer's state
_METADATA_NBYTES = 1 << 22  # the allowance for a state's metadata
_MAX_MODEL_COPIES = 64  # in a node's state: for optimizers, residuals, and the models of neighbours
_NUM_SNAPSHOTS = 2


def rebuild_algorithm(
    algorithm: Algorithm,
    parts: Sequence[NodeData],
    states: Mapping[int, State],
    new_nodes: Collection[int],
    round_index: int,
) -> Algorithm:
    """Builds the algorithm anew for the nodes that are not lost; all of them must call this together.

    `parts` are the images of the D-Nodes. `states` are those of this process's nodes, except for `new_nodes`,
    which copy a peer's.
    """
    algorithm_class = type(algorithm)
    with suppress_warnings():  # Its warnings about settings were already printed.
        new_algorithm = algorithm_class(algorithm.config, algorithm.network.exchange, parts)
    for node, (tensors, meta) in states.items():
        new_algorithm.restore(node, tensors, meta)
    if new_nodes:
        _restore_from_donor(new_algorithm, states, sorted(new_nodes), round_index)
    new_algorithm.admit(new_nodes)
    return new_algorithm


class _Snapshot(NamedTuple):
    round_index: int
    states: dict[int, State]


class RoundSnapshots:
    """The states of a process's nodes at the start of the last two rounds with communication.

    When a round is interrupted, some nodes may already have finished it and started the next.
    """

    def __init__(self) -> None:
        self._snapshots: deque[_Snapshot] = deque(maxlen=_NUM_SNAPSHOTS)

    def take(self, algorithm: Algorithm, round_index: int) -> None:
        """Copies the states before a round."""
        # Reuse the tensors of the snapshot that drops out: allocating costs more than copying.
        spare_states = self._snapshots[0].states if len(self._snapshots) == _NUM_SNAPSHOTS else {}
        states = {}
        for node in algorithm.network.local_nodes:
            states[node] = copy_state(algorithm.state(node), spare_states.get(node))
        self._snapshots.append(_Snapshot(round_index, states))

    def find(self, node: int, round_index: int) -> State | None:
        """Returns a node's state before a round, or None if it is not kept."""
        for snapshot in self._snapshots:
            if snapshot.round_index == round_index:
                return snapshot.states.get(node)
        return None


def copy_state(state: State, spare_state: State | None = None) -> State:
    """Returns a copy of a node's state. It overwrites and reuses the tensors of `spare_state` if they fit."""
    tensors, meta = state
    if spare_state is not None:
        buffers, _ = spare_state
        has_same_names = buffers.keys() == tensors.keys()
        if has_same_names and all(_are_alike(buffers[name], tensors[name]) for name in tensors):
            copy_each([buffers[name] for name in tensors], list(tensors.values()))
            return buffers, meta
    return {name: tensor.clone() for name, tensor in tensors.items()}, meta


def _are_alike(first: torch.Tensor, second: torch.Tensor) -> bool:
    return first.shape == second.shape and first.dtype == second.dtype


def _restore_from_donor(
    algorithm: Algorithm, states: Mapping[int, State], new_nodes: Sequence[int], round_index: int
) -> None:
    """Loads the state of the first D-Node that has stayed into the nodes that join."""
    candidates = [node for node in algorithm.network.d_ids if node not in new_nodes]
    if not candidates:
        raise DanceError("no D-Node is left to take a model from; resume from a checkpoint")
    donor = candidates[0]
    donor_state = states.get(donor)  # Only the donor's process has it.
    exchange = algorithm.network.exchange
    if isinstance(exchange, ProcessGroupExchange):
        copies = _transfer_state(algorithm, exchange, donor, new_nodes, donor_state)
    else:
        copies = _simulate_transfer(algorithm, donor, new_nodes, donor_state, round_index)
    for node, state in copies.items():
        with _blame_donor(donor):
            tensors, meta = state
            if not all(has_valid_values(name, tensor) for name, tensor in tensors.items()):
                raise ValueError("it is not finite")
            algorithm.restore(node, tensors, meta)


def _simulate_transfer(
    algorithm: Algorithm, donor: int, new_nodes: Sequence[int], state: State | None, round_index: int
) -> dict[int, State]:
    """Returns a copy of the state per new node, and charges its size to the simulated links and clocks."""
    payload = pack(state)
    edges = [(donor, node) for node in new_nodes]
    placeholder = torch.zeros(len(payload) // torch.float32.itemsize)
    messages = dict.fromkeys(edges, placeholder)
    algorithm.network.transfer(JOINING, messages, edges, placeholder.shape, round_index)
    return {node: unpack(bytearray(payload)) for node in new_nodes}


def _transfer_state(
    algorithm: Algorithm,
    exchange: ProcessGroupExchange,
    donor: int,
    new_nodes: Sequence[int],
    state: State | None,
) -> dict[int, State]:
    """Sends the donor's state to the new nodes. The result has an entry if this process is one of them."""
    (node,) = exchange.nodes
    members = sorted(set(range(exchange.num_nodes)) - exchange.lost)
    donor_by_node = dict.fromkeys(new_nodes, donor)
    max_nbytes = _bound_state_nbytes(algorithm, exchange.num_nodes)
    received_state = transfer(exchange.group, members, donor_by_node, lambda: state, max_nbytes)
    # States travel uncompressed, so the two counts, of sent and of raw bytes, are equal.
    if node == donor and state is not None:
        nbytes = _count_nbytes(state)
        for _ in new_nodes:
            exchange.counts.sent(node, JOINING, nbytes, nbytes)
    if node not in new_nodes:
        return {}
    with _blame_donor(donor):
        nbytes = _count_nbytes(received_state)
        exchange.counts.received(node, JOINING, nbytes, nbytes)
    return {node: received_state}


def _bound_state_nbytes(algorithm: Algorithm, num_nodes: int) -> int:
    """Returns the size of the largest state to accept from a peer, judging by this node's networks."""
    max_nbytes = _METADATA_NBYTES
    for model in (*algorithm.generators.values(), *algorithm.discriminators.values()):
        parameter_nbytes = model.net.theta.nbytes
        buffer_nbytes = sum(buffer.nbytes for buffer in model.net.state().values())
        max_nbytes += (_MAX_MODEL_COPIES + num_nodes) * parameter_nbytes + buffer_nbytes
    return max_nbytes


def _count_nbytes(state: State) -> int:
    tensors, _ = state
    return sum(tensor.nbytes for tensor in tensors.values())


@contextmanager
def _blame_donor(donor: int) -> Iterator[None]:
    """Turns errors in the block into PeerError: a peer's state is untrusted."""
    try:
        yield
    except (AttributeError, KeyError, RuntimeError, TypeError, ValueError) as error:
        raise PeerError(f"node {donor} sent no state of this run: {error}") from error
