"""`Request`, one call of a collective as data, and `CallId`, by which ranks recognise it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from operator import index
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from dance.codecs import Codec, Lossless, Uncompressed
from dance.codecs.base import DTYPES
from dance.codecs.feedback import KEY_REQUIRED, ErrorFeedback
from dance.plan import CHUNK_NUMEL, Span

# A string, a codec or a policy (`dance.policy`); "auto" is one Auto policy per group. None: the codec of the
# feedback, with its warm-up; without feedback int8 for a sum, and otherwise an exact one.
type CodecLike = "str | Codec | Any | None"
NONE = Uncompressed()
MIN_BYTES = 65536
_SUM = dist.ReduceOp.SUM
_AVG = dist.ReduceOp.AVG
FLOATS = frozenset(getattr(torch, name) for name in DTYPES)
_NOT_IN_GLOO = (torch.int16, torch.uint16, torch.uint32, torch.uint64)  # and float8


@dataclass
class Bundle:
    """Tensors that are encoded as one vector, and the ``keys`` and ``shapes`` of their residuals.

    ``codec`` is the caller's argument; in the bundles that `choose_codecs` returns it is a `Codec`. A
    tensor may hold several arrays, back to back, each with a key and a shape.
    """

    codec: Any
    tensors: Sequence[torch.Tensor]
    keys: tuple[str | None, ...]
    shapes: tuple[torch.Size, ...]

    def __post_init__(self) -> None:
        self.numel = sum(map(torch.Tensor.numel, self.tensors))

    @property
    def uncompressed(self) -> bool:
        return isinstance(self.codec, Uncompressed)


def make_bundle(tensor: torch.Tensor, codec: CodecLike, key: str | None) -> Bundle:
    """Returns the bundle of a single tensor."""
    return Bundle(codec, (tensor,), (key,), (tensor.shape,))


def join_bundles(bundles: Sequence[Bundle], codec: CodecLike) -> Bundle:
    """Returns the tensors of all bundles in one."""
    if len(bundles) == 1:  # reuses the tuples, which are compared when residuals are looked up
        return Bundle(codec, bundles[0].tensors, bundles[0].keys, bundles[0].shapes)
    return Bundle(
        codec,
        list(chain.from_iterable(bundle.tensors for bundle in bundles)),
        tuple(chain.from_iterable(bundle.keys for bundle in bundles)),
        tuple(chain.from_iterable(bundle.shapes for bundle in bundles)),
    )


@dataclass(kw_only=True)
class Request:
    """One call of a collective, as data. `all_reduce` documents the options that users pass.

    Attributes:
        collective: One of `dance.plan.COLLECTIVES`.
        is_coalesced: Each input is one tensor, which shares no block, scale or selection with another.
            ``min_bytes`` applies to each.
        outputs: None if the result replaces the inputs.
        op: None if nothing is reduced.
        source: The group rank that broadcasts.
        send_spans: The span of the input for each rank, in a collective between pairs.
        recv_spans: The span of the output from each rank, likewise.
        num_targets: How many ranks receive this rank's input, if the collective does not determine it.
        is_awaited: The caller waits for this asynchronous call next, so it may run on the caller's thread.
        errors: In place of ``feedback``: zeros like the first bundle, which take this rank's part of its
            rounding errors. The noise of the codec then depends only on ``seed``.
        allows_direct: Whether torch's own collective may send uncompressed data. Otherwise packets do.
        two_hops: Owners of shards add up sparse packets (`dance.plan.for_two_hops`) and small ones, too, and
            encode the sum again, so that a rank's traffic does not grow with the world size.
        window_nbytes: Asks an all-reduce for smaller windows than usual, which it sends one after
            another. Windows change no bit of the result.
        star: Rank 0 owns the only shard, for networks in which all traffic crosses its link anyway.
        headroom: A power of two for the all-reduce of one bundle, whose sum the caller divides by about as
            much. Values that are sent as float16 are divided by it on the way.
        timeout_s: Bounds the wait for each message over gloo, in place of the group's timeout.
    """

    collective: str
    inputs: Sequence[Bundle]
    is_coalesced: bool = False
    outputs: Sequence[torch.Tensor] | None = None
    op: Any = None
    source: int | None = None
    send_spans: Mapping[int, Span] = field(default_factory=dict)
    recv_spans: Mapping[int, Span] = field(default_factory=dict)
    num_targets: int | None = None
    async_op: bool = False
    is_awaited: bool = False
    feedback: ErrorFeedback | None = None
    errors: torch.Tensor | None = None
    min_bytes: int = 0
    seed: int | None = None
    nonfinite: str = "raise"
    hierarchical: bool = True
    allows_direct: bool = True
    two_hops: bool = False
    window_nbytes: int | None = None
    star: bool = False
    headroom: int = 1
    timeout_s: float | None = None

    def __post_init__(self) -> None:
        op = self.op
        self.first_tensor = self.inputs[0].tensors[0]  # all tensors have its dtype and device
        self.mean = op is not None and op is not _SUM and bool(op == _AVG)
        # Sums, and collectives that only move data; other reductions cannot be compressed.
        self.compressible = op is None or op is _SUM or self.mean or bool(op == _SUM)

    def results(self) -> Sequence[torch.Tensor]:
        """Returns the tensors that the call writes."""
        return self.input_tensors() if self.outputs is None else self.outputs

    def input_tensors(self) -> list[torch.Tensor]:
        return [tensor for bundle in self.inputs for tensor in bundle.tensors]

    def input_numel(self) -> int:
        return sum([bundle.numel for bundle in self.inputs])

    def largest_numel(self) -> int:
        """Returns the elements of all inputs or of all outputs, whichever are more."""
        output_numel = sum(map(torch.Tensor.numel, self.outputs or ()))
        return max(self.input_numel(), output_numel)

    def identify(self, keys: Sequence[str | None], number: int = 0) -> CallId:
        """Returns the identity of this call; ``keys`` name the residuals of its inputs."""
        if self.collective == "neighbor_exchange":  # neighbours may use other keys
            keys = ()
        # Ranks compare the total size only if it must be equal, which it need not be with `send_spans`.
        numel = self.input_numel() if keys and not self.send_spans else 0
        if numel <= CHUNK_NUMEL:  # the header of the first packet already tells such a size
            numel = 0
        return CallId(number, self.collective, self.mean, self.source, numel, keys)

    def may_have_levels(self) -> bool:
        """Returns whether the call runs in two levels if its group has sites.

        A site is a set of ranks with fast links. One level runs within each site, the other between them.
        """
        dtype = self.first_tensor.dtype
        if not (self.hierarchical and self.compressible):
            return False
        # A sum that gloo refuses has to fail in one level: within a site it would leave the site unusable.
        if self.op is not None and (
            dtype in _NOT_IN_GLOO or (dtype.itemsize == 1 and dtype.is_floating_point)
        ):
            return False
        # Small tensors take one call of torch instead of three.
        return self.input_numel() * dtype.itemsize >= self.min_bytes

    def check(self) -> None:
        """Raises ValueError for invalid arguments."""
        name = self.collective
        feedback = self.feedback
        first = self.first_tensor
        if self.nonfinite not in ("raise", "zero"):
            raise ValueError(f"{name}: expected nonfinite 'raise' or 'zero', got {self.nonfinite!r}")
        if feedback is not None and not isinstance(feedback, ErrorFeedback):
            raise ValueError(
                f"{name}: expected a dance.ErrorFeedback as feedback, got {type(feedback).__name__}"
            )
        if feedback is not None and any(None in bundle.keys for bundle in self.inputs):
            raise ValueError(f"{name}: {KEY_REQUIRED}")
        if self.seed is not None and not (_is_count(self.seed) and self.seed < 1 << 64):
            raise ValueError(f"{name}: expected a seed in [0, 2^64), got {self.seed!r}")
        if not _is_count(self.min_bytes):
            raise ValueError(f"{name}: expected min_bytes as a number of at least 0, got {self.min_bytes!r}")
        for tensor in chain(self.input_tensors()[1:], self.outputs or ()):
            if tensor.dtype != first.dtype or tensor.device != first.device:
                raise ValueError(
                    f"{name}: expected tensors of one dtype and device, got {first.dtype} on {first.device} "
                    f"and {tensor.dtype} on {tensor.device}; convert them, or make a call for each"
                )
        if self.mean and not (first.is_floating_point() or first.is_complex()):
            raise ValueError(
                f"{name}: AVG needs a floating-point dtype, got {format_dtype(first.dtype)}; cast first, or "
                "pass op=ReduceOp.SUM"
            )
        if feedback is not None and not self.compressible:
            raise ValueError(f"{name}: feedback needs SUM or AVG, got {self.op}; pass feedback=None")

    def check_codec(self, codec: Codec) -> None:
        """Raises ValueError if ``codec`` cannot encode the tensors or cannot be used with the feedback."""
        if isinstance(codec, Uncompressed):
            return
        dtype = self.first_tensor.dtype
        # With `Lossless`, other dtypes are left to torch's own collective.
        if dtype not in FLOATS and not (isinstance(codec, Lossless) and self.allows_direct):
            raise ValueError(
                f"{self.collective}: {codec} takes float32, float16 or bfloat16, got "
                f"{format_dtype(dtype)}; cast first or pass codec='none'"
            )
        if self.feedback is not None and not codec.bounded:
            raise ValueError(
                f"{self.collective}: the residuals of {codec} have no bound; pass another codec or no "
                "feedback"
            )


class CallId(NamedTuple):
    """Identity of a call: its number in the group and the arguments that all ranks must share.

    ``source`` is the root of a broadcast, ``keys`` name the residuals. ``numel`` is the size of an input of
    several chunks, which the header of its first packet does not tell; else 0.
    """

    number: int
    collective: str
    mean: bool = False
    source: int | None = None
    numel: int = 0
    keys: Sequence[str | None] = ()


def is_policy(codec: CodecLike) -> bool:
    """Returns whether ``codec`` is a policy or names one."""
    if isinstance(codec, str):
        return codec.strip().partition(":")[0].lower() == "auto"
    return hasattr(codec, "choose")


def _is_count(value: Any) -> bool:
    try:
        return index(value) >= 0
    except TypeError:
        return False


def format_dtype(dtype: torch.dtype) -> str:
    """Returns the dtype without "torch."."""
    return str(dtype).removeprefix("torch.")
