"""`compress_all` and its handle."""

from __future__ import annotations

import warnings

from dance.codecs import Like
from dance.distributed.groups.connections import estimate_path
from dance.integrations.any_program import operators
from dance.integrations.any_program.routes import PROBED_MBPS
from dance.integrations.any_program.rules import Rules, make_rules
from dance.integrations.any_program.scopes import close_scope, open_scope
from dance.integrations.any_program.traffic import Traffic


def compress_all(
    *, sums: Like = "lossless", pairs: Like = "lossless", copies: Like = "lossless", always: bool = False
) -> Compression:
    """Compresses the collectives and messages of torch.distributed in this process, in all groups.

    Call it at the same point in all ranks, before or after ``init_process_group``. It applies to float32,
    float16 and bfloat16 tensors of at least 64 KiB. A further call replaces the rules until it is undone.

    Change the rules only while no other thread communicates. ``dance run`` applies the same ones; if a
    launcher starts ranks over SSH, put it inside, as in ``deepspeed --module dance run train.py``. By default
    "lossless" is used below 1.5 Gbit/s and not from 3 Gbit/s on, and in between a policy decides for
    collectives. Copies are never lossy, because checkpoints use these calls. The tensors of a coalesced sum
    share no block, and small ones travel exactly. NaN and infinity stay visible to a GradScaler.

    These are the limits:

    - If the launcher is not srun and sets neither LOCAL_WORLD_SIZE nor LOCAL_SIZE, set LOCAL_WORLD_SIZE,
      which tells which ranks share a machine.
    - A lossy codec has no error feedback, and also rounds large tensors of counts. Uninitialized padding can
      corrupt the values next to it; only that of DeepSpeed ZeRO-3 is cleared.
    - The program must wait for every ``irecv``, and receive floating-point tensors into floating-point
      tensors.
    - If one rank passes split sizes to an all-to-all, or captures a collective in a CUDA graph, all must.
    - With more than two ranks, lossless sums are added in float32 in the order of the ranks, and can be
      rounded differently than gloo's.
    - Over NCCL, compressed calls overlap with computing under FSDP2 and DeepSpeed, but not under DDP; use
      `dance.ddp.attach` there.
    - With torch 2.6, functional collectives do not raise the error of a compressed call.
    - vLLM, and DeepSpeed's shared memory between CPU ranks, bypass PyTorch's dispatcher, and stay
      uncompressed.

    Example:
        >>> with dance.integrations.compress_all(sums="int8") as compression:
        ...     dist.all_reduce(torch.randn(1 << 20))
        >>> print(compression.summary())

    Args:
        sums: The codec of all-reduce and reduce-scatter with SUM or AVG; "none" leaves them to torch.
        pairs: That of send, receive and all-to-all.
        copies: That of the gathers and broadcast: "lossless" or "none".
        always: Use ``lossless`` without measuring whether the link is slow enough for it to pay. Lossy codecs
            are used on any link, but not within one machine of a job that has several.

    Returns:
        The handle, which has the statistics. Its `Compression.undo`, or the end of its ``with`` block,
        restores the rules that applied before.

    Raises:
        ValueError: A codec is unknown or sparse, or ``copies`` is lossy. Ranks with different rules get a
            ValueError from their first large call.
    """
    rules = make_rules(sums=sums, pairs=pairs, copies=copies, always=always)
    if rules.codecs["sums"] is not None and not operators.can_read_reduce_op():
        warnings.warn(
            "dance: sums stay uncompressed, because this version of torch does not tell Python the operation "
            "of a reduction; upgrade torch, or pass sums='none'",
            stacklevel=2,
        )
    return Compression(rules)


class Compression:
    """The rules of one call of `compress_all`, which makes it, and what was sent under them."""

    def __init__(self, rules: Rules) -> None:
        operators.register_kernels()
        operators.install_hooks()
        self._scope = open_scope(rules)
        self._counter = self._scope.counter

    def undo(self) -> None:
        """Removes these rules; calls that have started still complete. A second call does nothing."""
        close_scope(self._scope)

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
        return min(PROBED_MBPS, default=self._counter.arrival_mbps())

    def summary(self) -> str:
        """Returns one line with this rank's bytes, the measured link, and the calls that were left alone."""
        clauses = [self._describe_bytes(), self._describe_link()]
        reason_phrases = []
        for reason, num_calls in self._counter.calls_by_reason().items():
            noun = "call" if num_calls == 1 else "calls"
            reason_phrases.append(f"{num_calls:,} {noun} {reason.value}")
        if reason_phrases:
            clauses.append("left alone: " + "; ".join(reason_phrases))
        elif not any(traffic.calls for traffic in self.stats().values()):
            clauses.append("the program called no collective of torch, and sent no floating-point tensor")
        return "; ".join(filter(None, clauses))

    def _describe_bytes(self) -> str:
        """Returns the clause of the summary that compares the bytes sent with those of torch."""
        traffics = self.stats().values()
        sent_mb = sum(traffic.bytes_sent for traffic in traffics) / 1e6
        raw_mb = sum(traffic.raw_bytes for traffic in traffics) / 1e6
        if not any(traffic.compressed for traffic in traffics):
            return f"sent {sent_mb:,.1f} MB uncompressed" if sent_mb else "compressed nothing"
        if not raw_mb:
            return "received compressed tensors, and sent no large one"
        return f"sent {sent_mb:,.1f} MB instead of {raw_mb:,.1f} MB ({sent_mb / raw_mb:.0%} of it)"

    def _describe_link(self) -> str:
        """Returns the clause of the summary about the link; empty if nothing was measured."""
        path = estimate_path(group=None)  # the TCP measurements of the connections to other machines
        # Prefer them if round trips are long: the test transfer (probe) of `link_mbps` is then too short.
        if path is not None and path.is_distant and path.rate_mbps:
            return (
                f"the link has {'at least ' if path.is_lower_bound else ''}{path.rate_mbps:,.1f} Mbit/s, a "
                f"round trip of {1e3 * path.round_trip_s:.0f} ms and {path.packet_loss:.2%} packet loss"
            )
        rate_mbps = self.link_mbps()
        return "" if rate_mbps is None else f"the link has {rate_mbps:,.0f} Mbit/s"
