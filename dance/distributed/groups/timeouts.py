"""Messages for operations that timed out or lost their peer, and the limit for draining rejected payloads."""

from collections.abc import Sequence

from dance.errors import PeerError

_DRAIN_SLACK = 1 << 16  # bytes; see `should_drain`


class LostPeerError(PeerError, RuntimeError):
    """A peer is dead or silent. Programs written for torch catch that as a RuntimeError."""


def describe_failure(operation: str, error: BaseException) -> str:
    """Returns the message for an operation that ``error`` ended; gloo then closes all connections."""
    reason = (str(error) or type(error).__name__).splitlines()[0]
    return f"{operation} did not get through ({reason}); the process group is now unusable"


def describe_lost_peers(noun: str, peers: Sequence[int]) -> str:
    """Returns a clause that lists ``peers`` if there are several: the one awaited may not be the cause."""
    if len(peers) < 2:
        return ""
    return "; ended or failed: " + ", ".join(f"{noun} {peer}" for peer in peers)


def guess_causes(error: BaseException) -> str:
    """Returns likely causes of a timeout or a lost connection, "" for other errors.

    A peer that runs into a timeout closes its connections.
    """
    text = str(error).lower()
    if not any(word in text for word in ("timed out", "timeout", "connection")):
        return ""
    return (
        "a rank may have ended or be late, or ranks may differ in codec, min_bytes, or the size of a tensor: "
        "a rank that compresses and one that does not wait for each other. A rank also ends if it finds "
        "that its version of dance differs"
    )


def add_likely_causes(error: BaseException | None) -> None:
    """Adds the likely reason of a lost peer to torch's error, as a note."""
    if error is None:
        return
    causes = guess_causes(error)
    note = f"dance.distributed: {causes}"
    if causes and note not in getattr(error, "__notes__", ()):
        error.add_note(note)


def should_drain(payload_nbytes: int, numel: int) -> bool:
    """Returns whether to receive and drop a rejected payload, so that its sender is not blocked.

    The limit is 64 KiB more than the ``numel`` floats that were expected.
    """
    return payload_nbytes <= 4 * numel + _DRAIN_SLACK
