"""`Checker`: validates what the peers of one call send, and collects their flags and errors.

The `round` field of a header holds the bits that identify the call, and two flags: `NONFINITE` if an input
held NaN or infinity, and `REFUSED` if the sender has refused a packet.
"""

from __future__ import annotations

import threading
import time
from typing import cast

from dance.codecs import _native
from dance.codecs.base import HEADER_NBYTES
from dance.codecs.header import parse_header
from dance.codecs.packet import Packet
from dance.distributed.transports.gloo.identity import (
    FLAGS,
    NONFINITE,
    REFUSED,
    CallIdentity,
    describe_difference,
    is_same_call,
)
from dance.distributed.transports.gloo.messages import HeaderFields, Inbox, PacketSpec
from dance.errors import FrameError, PeerError


class Checker:
    """Refuses bad packets without raising, so that the call can end in step with its peers. Thread-safe.

    Attributes:
        flags: `NONFINITE` and `REFUSED`, of this rank and of all headers that it has received.
        nonfinite_peers: Those whose packets had the first flag.
        refusing_peers: Those whose packets had the second.
        mismatched_peers: Those that appear to be in a different call.
    """

    def __init__(self, identity: CallIdentity) -> None:
        self._identity = identity
        self._lock = threading.Lock()
        self._errors: dict[int, Exception] = {}  # the first of each source
        self.flags = 0
        self.nonfinite_peers: set[int] = set()
        self.refusing_peers: set[int] = set()
        self.mismatched_peers: set[int] = set()
        self.check_times_s: list[float] = []

    def check_header(self, raw: bytes, spec: PacketSpec, source: int) -> HeaderFields | None:
        """Returns the fields of the header ``raw``, or None if it was refused.

        ``spec`` has the expected codec, size and dtype. A matching header of a fixed-size codec takes a fast
        path; all others get the checks that can name the problem.
        """
        bits = self._identity.bits
        try:
            fields = cast(HeaderFields, {**_native.header_parse(raw), "raw": raw})
            is_of_this_call = fields["round"] & ~FLAGS == bits and fields["sender"] == source
            if is_of_this_call and spec.codec.fixed_size and spec.describes(fields):
                return fields
            header = parse_header(raw)
        except FrameError as error:
            self.refuse(source, FrameError, str(error))
            return None

        problem = describe_difference(bits, header.round)  # in collective or arguments; "" if none
        try:
            spec.check(header)
        except FrameError as error:
            problem = f"{problem} ({error})" if problem else str(error)
        if problem:
            self.mismatched_peers.add(source)
        elif header.sender != source:
            problem = f"the packet says that it is from rank {header.sender}"
        elif not is_same_call(bits, header.round):  # compares the numbers of the calls
            problem = (
                f"the packet is of another call than this one, number {self._identity.number} of the group; "
                "do all ranks make the same calls?"
            )
        else:
            return fields
        self.refuse(source, PeerError, problem)
        return None

    def check_packets(
        self, inbox: Inbox, source: int, first_header: HeaderFields | None
    ) -> list[Packet | None]:
        """Returns the packets of a message, with None for a refused one.

        ``first_header`` is the header of the first packet if that has already passed `check_header`.
        """
        start_s = time.perf_counter()
        packets = []
        for index, offset in enumerate(inbox.layout.offsets):
            fields = first_header
            if index > 0 or fields is None:
                raw = bytes(inbox.bytes[offset : offset + HEADER_NBYTES])
                fields = self.check_header(raw, inbox.layout.specs[index], source)
            packet = None
            if fields is not None:
                try:
                    packet = inbox.open_packet(index, fields)
                    self.read_flags(fields)
                except FrameError as error:
                    self.refuse(source, FrameError, str(error))
            packets.append(packet)
        self.check_times_s.append(time.perf_counter() - start_s)
        return packets

    def read_flags(self, fields: HeaderFields) -> None:
        """Takes over the flags of a peer's header."""
        flags = fields["round"] & FLAGS
        if not flags:
            return
        if flags & NONFINITE:
            self.nonfinite_peers.add(fields["sender"])
        if flags & REFUSED:
            self.refusing_peers.add(fields["sender"])
        self.set_flags(flags)

    def set_flags(self, flags: int) -> None:
        with self._lock:
            self.flags |= flags

    def refuse(self, source: int, error_class: type[Exception], problem: str) -> None:
        """Records an error for `raise_first_error`; later headers tell the peers."""
        error = error_class(f"{self._identity.collective}: message from rank {source}: {problem}")
        self._errors.setdefault(source, error)
        self.set_flags(REFUSED)

    def raise_first_error(self) -> None:
        """Raises the error of the lowest source, or else one for the lowest peer that refused a packet."""
        if self._errors:
            raise self._errors[min(self._errors)]
        if self.refusing_peers:
            peer = min(self.refusing_peers)
            raise PeerError(f"{self._identity.collective}: rank {peer} had to refuse what a peer sent it")
