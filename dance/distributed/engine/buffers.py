"""Buffers: they supply the spans of a call's input, encode them with their residuals, and take the sums."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import torch

from dance.codecs import Codec, Lossless, Uncompressed, coding
from dance.codecs.base import DTYPES
from dance.codecs.packet import Packet, derive_seed
from dance.codecs.reducing import encode_weighted_sum
from dance.codecs.sparse import SPARSE
from dance.distributed.engine.overflow import has_float16_codes, write_sum
from dance.distributed.engine.pieces import Pieces, divide_exactly, divided, find_headroom
from dance.errors import NonFiniteError
from dance.plan import Span

if TYPE_CHECKING:
    from dance.distributed.engine.residuals import Residual

EXACT = Uncompressed()
DTYPE_NUMBERS = {getattr(torch, name): number for number, name in enumerate(DTYPES)}


@dataclass
class EncodeBuffer:
    """A vector ``values`` (contiguous) with its codec and residual; encodes all its packets.

    The seeds of stochastic codecs follow from ``seed`` (of the run), ``step`` (number of this encode of
    ``key``) and ``rank`` (the sender). ``nonfinite_at``: index of the first NaN or infinite element that was
    found, or -1. ``encode_s``: seconds spent so far.

    An all-reduce over the host touches the vector only through `read`, `get_output`, `store`, `get_residual`
    and `store_residual`. A subclass that overrides them can produce and consume its elements one span at a
    time.
    """

    codec: Codec
    values: torch.Tensor
    residual: Residual | None = None
    key: str = ""
    seed: int = 0
    step: int = 0
    rank: int = 0
    nonfinite_at: int = -1
    encode_s: float = 0.0
    dtype: int = field(init=False)
    is_summed: bool = True  # otherwise, values that are too large for float16 codes are clipped in silence
    is_one_chunk = False  # whether each shard is sent as one packet, however large
    gathers = False  # whether the vectors of all ranks go to `store_gathered`, not added up

    def __post_init__(self) -> None:
        self.dtype = DTYPE_NUMBERS.get(self.values.dtype, -1)  # -1: no codec takes this dtype

    @property
    def is_streamed(self) -> bool:
        """Whether the elements exist only in spans, so that ``values`` is a placeholder."""
        return type(self).read is not EncodeBuffer.read

    def get_source(self) -> EncodeBuffer:
        """Returns the buffer that a site adds up. One that `gathers` sends a function of another buffer."""
        return self

    def with_source(self, share: EncodeBuffer) -> EncodeBuffer:
        """Returns the buffer to send between sites for ``share``, a part of a site's sum of the source."""
        return share

    def read(self, span: Span) -> torch.Tensor:
        """Returns the input of ``span``; called once for each."""
        return self._slice(span)

    def get_output(self, span: Span) -> torch.Tensor:
        """Returns the vector that the result of ``span`` is written to."""
        return self._slice(span)

    def _slice(self, span: Span) -> torch.Tensor:
        values = self.values
        return values if span[1] - span[0] == values.numel() else values[span[0] : span[1]]

    def store(self, span: Span, result: torch.Tensor) -> None:
        """Takes the result of ``span`` in the vector of `get_output`; may be called on any thread."""

    def store_copy(self, span: Span, values: torch.Tensor) -> None:
        """Takes ``values`` as the result of ``span``. Like the kernels, it is invisible to autograd."""
        result = self.get_output(span)
        with torch.inference_mode():
            result.data.copy_(values)
        self.store(span, result)

    def store_sum(self, span: Span, packets: Sequence[Packet], divisor: float) -> None:
        """Stores the sum of ``packets`` over ``divisor``, which for several packets is 1 or their number."""
        out = self.get_output(span)
        if len(packets) == 1:
            coding.decode(packets[0], out=out, weight=1.0 / divisor)
        else:
            self.add(packets, out, mean=divisor > 1)
        self.store(span, out)

    def store_float16_sum(self, span: Span, packet: Packet) -> None:
        """Stores a sum that another rank has encoded, and that may not fit into this buffer of float16."""
        out = self.get_output(span)
        write_sum(lambda total: coding.decode(packet, out=total), out)
        self.store(span, out)

    def add(self, packets: Sequence[Packet], out: torch.Tensor, *, mean: bool = False) -> torch.Tensor:
        """Writes the sum or the mean of ``packets`` to ``out``, and returns that; it is rounded once.

        A sum in float16 or ``lossless`` overflows to infinity, as those of torch do. Others saturate.
        """
        if type(self.codec) is not Lossless:
            if mean:
                coding.reduce(packets, mean=True, out=out)
            else:
                write_sum(lambda total: coding.reduce(packets, out=total), out)
            return out
        with torch.inference_mode(out.is_inference()):
            total = _add_in_torch(packets, out.data if out.dtype == torch.float32 else None)
            if mean:
                divide_exactly(total, len(packets))
                total = _repair_overflows(total, packets)
            return out.copy_(total)

    def find_headroom(self, num_addends: int) -> int:
        """Returns the number by which a sum is divided before it is encoded, if it is to be a mean."""
        if self.keeps_all_bits():  # a division in two steps would round subnormal numbers twice
            return num_addends
        return find_headroom(num_addends)

    def store_gathered(self, vectors: Sequence[torch.Tensor]) -> None:
        """Takes the decoded vectors of all ranks, in order, if this buffer `gathers` its single span."""

    def get_residual(self, span: Span) -> torch.Tensor | None:
        """Returns the residual of ``span`` for an encode to update; None without feedback."""
        return None if self.residual is None else self.residual.values[span[0] : span[1]]

    def store_residual(self, span: Span, residual: torch.Tensor, sent: Packet | None) -> None:
        """Takes the updated residual of ``span``. ``sent``: the packet, unless it holds a sum."""
        if self.residual is not None and sent is not None:
            # Masking clears the velocity of the elements that were sent; None stands for the whole span.
            self.residual.mask_momentum(span, sent if isinstance(sent.codec, SPARSE) else None)

    def correct_momentum(self) -> None:
        """With momentum, adds the decayed velocity to the residual, and then the input to that velocity.

        Call it before the first encode.
        """
        if self.residual is not None:
            self.residual.correct_momentum(self.values)

    def encode(self, span: Span, packet: Packet, seed: int | None = None) -> None:
        """Encodes the elements of ``span`` plus their residual; by default the seed follows from their
        position.
        """
        if seed is None:
            seed = self.packet_seed("send", span[0])
        self._encode(span, packet, self.codec, seed)

    def encode_local_part(self, span: Span, packet: Packet, *, feedback: bool) -> None:
        """Writes this rank's own part of a sum to ``packet`` uncompressed, because it is never sent.

        With ``feedback`` the residual is added. Non-finite elements are written as zeros, unless the codec
        keeps them.
        """
        if self.keeps_all_bits():
            packet.payload.view(self.values.dtype).copy_(self.read(span))
        else:
            self._encode(span, packet, EXACT, 0, feedback=feedback)

    def keeps_all_bits(self) -> bool:
        """Returns whether a packet decodes to exactly its input, NaN and infinity included."""
        # The residual of an empty span shows whether there is error feedback, also in a subclass.
        return type(self.codec) is Lossless and not self.is_streamed and self.get_residual((0, 0)) is None

    def _encode(self, span: Span, packet: Packet, codec: Codec, seed: int, *, feedback: bool = True) -> None:
        x = self.read(span)
        residual = self.get_residual(span) if feedback else None
        may_overflow = x.dtype != torch.float16 and self._reports_overflow(codec)
        start_s = time.perf_counter()
        try:
            coding.encode_addend(x, residual, codec, seed=seed, out=packet, reports_overflow=may_overflow)
        except NonFiniteError as error:
            self._note_nonfinite(span[0] + error.index)
        if residual is not None:
            self.store_residual(span, residual, packet)
        self.encode_s += time.perf_counter() - start_s

    def encode_sum(
        self, packets: Sequence[Packet], span: Span, packet: Packet, seed: int, headroom: int
    ) -> None:
        """Encodes the sum of ``packets``, the elements of ``span`` of all ranks, divided by ``headroom``.

        The residual of ``span`` is added, and then holds the error of this encode, in units of the sum.
        """
        if self.keeps_all_bits():
            total = _add_in_torch(packets).to(self.values.dtype)
            if headroom > 1:
                total.mul_(1 / headroom)
                total = _repair_overflows(total, packets)
            coding.encode(total, self.codec, out=packet)
            return
        residual = self.get_residual(span)
        may_overflow = headroom == 1 and self._reports_overflow(self.codec)
        try:
            with divided([residual], headroom):
                encode_weighted_sum(
                    packets, 1 / headroom, self.codec, residual, seed, "raise", packet, may_overflow
                )
        except NonFiniteError as error:
            self._note_nonfinite(span[0] + error.index)
        if residual is not None:
            self.store_residual(span, residual, None)

    def _reports_overflow(self, codec: Codec) -> bool:
        """Returns whether a value that is too large for the codes of ``codec`` counts as non-finite."""
        return self.is_summed and has_float16_codes(codec, self.dtype)

    def read_kernel_report(self, span: Span, packet: Packet) -> None:
        """Records a non-finite element that a GPU found when it encoded ``span``; waits for that GPU."""
        try:
            packet.check_finite()
        except NonFiniteError as error:
            self._note_nonfinite(span[0] + error.index)

    def scan_for_nonfinite(self, span: Span) -> None:
        """Records a non-finite element of ``span`` before it is encoded."""
        if self.keeps_all_bits():
            return
        values = self.read(span)
        extremes = torch.stack(torch.aminmax(values))
        if self._reports_overflow(self.codec):
            extremes = extremes.half()
        if not extremes.isfinite().all():
            first_nonfinite = int(values.to(extremes.dtype).isfinite().byte().argmin())
            self._note_nonfinite(span[0] + first_nonfinite)

    def _note_nonfinite(self, index: int) -> None:
        if self.nonfinite_at < 0:
            self.nonfinite_at = index

    def packet_seed(self, phase: str, start: int, *, rank: int | None = None) -> int:
        """Returns the seed of a packet that ``rank`` sends (None: this one), 0 if the codec needs none."""
        if not self.codec.stochastic:
            return 0
        sender = self.rank if rank is None else rank
        return derive_seed(self.seed, self.step, sender, self.key, f"{phase} {start}")


