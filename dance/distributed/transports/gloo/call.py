"""Messages of one call of a collective, point to point over a gloo group.

A collective sends in one or two phases, each a sequence of messages from every source. The first message of a
phase is announced: its first header is sent alone, and the rest is received only when that header has been
checked, with the sizes that this rank expects. So a mismatched peer is noticed before it can send too much
(gloo aborts the receiver of an over-long message). All later receives are then posted at once, with room for
the largest size that a message can have. A payload to a peer that also sends waits until that has happened;
headers never wait.

Time on the wire is measured from an announcement on, or from this rank's own announcement if that is later:
time that a sender spends computing first is not counted.

Announcing costs a round trip. So a small message that repeats an earlier one, and is the only one of its
phase, is sent whole (`OpeningBuffer`). It cannot be timed, so those of every 17th call are still announced.
So are all in a call that a policy measures, or that has windows, as those of methods that tune themselves do.

Reductions and all-gathers are eager instead, if the group is distant, or if they are large and nothing learns
from their time: all receives are posted at the start, and a payload follows its header at once. Its tag
depends on the sizes of the call, so a mismatched one finds no receive.

A rank that has no data for a peer sends it an empty header instead. So of any two ranks that make different
calls both notice it at once.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.overflow import OVERFLOW_NOTE, has_float16_codes
from dance.distributed.engine.request import CallId
from dance.distributed.groups.timeouts import LostPeerError
from dance.distributed.transports.gloo.checker import Checker
from dance.distributed.transports.gloo.identity import NONFINITE, REFUSED, CallIdentity
from dance.distributed.transports.gloo.messages import Inbox
from dance.distributed.transports.gloo.receiver import Incoming, Receiver
from dance.distributed.transports.gloo.sender import Sender
from dance.distributed.transports.gloo.wire import Wire
from dance.errors import NonFiniteError


class WireCall:
    """One call at one rank, from its first message to its statistics.

    A collective registers what it expects with the ``receiver``, calls `start`, and then uses the ``sender``.
    If the call ``is_resumed``, its first phase was sent, and each source's `OpeningBuffer` is filled.
    """

    def __init__(
        self,
        wire: Wire,
        call: CallId,
        stats: CallStats,
        nonfinite: str,
        *,
        must_measure: bool = True,
        may_be_eager: bool = False,
        is_resumed: bool = False,
    ) -> None:
        if wire.broken is not None:
            raise LostPeerError(wire.broken)
        self.wire = wire
        self._stats = stats
        self._is_resumed = is_resumed
        self._raises_nonfinite = nonfinite == "raise"
        # A payload that waits is timed more precisely. Near ranks need not agree on that.
        eager = may_be_eager and (wire.is_distant or not must_measure)
        self._identity = CallIdentity(call, has_own_tags=may_be_eager, is_eager=eager)
        self._checker = Checker(self._identity)
        self.sender = Sender(
            wire, self._identity, self._checker, stats, always_announces=must_measure or eager
        )
        self.receiver = Receiver(wire, self._identity, self._checker, self.sender)
        self.decode_times_s: list[float] = []  # several threads append
        self._is_in_flight = False

    def run(self, body: Callable[[], object], buffers: Sequence[EncodeBuffer]) -> None:
        """Calls ``body``, the collective that encodes ``buffers``, and waits for its last messages.

        Raises PeerError or FrameError, and NonFiniteError at all ranks if any rank's input was non-finite and
        ``nonfinite`` is "raise". The statistics are filled in however it ends.
        """
        try:
            body()
            self._finish_window()
            if self._checker.flags & REFUSED:  # some rank has rejected a packet of this call
                self._checker.raise_first_error()
            for buffer in buffers:
                if buffer.residual is not None:
                    # Undoes this step's change to the error feedback if it was far larger than usual.
                    buffer.residual.drop_spike(buffer.codec)
        except BaseException as error:
            self._abort(error)
            raise
        finally:
            self._complete_stats(buffers)
        if self._stats.nonfinite and self._raises_nonfinite:
            raise self._describe_nonfinite(buffers)

    def start(
        self, accept: Callable[[Incoming], None], targets: Container[int] | None, number: int = 0
    ) -> None:
        """Starts to receive, and to pass the messages to ``accept``.

        ``targets`` are the ranks that this one sends a message in phase 0. All others are sent an empty
        header, and one is expected from every rank that sends no message in phase 0. None: no empty headers
        are used. They carry the 64 bits of ``number``, which peers find in `Receiver.numbers`.
        """
        self._is_in_flight = True
        self.receiver.post_headers(expects_empty=targets is not None, has_openings=self._is_resumed)
        if targets is not None and not self._is_resumed:
            idle_peers = [peer for peer in self.wire.peers if peer not in targets]
            if idle_peers:
                self.sender.send_empty_header(idle_peers, number)
        self.receiver.start(accept)

    def check(self, inbox: Inbox, source: int) -> bool:
        """Returns whether a message that has arrived without the ``receiver`` passes its checks."""
        self._stats.bytes_received += inbox.filled_nbytes()
        return None not in self._checker.check_packets(inbox, source, first_header=None)

    def next_window(self) -> None:
        """Waits for all messages so far; the following ones start with new phases and reuse their memory."""
        self._finish_window()
        if self._checker.mismatched_peers:
            self._checker.raise_first_error()
        self.sender.begin_window()
        self.receiver.begin_window()

    def flag_nonfinite(self, buffer: EncodeBuffer) -> None:
        """Sets `NONFINITE` in all headers sent from now on, if an element of ``buffer`` was not finite."""
        if buffer.nonfinite_at >= 0:
            self._checker.set_flags(NONFINITE)

    def _finish_window(self) -> None:
        self.receiver.wait_for_all()
        self.sender.wait_for_all()
        self._is_in_flight = False
        self._stats.framing_bytes += self.receiver.count_framing_nbytes()

    def _abort(self, error: BaseException) -> None:
        """Accepts nothing more and marks the group as unusable, if anything is still in flight.

        gloo may receive and send until the timeout, so all its memory is kept. This object is not: the
        error's traceback refers to the group, which would then never be freed.
        """
        if self._is_in_flight:
            failure = self.wire.fail(f"{self._identity.collective}: call {self._identity.number}", error)
            self.receiver.abandon(failure)
            self.sender.abandon()

    def _complete_stats(self, buffers: Sequence[EncodeBuffer]) -> None:
        stats = self._stats
        self.receiver.close(stats)
        check_s = sum(self._checker.check_times_s)
        for buffer in buffers:
            stats.encode_s += buffer.encode_s
        stats.decode_s += sum(self.decode_times_s) + check_s
        stats.check_s += check_s
        stats.nonfinite = bool(self._checker.flags & NONFINITE)

    def _describe_nonfinite(self, buffers: Sequence[EncodeBuffer]) -> NonFiniteError:
        collective = self._identity.collective
        remedy = "it counted as zero everywhere; fix the input or pass nonfinite='zero'"
        if any(has_float16_codes(buffer.codec, buffer.dtype) for buffer in buffers):
            remedy += OVERFLOW_NOTE
        for buffer in buffers:
            if buffer.nonfinite_at >= 0:
                element = f"element {buffer.nonfinite_at}"
                if buffer.key:
                    element += f" of {buffer.key}"
                text = f"{collective}: {element} of rank {self.wire.rank} is NaN or infinite; {remedy}"
                return NonFiniteError(text, buffer.nonfinite_at)
        ranks = ", ".join(str(rank) for rank in sorted(self._checker.nonfinite_peers))
        return NonFiniteError(f"{collective}: rank {ranks} reports a NaN or infinite input; {remedy}")
