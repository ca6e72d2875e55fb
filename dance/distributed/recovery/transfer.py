"""Sends a state between nodes over gloo: its length and SHA-256, then the packed state as a packet."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import numpy as np
import torch

from dance.base.packing import pack, unpack
from dance.codecs.coding import decode, encode
from dance.codecs.header import parse_header
from dance.codecs.packet import Packet
from dance.distributed.model_tensors import digest
from dance.distributed.threads import Waiters
from dance.errors import PeerError

_TAG = 1
_HEAD_NBYTES = 40
_NAME_NBYTES = 4096  # more than a tensor's name and digest take
_CHUNK_NBYTES = 1 << 18
_CHUNK_TIMEOUT = timedelta(seconds=240)  # a link of 10 kbit/s is fast enough


def transfer(
    group: Any, nodes: Sequence[int], donors: Mapping[int, int], state: Callable[[], Any], most_nbytes: int
) -> Any:
    """Sends states from donors to receivers. All nodes of the group may call it, with the same ``donors``.

    Args:
        group: A gloo group.
        nodes: The node of each of its ranks.
        donors: The sending node of each receiving one; no node is both.
        state: Returns the state of this node; called once, and only at a donor.
        most_nbytes: A bound on the size of a state that this node accepts.

    Returns:
        The state that this node has received, on the CPU; None if it is no receiver.

    Raises:
        PeerError: A node was lost meanwhile, or sent an invalid state.
    """
    own = nodes[group.rank()]
    if own in donors:
        return receive_state(group, nodes.index(donors[own]), most_nbytes)
    if receivers := [nodes.index(node) for node, donor in sorted(donors.items()) if donor == own]:
        send_state(group, receivers, state())
    return None


def lacking(
    group: Any, nodes: Sequence[int], donors: Mapping[int, int], own: Mapping[str, torch.Tensor]
) -> dict[str, torch.Tensor | None]:
    """Returns a donor's tensors with None for those that its receivers have, such as a frozen base model.

    It is called like `transfer`, before it; `take_finite` keeps the tensors that arrive as None.
    """
    node = nodes[group.rank()]
    receivers = [nodes.index(each) for each, donor in sorted(donors.items()) if donor == node]
    if not own or not (receivers or node in donors):
        return dict(own)
    digests = {name: digest(each) for name, each in own.items()}
    if node in donors:
        send_state(group, [nodes.index(donors[node])], digests)
        return dict(own)
    theirs = [receive_state(group, rank, _NAME_NBYTES * (len(own) + 1)) for rank in receivers]
    held = [each if isinstance(each, Mapping) else {} for each in theirs]
    return {name: None if all(h.get(name) == digests[name] for h in held) else own[name] for name in own}


def send_state(group: Any, ranks: Sequence[int], state: Any) -> None:
    """Sends ``state`` (see `dance.base.packing.pack`) to ``ranks``. Raises PeerError if one is lost."""
    packed = bytearray(_shrunk(pack(state)))
    head = bytearray(len(packed).to_bytes(8, "little") + hashlib.sha256(packed).digest())
    for data in (head, packed):
        _move(group, group.send, ranks, data, begins=data is head)


def receive_state(group: Any, rank: int, most_nbytes: int) -> Any:
    """Returns the state that ``rank`` sends. Raises PeerError if it is lost, or sends anything else."""
    head = bytearray(_HEAD_NBYTES)
    _move(group, group.recv, [rank], head, begins=True)
    size = int.from_bytes(head[:8], "little")
    if not 0 < size <= most_nbytes:
        raise PeerError(f"rank {rank} announced a state of {size} bytes; expected at most {most_nbytes}")
    packed = bytearray(size)
    _move(group, group.recv, [rank], packed, begins=False)
    if hashlib.sha256(packed).digest() != head[8:]:
        raise PeerError(f"rank {rank} sent a state with a wrong checksum")
    try:
        return unpack(_restored(packed, most_nbytes))
    except ValueError as error:
        raise PeerError(f"rank {rank} sent no state: {error}") from error


def _shrunk(data: bytes) -> bytes:
    """Returns a lossless packet. Pairs of bfloat16 shrink as float32 about as well as they do alone."""
    return encode(np.frombuffer(data + bytes(-len(data) % 4), np.float32), "lossless").to_bytes()


def _restored(packet: bytearray, most_nbytes: int) -> bytearray:
    numel = min(parse_header(packet).numel, most_nbytes // 4 + 1)
    data = bytearray(4 * numel)
    decode(Packet.from_bytes(packet, ("lossless", (numel,), "float32")), out=np.frombuffer(data, np.float32))
    return data


def _move(group: Any, operation: Any, ranks: Sequence[int], data: bytearray, *, begins: bool) -> None:
    """Sends or receives ``data`` in chunks. ``begins``: the peer may be busy for the group's timeout.

    Threads wait for gloo, which does not end a half-received message when its sender is lost.
    """
    errors: list[RuntimeError] = []

    def carry(rank: int) -> None:
        try:
            for chunk in torch.split(torch.frombuffer(data, dtype=torch.uint8), _CHUNK_NBYTES):
                operation([chunk], rank, _TAG).wait(*(() if begins else (_CHUNK_TIMEOUT,)))
        except RuntimeError as error:
            errors.append(error)

    waiters = Waiters(group)
    try:
        ended = waiters.run({rank: partial(carry, rank) for rank in ranks})
    finally:
        waiters.close()
    if errors or not ended:
        reason = str(errors[0]).partition("\n")[0] if errors else "the process group has ended"
        raise PeerError(f"a state did not get through: {reason}")


def take_finite(own: Mapping[str, torch.Tensor], arrived: Any) -> None:
    """Copies tensors that a peer has sent into ``own``, except for elements that are not finite.

    Masks hold infinities at all nodes; statistics that have diverged at one must not spread. Raises
    PeerError, with nothing changed, for other names or shapes.
    """
    given = arrived if isinstance(arrived, Mapping) else {}
    own = {name: each for name, each in own.items() if given.get(name, each) is not None}
    for name, each in own.items():
        if not isinstance(given.get(name), torch.Tensor) or given[name].shape != each.shape:
            raise PeerError(f"a peer's state has no {name!r} of shape {tuple(each.shape)}")
    with torch.no_grad():
        for name, each in own.items():
            theirs = given[name].to(each)
            each.copy_(torch.where(theirs.isfinite(), theirs, each) if each.is_floating_point() else theirs)