class ScatteredBuffer(EncodeBuffer):
    """An `EncodeBuffer` of ``tensors`` that need not be adjacent in memory."""

    def __init__(self, codec: Codec, tensors: Sequence[torch.Tensor]) -> None:
        self.pieces = Pieces(tensor.detach() for tensor in tensors)
        super().__init__(codec, make_placeholder(self.pieces.numel, tensors[0].dtype, tensors[0].device))

    def keeps_all_bits(self) -> bool:
        return type(self.codec) is Lossless and self.residual is None

    def read(self, span: Span) -> torch.Tensor:
        return self.pieces.gather(span)

    def get_output(self, span: Span) -> torch.Tensor:
        return self.pieces.gather(span, read=False)  # a view if possible, else uninitialised memory

    def store(self, span: Span, result: torch.Tensor) -> None:
        self.pieces.scatter(span, result)


def _add_in_torch(packets: Sequence[Packet], out: torch.Tensor | None = None) -> torch.Tensor:
    """Returns the sum of ``packets`` in float32, in ``out`` if that is given."""
    total: torch.Tensor = coding.decode(packets[0], out=out).float()
    for packet in packets[1:]:
        total += coding.decode(packet)
    return total


def _repair_overflows(mean: torch.Tensor, packets: Sequence[Packet]) -> torch.Tensor:
    """Returns the ``mean`` of ``packets``, computed again with headroom where it is not finite.

    Headroom for all elements would lose subnormal numbers. A GPU is not asked, as the host would wait.
    """
    if mean.is_cpu and mean.sum().isfinite():
        return mean
    headroom = find_headroom(len(packets))
    total = torch.zeros_like(mean, dtype=torch.float32)
    for packet in packets:
        total.add_(coding.decode(packet), alpha=1 / headroom)
    divide_exactly(total, len(packets) / headroom)
    return torch.where(mean.isfinite(), mean, total.to(mean.dtype))


def make_placeholder(numel: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Returns a vector that has a size, a dtype and a device, but takes no memory."""
    return torch.empty(1, dtype=dtype, device=device).expand(numel)
