"""Training that goes on with other nodes: some are lost, some come back, some are new.

The nodes' algorithm is made again for the nodes that are there, and each restores its state, as after a
resume. So a state of the beginning of a round undoes all of a round that was broken off. Who joins takes the
state of a peer, in packets, and drops what was only that peer's.
"""

from __future__ import annotations

import json
import logging
import math
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from dance.errors import DanceError, PeerError
from dance.gan.algorithms.base import Algorithm
from dance.gan.network import NONE, Network
from dance.gan.parts import NodeData

State = tuple[dict[str, Tensor], dict[str, Any]]  # as `Algorithm.state` returns it

JOINING = "joining"  # the kind of messages with a peer's state
_HEAD = 64  # characters of the first message
_MOST_TEXT = 1 << 22
_KINDS = {"int64": torch.int64, "float64": torch.float64}


def regrouped(
    algorithm: Algorithm,
    parts: Sequence[NodeData],
    states: Mapping[int, State],
    joined: Collection[int],
    round_index: int,
) -> Algorithm:
    """Returns the algorithm for the nodes that its exchange does not call lost, which all call this together.

    states: of the nodes of this process, but for those in `joined`, which take that of a peer.
    """
    with silenced():  # of its settings it has warned before
        made = type(algorithm)(algorithm.config, algorithm.network.exchange, parts)
    for node, state in states.items():
        made.restore(node, *state)
    donor = next((node for node in made.network.d_ids if node not in joined), None)
    if joined and donor is None:
        raise DanceError(
            "no D-Node is left from which another could take its model; resume from a checkpoint"
        )
    if joined and donor is not None:
        arrived = _handed_over(made.network, donor, sorted(joined), states.get(donor), round_index)
        with _checked(donor):
            for node, state in arrived.items():
                made.restore(node, *state)
    made.admit(joined)
    return made


class Undo:
    """The states of a process's nodes at the beginning of the last two rounds in which messages travel.

    When a round is broken off, some nodes may have finished it, and have begun the next.
    """

    def __init__(self) -> None:
        self._kept: deque[tuple[int, dict[int, State]]] = deque(maxlen=2)

    def keep(self, algorithm: Algorithm, round_index: int) -> None:
        """Notes the states before a round."""
        memory = self._kept[0][1] if len(self._kept) == 2 else {}  # fresh memory costs more than the copy
        states = {node: algorithm.state(node) for node in algorithm.network.local_nodes}
        kept = {node: own_copy(state, memory.get(node)) for node, state in states.items()}
        self._kept.append((round_index, kept))

    def before(self, round_index: int) -> dict[int, State]:
        """Returns the states before a round. Raises DanceError if they are not kept."""
        for kept, states in self._kept:
            if kept == round_index:
                return states
        raise DanceError(f"the state before round {round_index} is gone; resume from the last checkpoint")


def own_copy(state: State, memory: State | None = None) -> State:
    """Returns a node's state in memory of its own, or in that of an earlier copy."""
    (tensors, meta), old = state, {} if memory is None else memory[0]
    if old.keys() == tensors.keys() and all(old[name].shape == tensors[name].shape for name in old):
        torch._foreach_copy_([old[name] for name in tensors], [*tensors.values()])
        return old, meta
    return {name: tensor.clone() for name, tensor in tensors.items()}, meta


def _handed_over(
    network: Network, donor: int, joined: Sequence[int], state: State | None, round_index: int
) -> dict[int, State]:
    """Sends the donor's state to the nodes that join, and returns it for those of this process.

    Parameters travel as they are; the rest, a few numbers, as JSON with a number for each character.
    """
    head, text, flat = torch.zeros(_HEAD), torch.zeros(0), torch.zeros(0)
    if state is not None:
        tensors, meta = state
        whole = {name: tensor for name, tensor in tensors.items() if tensor.dtype == torch.float32}
        rest = {name: (str(t.dtype)[6:], t.tolist()) for name, t in tensors.items() if name not in whole}
        flat = torch.cat([torch.zeros(0), *(tensor.reshape(-1).cpu() for tensor in whole.values())])
        shapes = {name: list(tensor.shape) for name, tensor in whole.items()}
        text = _characters(json.dumps({"shapes": shapes, "rest": rest, "meta": meta}))
        head = _characters(f"{len(text)} {len(flat)}".ljust(_HEAD))
    edges = [(donor, node) for node in joined]

    def passed_on(tensor: Tensor, numel: int) -> dict[int, Tensor]:
        outgoing = {edge: tensor for edge in edges if state is not None}
        arrived = network.transfer(JOINING, outgoing, edges, (numel,), round_index, codec=NONE, reports=False)
        return {node: values for (_, node), values in arrived.items()}

    heads = passed_on(head, _HEAD)
    sizes = [len(text), len(flat)]
    for values in heads.values():
        sizes = [int(word) for word in _text(values).split()]
        if len(sizes) != 2 or not 0 < sizes[0] < _MOST_TEXT or sizes[1] < 0:
            raise PeerError(f"node {donor} announces no state of this run: {sizes}")
    texts, flats = (passed_on(each, size) for each, size in zip((text, flat), sizes, strict=True))
    return {node: _state(_text(texts[node]), flats[node], donor) for node in texts}


def _state(text: str, flat: Tensor, donor: int) -> State:
    """Returns the state that a peer has sent. Raises PeerError where its parts do not fit together."""
    if not bool(torch.isfinite(flat).all()):
        raise PeerError(f"node {donor} sent a model that is not finite")
    with _checked(donor):
        given = json.loads(text)
        sizes = [math.prod(shape) for shape in given["shapes"].values()]
        shapes = zip(given["shapes"].items(), torch.split(flat, sizes), strict=True)
        tensors = {name: part.view(shape) for (name, shape), part in shapes}
        for name, (kind, values) in given["rest"].items():
            tensors[name] = torch.tensor(values, dtype=_KINDS[kind])
        return tensors, dict(given["meta"])


@contextmanager
def _checked(donor: int) -> Iterator[None]:
    """Raises PeerError for what fails in the block: a peer may send anything."""
    try:
        yield
    except (AttributeError, KeyError, RuntimeError, TypeError, ValueError) as error:
        raise PeerError(f"node {donor} sent no state of this run: {error}") from error


def _characters(text: str) -> Tensor:
    return torch.tensor([*text.encode("ascii")], dtype=torch.float32)


def _text(values: Tensor) -> str:
    try:
        return bytes(map(int, values.tolist())).decode("ascii")
    except (OverflowError, ValueError) as error:
        raise PeerError(f"a peer's state is no text: {error}") from error


@contextmanager
def silenced() -> Iterator[None]:
    """Drops warnings about settings within the block."""
    log = logging.getLogger("dance.gan")
    kept, log.disabled = log.disabled, True
    try:
        yield
    finally:
        log.disabled = kept
