"""`compress_all` and its handle."""

from __future__ import annotations

import warnings
from contextlib import ExitStack

from dance.codecs import Like
from dance.distributed.connections import path_of
from dance.integrations.any_program import operators
from dance.integrations.any_program.link import FAST_MBPS
from dance.integrations.any_program.routes import PROBED_MBPS
from dance.integrations.any_program.rules import Rules, rules_of
from dance.integrations.any_program.traffic import Counter, Traffic

_ACTIVE: list[tuple[Rules, Counter]] = []  # the last one applies
_INSTALLED = ExitStack()


def compress_all(
    *, sums: Like = "lossless", pairs: Like = "lossless", copies: Like = "lossless", always: bool = False
) -> Compression:
    """Compresses the collectives and messages of torch.distributed in this process, in all groups.

    Call it at the same point in all ranks, before or after ``init_process_group``. It applies to float32,
    float16 and bfloat16 tensors of at least 64 KiB. A further call replaces the rules until it is undone.

    Example:
        >>> with dance.integrations.compress_all(sums="int8") as compression:
        ...     dist.all_reduce(torch.randn(1 << 20))
        >>> print(compression.summary())

    Args:
        sums: The codec of all-reduce and reduce-scatter with SUM or AVG; "none" leaves them to torch.
        pairs: That of send, receive and all-to-all.
        copies: That of the gathers and broadcast: "lossless" or "none".
        always: Use ``lossless`` without measuring whether the link is slow enough for it to pay. Lossy codecs
            are always used.

    Returns:
        The handle, which has the statistics. Its `Compression.undo`, or the end of its ``with`` block,
        restores the rules that applied before.

    Raises:
        ValueError: A codec is unknown or sparse, or ``copies`` is lossy. Ranks with different rules get a
            ValueError from their first large call.
    """
    rules = rules_of(sums=sums, pairs=pairs, copies=copies, always=always)
    if rules.codecs["sums"] is not None and not operators.reads_operations():
        warnings.warn(
            "dance: sums stay uncompressed, because this version of torch does not tell Python the operation "
            "of a reduction; upgrade torch, or pass sums='none'",
            stacklevel=2,
        )
    return Compression(rules)


class Compression:
    """The rules of one call of `compress_all`, which makes it, and what was sent under them."""

    def __init__(self, rules: Rules) -> None:
        self._counter = Counter(_ACTIVE[-1][1] if _ACTIVE else None)
        self._entry = rules, self._counter
        _ACTIVE.append(self._entry)
        if len(_ACTIVE) == 1:
            _INSTALLED.push(operators.install(lambda: _ACTIVE[-1]))

    def undo(self) -> None:
        """Removes these rules; calls that have started still complete. A second call does nothing."""
        if [self._entry] == _ACTIVE:
            _INSTALLED.close()
        if self._entry in _ACTIVE:
            _ACTIVE.remove(self._entry)

    def __enter__(self) -> Compression:
        return self

    def __exit__(self, *_: object) -> None:
        self.undo()

    def stats(self) -> dict[str, Traffic]:
        """Returns this rank's traffic so far under "sums", "pairs" and "copies", nested rules included."""
        return self._counter.traffic()

    def link_mbps(self) -> float | None:
        """Returns the rate of the slowest link that this process has probed, in Mbit/s.

        Without a probe it is the rate at which compressed collectives have arrived, or None.
        """
        nbytes, seconds = self._counter.received_nbytes, self._counter.wire_s
        return min(PROBED_MBPS, default=8e-6 * nbytes / seconds if seconds else None)

    def summary(self) -> str:
        """Returns one line with this rank's bytes, with and without compression, and the measured link."""
        traffic, rate_mbps = self.stats().values(), self.link_mbps()
        sent, raw = sum(each.bytes_sent for each in traffic), sum(each.raw_bytes for each in traffic)
        share = f" ({sent / raw:.0%} of it)" if raw else ""
        link = "no link was measured" if rate_mbps is None else f"the link has {rate_mbps:,.0f} Mbit/s"
        path = path_of(None)
        if path is not None and path.is_distant and path.rate_mbps:  # a probe is too short for such a link
            link = (
                f"the link has {'at least ' if path.is_lower_bound else ''}{path.rate_mbps:,.1f} Mbit/s, a "
                f"round trip of {1e3 * path.round_trip_s:.0f} ms and {path.packet_loss:.2%} packet loss"
            )
        if (rate_mbps or 0.0) >= FAST_MBPS and not any(each.compressed for each in traffic):
            why = "too fast for lossless compression to pay (--always or always=True forces it)"
            return f"sent {sent / 1e6:,.1f} MB uncompressed; {link}, {why}"
        return f"sent {sent / 1e6:,.1f} MB instead of {raw / 1e6:,.1f} MB{share}; {link}"
