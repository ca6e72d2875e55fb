"""Sends a state between nodes over gloo: its length and SHA-256, then the packed state as a packet."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.distributed import ProcessGroup

from dance.base.outbox import note_sent
from dance.base.packing import pack, unpack
from dance.codecs.coding import decode, encode
from dance.codecs.header import parse_header
from dance.codecs.packet import Packet
from dance.distributed.engine.threads import Waiters
from dance.distributed.groups.model_tensors import digest
from dance.errors import PeerError

_TAG = 1
_LENGTH_NBYTES = 8
_HEAD_NBYTES = _LENGTH_NBYTES + hashlib.sha256().digest_size
_NAME_NBYTES = 4096  # more than a tensor's name and digest take
_CHUNK_NBYTES = 1 << 18
_CHUNK_TIMEOUT = timedelta(seconds=240)  # a link of 10 kbit/s is fast enough


def transfer(
    group: ProcessGroup,
    nodes: Sequence[int],
    donors: Mapping[int, int],
    state: Callable[[], object],
    most_nbytes: int,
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
    node = nodes[group.rank()]
    if node in donors:
        return receive_state(group, nodes.index(donors[node]), most_nbytes)
    receiver_ranks = _find_receiver_ranks(node, nodes, donors)
    if receiver_ranks:
        _send_to_nodes(group, nodes, receiver_ranks, state())
    return None


def lacking(
    group: ProcessGroup, nodes: Sequence[int], donors: Mapping[int, int], tensors: Mapping[str, torch.Tensor]
) -> dict[str, torch.Tensor | None]:
    """Returns a donor's tensors with None for those that its receivers have, such as a frozen base model.

    It is called like `transfer`, before it; `take_finite` keeps the tensors that arrive as None.
    """
    node = nodes[group.rank()]
    receiver_ranks = _find_receiver_ranks(node, nodes, donors)
    if not tensors or not (receiver_ranks or node in donors):
        return dict(tensors)
    digests = {name: digest(tensor) for name, tensor in tensors.items()}
    if node in donors:
        _send_to_nodes(group, nodes, [nodes.index(donors[node])], digests)
        return dict(tensors)
    missing: dict[str, torch.Tensor | None] = dict.fromkeys(tensors)
    for peer_digests in receive_states(group, receiver_ranks, _NAME_NBYTES * (len(tensors) + 1)):
        if not isinstance(peer_digests, Mapping):
            peer_digests = {}
        missing |= {name: tensors[name] for name in tensors if peer_digests.get(name) != digests[name]}
    return missing


def _find_receiver_ranks(donor: int, nodes: Sequence[int], donors: Mapping[int, int]) -> list[int]:
    return [nodes.index(receiver) for receiver in sorted(donors) if donors[receiver] == donor]


def send_state(group: ProcessGroup, ranks: Sequence[int], state: object) -> None:
    """Sends ``state`` (see `dance.base.packing.pack`) to ``ranks``. Raises PeerError if one is lost."""
    _send_packed(group, ranks, bytearray(compress_state(state)))


def _send_to_nodes(group: ProcessGroup, nodes: Sequence[int], ranks: Sequence[int], state: object) -> None:
    packed = bytearray(compress_state(state))
    for rank in ranks:
        note_sent("state", nodes[rank], _HEAD_NBYTES + len(packed))
    _send_packed(group, ranks, packed)


def _send_packed(group: ProcessGroup, ranks: Sequence[int], packed: bytearray) -> None:
    head = bytearray(len(packed).to_bytes(_LENGTH_NBYTES, "little") + hashlib.sha256(packed).digest())

    def send(rank: int) -> None:
        head_work, *works = [group.send([chunk], rank, _TAG) for chunk in (*_split(head), *_split(packed))]
        head_work.wait()
        for work in works:
            work.wait(_CHUNK_TIMEOUT)

    _run_for_peers(group, ranks, send)


def receive_state(group: ProcessGroup, rank: int, most_nbytes: int) -> Any:
    """Returns the state that ``rank`` sends. Raises PeerError if it is lost, or sends anything else."""
    return receive_states(group, [rank], most_nbytes)[0]


def receive_states(group: ProcessGroup, ranks: Sequence[int], most_nbytes: int) -> list[Any]:
    """Like `receive_state`, from all of ``ranks`` at once."""
    heads = {rank: bytearray(_HEAD_NBYTES) for rank in ranks}
    bodies: dict[int, bytearray] = {}

    def receive(rank: int) -> None:
        # gloo sends only to a posted receive, so this saves a round trip. A shorter message fits too.
        first_chunk = bytearray(_CHUNK_NBYTES)
        chunks = (*_split(heads[rank]), *_split(first_chunk))
        head_work, first_work = [group.recv([chunk], rank, _TAG) for chunk in chunks]
        head_work.wait()
        size = int.from_bytes(heads[rank][:_LENGTH_NBYTES], "little")
        if not 0 < size <= most_nbytes:
            raise PeerError(f"rank {rank} announced a state of {size} bytes; expected at most {most_nbytes}")
        body = bodies[rank] = bytearray(size)
        works = [group.recv([chunk], rank, _TAG) for chunk in _split(body)[1:]]
        for work in (first_work, *works):
            work.wait(_CHUNK_TIMEOUT)
        memoryview(body)[:_CHUNK_NBYTES] = first_chunk[:size]

    _run_for_peers(group, ranks, receive)
    return [_parse_state(rank, heads[rank], bodies[rank], most_nbytes) for rank in ranks]


def _parse_state(rank: int, head: bytearray, packed: bytearray, most_nbytes: int) -> object:
    if hashlib.sha256(packed).digest() != head[_LENGTH_NBYTES:]:
        raise PeerError(f"rank {rank} sent a state with a wrong checksum")
    return decompress_state(packed, most_nbytes, f"rank {rank}")


def compress_state(state: object) -> bytes:
    """Returns the bytes of ``state`` (see `dance.base.packing.pack`), compressed without loss."""
    return _compress(pack(state))


def decompress_state(data: bytearray, most_nbytes: int, sender: str = "a peer") -> object:
    """Inverts `compress_state`. Raises PeerError for other bytes, or a state of more than ``most_nbytes``."""
    try:
        return unpack(_decompress(data, most_nbytes))
    except ValueError as error:
        raise PeerError(f"{sender} sent no state: {error}") from error


def _compress(data: bytes) -> bytes:
    """Returns a lossless packet of ``data``, read as float32; that suits bfloat16 contents about as well."""
    padding = bytes(-len(data) % 4)
    words = np.frombuffer(data + padding, np.float32)
    return encode(words, "lossless").to_bytes()


def _decompress(compressed: bytearray, most_nbytes: int) -> bytearray:
    """Inverts `_compress`. Raises FrameError for a packet that holds more than ``most_nbytes``."""
    # `from_bytes` rejects a packet whose codec, shape or dtype is not the expected one.
    numel = min(parse_header(compressed).numel, most_nbytes // 4 + 1)
    packet = Packet.from_bytes(compressed, ("lossless", (numel,), "float32"))
    data = bytearray(4 * numel)
    decode(packet, out=np.frombuffer(data, np.float32))
    return data


def _split(data: bytearray) -> tuple[torch.Tensor, ...]:
    return tuple(torch.split(torch.frombuffer(data, dtype=torch.uint8), _CHUNK_NBYTES))


def _run_for_peers(group: ProcessGroup, ranks: Sequence[int], task: Callable[[int], None]) -> None:
    """Calls ``task`` for all ``ranks`` at once. Raises PeerError if one fails.

    Threads wait for gloo, which does not end a half-received message when its sender is lost.
    """
    errors: list[Exception] = []

    def run(rank: int) -> None:
        try:
            task(rank)
        except Exception as error:
            errors.append(error.with_traceback(None))  # its frames hold the group

    waiters = Waiters(group)
    try:
        is_complete = waiters.run({rank: partial(run, rank) for rank in ranks})
    finally:
        waiters.close()
    if errors and not isinstance(errors[0], RuntimeError):
        raise errors[0]
    if errors or not is_complete:
        reason = str(errors[0]).partition("\n")[0] if errors else "the process group has ended"
        raise PeerError(f"a state did not get through: {reason}")


def take_finite(tensors: Mapping[str, torch.Tensor], arrived: object) -> None:
    """Copies tensors that a peer has sent into ``tensors``, except for elements that are not finite.

    Those keep their local value: the infinities of a mask are here already, and statistics that have diverged
    at the peer must not spread. Raises PeerError, with nothing changed, for other names or shapes.
    """
    peer_state = arrived if isinstance(arrived, Mapping) else {}
    pairs = []
    for name, tensor in tensors.items():
        peer_tensor = peer_state.get(name)
        if peer_tensor is None and name in peer_state:  # `lacking` has found them equal
            continue
        if not isinstance(peer_tensor, torch.Tensor) or peer_tensor.shape != tensor.shape:
            raise PeerError(f"a peer's state has no {name!r} of shape {tuple(tensor.shape)}")
        pairs.append((tensor, peer_tensor))
    with torch.no_grad():
        for tensor, peer_tensor in pairs:
            values = peer_tensor.to(tensor)
            if tensor.is_floating_point():
                values = torch.where(values.isfinite(), values, tensor)
            tensor.copy_(values)
