"""The tags and header bits by which ranks recognise a call.

The `round` field of every packet's header holds a `CallId` and two flags, so that ranks in different calls
refuse each other's packets. Tags follow from the number of the call, so that a later call never receives the
stray messages of a faulty peer. The first message of a phase has the same tag in every collective.

A call that may be eager has its own payload tags. They depend on its identity, so that the payload of a
different call finds no receive.
"""

from __future__ import annotations

import zlib

from dance.distributed.engine.request import CallId
from dance.plan import COLLECTIVES  # headers hold positions in it

NONFINITE = 1 << 31  # flag: the input of a rank held NaN or infinity; its blocks count as zeros
REFUSED = 1 << 30  # flag: the sender refused a packet that this one depends on
FLAGS = NONFINITE | REFUSED
CHANNELS = 8  # calls that may be in flight together
MAX_MESSAGES = 512  # per phase and source

# Bits 0 to 9: number of the call; 10 to 12: collective; 13: average; 14 to 29: digest of the rest.
_COLLECTIVE_SHIFT = 10
_MEAN_SHIFT = 13
_DIGEST_SHIFT = 14
# A prime, because tags repeat after a power of two of calls: two calls with equal tags differ in number.
NUMBER_PERIOD = 1021

_FIRST_TAG = (1 << 30) + (1 << 21)  # clear of ProcessGroupExchange and of the small tags of other users
_TAGS_PER_PHASE = 2 * MAX_MESSAGES
_TAGS_PER_CALL = 2 * _TAGS_PER_PHASE
_TAG_PERIOD = 1 << 18  # in calls
_FIRST_EAGER_TAG = _FIRST_TAG + _TAG_PERIOD * _TAGS_PER_CALL
_EAGER_TAG_PERIOD = 1 << 17


class CallIdentity:
    """The header ``bits`` and the tags of a call."""

    def __init__(self, call: CallId, *, has_own_tags: bool = False, is_eager: bool = False) -> None:
        self.collective = call.collective
        self.number = call.number
        self.bits = encode_call_id(call)
        self.is_eager = is_eager
        self._first_payload_tag = find_header_tag(call.number, phase=0)
        if has_own_tags:
            digest = zlib.crc32(repr((call.number, self.bits)).encode())
            slot = digest * CHANNELS + call.number % CHANNELS  # differs among the calls in flight
            self._first_payload_tag = _FIRST_EAGER_TAG + slot % _EAGER_TAG_PERIOD * _TAGS_PER_CALL

    def payload_tag(self, phase: int, index: int, *, is_announced: bool) -> int:
        """Returns the tag of message ``index``, or of the rest of an announced message."""
        offset = 1 if is_announced else 2 * index
        return self._first_payload_tag + phase * _TAGS_PER_PHASE + offset


def find_header_tag(number: int, phase: int) -> int:
    """Returns the tag of the header that announces the first message of ``phase`` in call ``number``."""
    return _FIRST_TAG + number % _TAG_PERIOD * _TAGS_PER_CALL + phase * _TAGS_PER_PHASE


def encode_call_id(call: CallId) -> int:
    """Returns the identity of a call as 30 bits."""
    keys = [key or "" for key in call.keys]
    description = "\0".join([str(call.source), str(call.numel), *keys])
    digest = zlib.crc32(description.encode()) & 0xFFFF
    return (
        call.number % NUMBER_PERIOD
        | COLLECTIVES.index(call.collective) << _COLLECTIVE_SHIFT
        | call.mean << _MEAN_SHIFT
        | digest << _DIGEST_SHIFT
    )


def is_same_call(local_bits: int, peer_bits: int) -> bool:
    """Returns whether two calls have the same number; `describe_difference` compares the rest."""
    number_mask = (1 << _COLLECTIVE_SHIFT) - 1
    return local_bits & number_mask == peer_bits & number_mask


def describe_difference(local_bits: int, peer_bits: int) -> str:
    """Returns how the call of a peer differs from this rank's, or an empty string."""
    collective = _name_collective(local_bits)
    peer_collective = _name_collective(peer_bits)
    if peer_collective != collective:
        return (
            f"it calls {peer_collective}, this rank {collective}; do all ranks make the same calls in the "
            "same order?"
        )
    op = _name_op(local_bits)
    peer_op = _name_op(peer_bits)
    if peer_op != op:
        return f"it asks for {peer_op}, this rank for {op}; pass the same op at all ranks"
    if (local_bits ^ peer_bits) >> _DIGEST_SHIFT & 0xFFFF:
        argument = "src or key" if collective == "broadcast" else "key"
        return (
            f"it passes another {argument} than this rank, or another number of tensors or elements, or "
            "another codec; pass the same, in the same order, at all ranks"
        )
    return ""


def _name_collective(bits: int) -> str:
    index = bits >> _COLLECTIVE_SHIFT & 7
    return COLLECTIVES[index] if index < len(COLLECTIVES) else "another collective"


def _name_op(bits: int) -> str:
    return "AVG" if bits >> _MEAN_SHIFT & 1 else "SUM"
