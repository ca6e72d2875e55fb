"""The statistics of one call of a collective."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache

import torch

from dance.codecs import Codec
from dance.distributed.devices.streams import Download, Enqueued, Stopwatch
from dance.distributed.engine.overflow import OVERFLOW_NOTE
from dance.errors import NonFiniteError, PeerError
from dance.plan import direct_nbytes, plan


class _AwaitedFlag:
    """The field `CallStats.nonfinite`. Reading it waits for a GPU that has yet to report it."""

    def __get__(self, stats: CallStats | None, owner: type[CallStats]) -> bool | None:
        if stats is None:  # dataclasses ask for the default
            return None
        if stats.enqueued is not None and stats.nonfinite_flag is not None:
            stats.enqueued.synchronize()
        flag: bool | None = vars(stats)["nonfinite"]
        return flag

    def __set__(self, stats: CallStats, flag: bool | None) -> None:
        vars(stats)["nonfinite"] = flag


@dataclass(kw_only=True)
class CallStats:
    """Statistics of one collective at this rank.

    ``algorithm`` is "direct" (torch's own collective), "one-shot" or "two-shot" (`dance.plan`), or "mixed" in
    a coalesced call. ``reason`` says why a call went direct although a codec or policy was given: "policy",
    "under min_bytes", "one rank", "dtype" or "op"; "fast link" if ``lossless`` would not pay. ``bytes_sent``
    and ``bytes_received`` include headers; for direct collectives they are computed (`dance.plan`).
    ``raw_bytes`` is the traffic of the same collective without compression. ``framing_bytes`` is gloo's
    overhead on the wire.

    ``seconds`` is the duration without time in a queue; ``encode_s`` and ``decode_s`` are parts of it, and
    ``check_s`` the part of those that went into headers, checksums and checks. ``wire_s`` is how long
    payloads were on their way to this rank (None for a direct call, and over NCCL). ``nonfinite``: whether
    any rank's input held NaN or infinity (None for a direct call, which is not checked). In local SGD,
    ``late_s`` is the wait for the other ranks to begin the call, most of it for ``late_rank``.

    Over NCCL the times are filled in after the GPU has done the call, and reading ``nonfinite`` waits for
    that. ``nonfinite_flag`` needs no wait: it is a tensor of one element on the GPU, which is not 0 if so.
    """

    collective: str
    algorithm: str = ""
    codec: str = ""
    world: int
    numel: int
    reason: str = ""
    bytes_sent: int = 0
    bytes_received: int = 0
    raw_bytes: int = 0
    framing_bytes: int = 0
    seconds: float = 0.0
    encode_s: float = 0.0
    decode_s: float = 0.0
    check_s: float = 0.0
    wire_s: float | None = None
    late_s: float = field(default=0.0, repr=False)
    late_rank: int | None = field(default=None, repr=False)
    nonfinite: _AwaitedFlag = _AwaitedFlag()
    nonfinite_flag: torch.Tensor | None = field(default=None, repr=False, compare=False)
    enqueued: Enqueued | None = field(default=None, repr=False, compare=False)  # until the GPU is done
    mismatch: str = field(default="", repr=False)  # how the ranks' calls differed, as reported by the GPU

    def found_nonfinite(self) -> bool:
        """Returns `nonfinite`; waits for a GPU that has yet to report. PeerError if the calls differed."""
        # A call that sends NaN like any other value has set False in advance, and need not be awaited.
        if self.nonfinite is not False and self.enqueued is not None:
            self.enqueued.synchronize()
        if self.mismatch:
            raise PeerError(self.mismatch)
        return bool(self.nonfinite)

    def check_finite(self) -> None:
        """Raises NonFiniteError if `found_nonfinite`."""
        if self.found_nonfinite():
            raise NonFiniteError(
                f"{self.collective}: the input of some rank was NaN or infinite; its blocks counted as zero; "
                "fix the input or pass nonfinite='zero'" + (OVERFLOW_NOTE if "fp16" in self.codec else "")
            )

    def complete(self, watch: Stopwatch, findings: Download | None) -> None:
        """Fills in the timings and error flags of a call that a device has done.

        ``findings`` has two flags: whether any input was not finite, and whether the ranks' calls differed.
        Wire time is not reported: a rank cannot distinguish it from waiting for ranks that started later.
        """
        stages = watch.seconds()
        self.seconds = sum(stages)
        self.enqueued = None
        if len(stages) > 1:
            # The stages alternate: encoding, communication, decoding, communication, and so on.
            self.encode_s = stages[0]
            self.decode_s = sum(stages[2::2])
        if findings is not None:
            self.nonfinite, calls_differ = findings.wait().tolist()
            if calls_differ:
                self.mismatch = (
                    f"{self.collective}: the ranks differ in collective, operation, source, key, codec or "
                    "seed; over NCCL pass the same at all ranks, which still draw different noise from "
                    "one seed"
                )

    def then(self, callback: Callable[[], None]) -> None:
        """Calls ``callback`` when the statistics of a call that has ended are complete."""
        if self.enqueued is None:
            callback()
        else:
            self.enqueued.callbacks.append(callback)

    def fill_nan_if_nonfinite(self, tensor: torch.Tensor) -> None:
        """Fills ``tensor`` with NaN if any rank's input was non-finite. Does not synchronise."""
        if self.nonfinite_flag is not None:
            if tensor.is_cuda:
                self.nonfinite_flag.record_stream(torch.cuda.current_stream(tensor.device))
            tensor.masked_fill_(self.nonfinite_flag != 0, torch.nan)
        elif self.nonfinite:
            tensor.fill_(torch.nan)


@dataclass(frozen=True)
class Description:
    """The fields of `CallStats` that are known before a compressed call."""

    numel: int
    raw_bytes: int
    codec: str
    algorithm: str


@lru_cache(maxsize=1024)
def describe(
    collective: str, sizes: tuple[tuple[Codec, int], ...], world: int, dtype: torch.dtype, two_hops: bool
) -> Description:
    """Describes a call, given the codec and the number of elements of each of its bundles.

    A bundle is the tensors that share a codec. ``two_hops`` asks for the two-shot algorithm, in which each
    rank adds up one shard, even for small or sparse packets.
    """
    total_numel = sum(numel for _, numel in sizes)
    algorithms = {"one-shot"}
    if collective == "all_reduce":
        plans = [plan(collective, codec, numel, world, two_hops=two_hops) for codec, numel in sizes]
        algorithms = {bundle_plan.algorithm for bundle_plan in plans}
    codec_names = dict.fromkeys(str(codec) for codec, _ in sizes)
    return Description(
        numel=total_numel,
        raw_bytes=direct_nbytes(collective, total_numel * dtype.itemsize, world),
        codec=" + ".join(codec_names),
        algorithm=algorithms.pop() if len(algorithms) == 1 else "mixed",
    )


class DirectCallTimer:
    """Durations of overlapping direct collectives, without the time that they spent queued; thread-safe.

    torch reports when a call ends, not when it leaves the queue, and gloo executes two at a time. So a call
    begins when it is enqueued or when the one before it ends, whichever is later. If it was enqueued before
    that end, the two share their time in proportion to their bytes: otherwise every second call would seem to
    take no time.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Of the call that ended last, by the clock of time.monotonic.
        self._start_s = 0.0
        self._end_s = 0.0
        self._num_bytes = 0

    def duration_s(self, enqueued_s: float, ended_s: float, num_bytes: int) -> float:
        """Returns the duration of a call of ``num_bytes`` that has just ended."""
        with self._lock:
            seconds = ended_s - enqueued_s
            if enqueued_s < self._end_s and num_bytes + self._num_bytes > 0:
                both_s = ended_s - self._start_s
                seconds = min(seconds, both_s * num_bytes / (num_bytes + self._num_bytes))
            self._start_s = min(max(enqueued_s, self._end_s), ended_s)
            self._end_s = max(ended_s, self._end_s)
            self._num_bytes = num_bytes
            return seconds


class NonFiniteCalls:
    """Whether any of the calls that were added found NaN or infinity; asking waits for those on a GPU."""

    def __init__(self) -> None:
        self._calls: list[CallStats] = []

    def add(self, call: CallStats) -> None:
        is_unknown = call.enqueued is not None and (call.nonfinite_flag is not None or call.nonfinite is None)
        if is_unknown or call.nonfinite or call.mismatch:
            self._calls.append(call)

    def __bool__(self) -> bool:
        # The newest call is asked first: once the GPU has done it, the older ones need no wait.
        while self._calls and not self._calls[-1].found_nonfinite():
            self._calls.pop()
        return bool(self._calls)

    def clear(self) -> None:
        self._calls.clear()
