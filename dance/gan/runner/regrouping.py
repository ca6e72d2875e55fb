"""Continuing training after nodes were lost, have returned or have joined.

The algorithm is rebuilt for the current nodes, and each restores its state, as on resume. Restoring the state
from the start of a round therefore rolls back an interrupted round. A joining node copies a peer's state,
except for the parts that are specific to that peer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from dance.base.packing import pack, unpack
from dance.distributed.exchange import ProcessGroupExchange
from dance.distributed.recovery import transfer
from dance.errors import DanceError, PeerError
from dance.gan.algorithms.base import Algorithm, silenced
from dance.gan.nodes.node import is_sound
from dance.gan.nodes.node_data import NodeData

State = tuple[dict[str, Tensor], dict[str, Any]]  # as `Algorithm.state` returns it

JOINING = "joining"  # the kind of messages with a peer's state
_SLACK_NBYTES = 1 << 22  # allowance for a state's metadata
_COPIES = 64  # of a node's networks in its state: optimizers, residuals, and those of neighbours


def regrouped(
    algorithm: Algorithm,
    parts: Sequence[NodeData],
    states: Mapping[int, State],
    joined: Collection[int],
    round_index: int,
) -> Algorithm:
    """Rebuilds the algorithm for the nodes that are not lost; all of them must call this together.

    states: of this process's nodes, except those in `joined`, which copy a peer's. If nodes have their own
    models, one that joins without a state starts from scratch.
    """
    with silenced():  # its warnings about settings were already printed
        made = type(algorithm)(algorithm.config, algorithm.network.exchange, parts)
    for node, state in states.items():
        made.restore(node, *state)
    if joined and not made.config.spec.own_models:
        donor = next((node for node in made.network.d_ids if node not in joined), None)
        if donor is None:
            raise DanceError("no D-Node is left to take a model from; resume from a checkpoint")
        for node, state in _handed_over(made, donor, sorted(joined), states.get(donor), round_index).items():
            with _checked(donor):
                tensors, meta = state
                if not all(is_sound(name, each) for name, each in tensors.items()):
                    raise ValueError("it is not finite")
                made.restore(node, tensors, meta)
    made.admit(joined)
    return made


class Undo:
    """The states of a process's nodes at the start of the last two rounds with communication.

    When a round is interrupted, some nodes may already have finished it and started the next.
    """

    def __init__(self) -> None:
        self._kept: deque[tuple[int, dict[int, State]]] = deque(maxlen=2)

    def keep(self, algorithm: Algorithm, round_index: int) -> None:
        """Copies the states before a round."""
        memory = self._kept[0][1] if len(self._kept) == 2 else {}  # allocating costs more than copying
        states = {node: algorithm.state(node) for node in algorithm.network.local_nodes}
        kept = {node: own_copy(state, memory.get(node)) for node, state in states.items()}
        self._kept.append((round_index, kept))

    def before(self, round_index: int) -> dict[int, State] | None:
        """Returns the states before a round, or None if they are not kept."""
        return next((states for kept, states in self._kept if kept == round_index), None)


def own_copy(state: State, memory: State | None = None) -> State:
    """Returns a copy of a node's state, reusing the tensors of an earlier copy, `memory`, if they fit."""
    (tensors, meta), old = state, {} if memory is None else memory[0]
    if old.keys() == tensors.keys() and all(old[name].shape == tensors[name].shape for name in old):
        torch._foreach_copy_([old[name] for name in tensors], [*tensors.values()])
        return old, meta
    return {name: tensor.clone() for name, tensor in tensors.items()}, meta


def _handed_over(
    made: Algorithm, donor: int, joined: Sequence[int], state: State | None, round_index: int
) -> dict[int, Any]:
    """Sends the donor's state to the nodes that join, and returns it for those of this process."""
    network, exchange = made.network, made.network.exchange
    if not isinstance(exchange, ProcessGroupExchange):
        packed, edges = pack(state), [(donor, node) for node in joined]
        load = torch.zeros(len(packed) // 4)  # for the simulated links' counts and clocks
        outgoing = dict.fromkeys(edges, load)
        network.transfer(JOINING, outgoing, edges, load.shape, round_index)
        return {node: unpack(bytearray(packed)) for node in joined}
    (own,), nets = exchange.nodes, (*made.generators.values(), *made.discriminators.values())
    most = (_COPIES + exchange.num_nodes) * sum(each.net.theta.nbytes for each in nets) + _SLACK_NBYTES
    most += sum(tensor.nbytes for each in nets for tensor in each.net.state().values())
    present = sorted({*range(exchange.num_nodes)} - exchange.lost)
    arrived = transfer(exchange.group, present, dict.fromkeys(joined, donor), lambda: state, most)
    if own == donor and state is not None:
        for _ in joined:
            exchange.counts.sent(own, JOINING, *[_nbytes(state)] * 2)
    if own not in joined:
        return {}
    with _checked(donor):
        exchange.counts.received(own, JOINING, *[_nbytes(arrived)] * 2)
    return {own: arrived}


def _nbytes(state: State) -> int:
    return sum(each.nbytes for each in state[0].values())


@contextmanager
def _checked(donor: int) -> Iterator[None]:
    """Turns errors in the block into PeerError: a peer's state is untrusted."""
    try:
        yield
    except (AttributeError, KeyError, RuntimeError, TypeError, ValueError) as error:
        raise PeerError(f"node {donor} sent no state of this run: {error}") from error
