"""The arithmetic of a round, span by span: pseudo-gradient, residual, outer step and new weights.

Each span is subtracted, encoded, and later added up and applied on its own, so that no vector of the model's
size exists beside the shared weights and the residuals.

A *fused* pass is one kernel of the core that does the work of several torch operations.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch

from dance.codecs import Codec
from dance.codecs.arrays import kind_of
from dance.codecs.dense import DENSE
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.outer_step import encode_update, outer_step
from dance.codecs.packet import Packet
from dance.codecs.sparse import SPARSE
from dance.distributed.devices.staging import lock_if_staged
from dance.distributed.devices.streams import use_stream
from dance.distributed.engine.buffers import EncodeBuffer, make_placeholder
from dance.distributed.engine.pieces import GPU_SPAN_NUMEL, Pieces, span_numel_for, unflatten_like
from dance.local_sgd.outer import compute_steps
from dance.local_sgd.vectors import Spans, Vector, count_elements, split_spans, view_spans
from dance.plan import Span

_MIN_SEGMENTS = 16  # larger segments are used only if this many remain, so encoding overlaps sending


@dataclass(kw_only=True)
class Update:
    """The vectors that one message reads and changes.

    Attributes:
        spans: The elements that are sent.
        weights: The rank's parameters.
        start: The weights that all ranks shared after the last outer step.
        weights_copy: With a delay, a copy of the weights as they were sent; training continues meanwhile.
        factor: Multiplies this rank's pseudo-gradient.
        means: If given, receives the mean pseudo-gradients, and the outer step is left to the caller.
        outer_settings: Settings of an `OuterSGD`, with its ``momenta`` by name.
        folds_errors: Whether encoding errors stay in the weights, instead of in ``residuals``.
        has_infinities: Whether some weights are infinite constants, whose differences count as zero.
        stream: The CUDA stream in which other threads than that of the training compute.
        seconds: Duration of each piece of this arithmetic.
    """

    spans: Spans
    weights: Mapping[str, torch.Tensor]
    start: Vector
    weights_copy: Vector | None = None
    factor: float = 1.0
    means: Vector | None = None
    outer_settings: Mapping[str, Any] = field(default_factory=dict)
    momenta: Mapping[str, torch.Tensor] | None = None
    feedback: ErrorFeedback | None = None
    residuals: Vector | None = None
    velocities: Vector | None = None
    folds_errors: bool = False
    has_infinities: bool = False
    stream: torch.cuda.Stream | None = None
    seconds: list[float] = field(default_factory=list)

    def __post_init__(self) -> None:
        values = self.start.values
        self._is_inference = values.is_inference()
        self.span_numel = span_numel_for(values.device)
        self._training_thread = threading.get_ident()

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Times the block, and runs it in the start's inference mode; in other threads, in ``stream``."""
        start_s = time.perf_counter()
        # On accelerators other than CUDA, such as MPS, the lock admits one thread at a time.
        with lock_if_staged(self.start.values.device), ExitStack() as contexts:
            if self._is_inference != torch.is_inference_mode_enabled():
                contexts.enter_context(torch.inference_mode(self._is_inference))
            if self.stream is not None and threading.get_ident() != self._training_thread:
                contexts.enter_context(use_stream(self.stream))
            yield
        self.seconds.append(time.perf_counter() - start_s)

    def split_into_segments(self, spans: Spans, codec: Codec, numel: int) -> list[Spans]:
        """Divides ``spans`` into segments of ``numel`` elements; twice that where the core fuses passes.

        Fused passes need not fit in the cache, and each segment costs a millisecond of Python and gloo.
        """
        is_fused = isinstance(codec, DENSE) and self.is_float32(spans)
        if is_fused and numel < GPU_SPAN_NUMEL and count_elements(spans) >= 2 * numel * _MIN_SEGMENTS:
            numel *= 2
        return split_spans(spans, numel)

    def is_float32(self, spans: Spans) -> bool:
        """Returns whether the start and the weights of ``spans`` are all float32."""
        tensors = [self.start.values, *(self.weights[name] for name in spans)]
        return all(tensor.dtype is torch.float32 for tensor in tensors)

    def view_sent_weights(self, spans: Spans) -> Pieces:
        """Returns the weights to send: the current ones or, with a delay, their copy."""
        if self.weights_copy is None:
            return view_spans(self.weights, spans)
        return self.weights_copy.pieces(spans)

    def is_finite(self) -> bool:
        """Returns whether all weights that are sent are finite, or infinite as they were at the start."""
        with self.computing():
            sums = [tensor.sum() for tensor in self.view_sent_weights(self.spans).tensors]
            if not sums or torch.stack(sums).isfinite().all():
                return True
            return bool(self.check_elements())  # a sum of finite weights may have overflowed

    def check_elements(self) -> torch.Tensor:
        """Returns `is_finite` as a tensor. From now on the arithmetic allows for infinite constants."""
        self.has_infinities = True
        sent_weights = self.view_sent_weights(self.spans)
        start = self.start.pieces(self.spans)
        is_finite = self.start.values.new_ones((), dtype=torch.bool)
        for span in sent_weights.spans(self.span_numel):
            weights = sent_weights.gather(span, torch.float32)
            is_finite &= (weights.isfinite() | (weights == start.gather(span))).all()
        return is_finite

    def back_up(self) -> Callable[[], None]:
        """Copies all that a delayed message changes, and returns a function that restores it."""
        tensors = []
        for vector in (self.start, self.residuals, self.velocities):
            if vector is not None:
                tensors += vector.pieces(self.spans).tensors
        if self.momenta:
            tensors += view_spans(self.momenta, self.spans).tensors
        backups = [tensor.clone() for tensor in tensors]

        def undo() -> None:
            with self.computing():
                for tensor, backup in zip(tensors, backups, strict=True):
                    tensor.copy_(backup)

        return undo

    def rebase_weights(self, spans: Spans, *, keeps_zeros: bool = False) -> None:
        """Sets the weights to the new start plus their change since they were sent.

        Weights that have not changed become bit-identical to the start. With ``keeps_zeros``, those that
        were pruned meanwhile stay zero.
        """
        with self.computing():
            weights = view_spans(self.weights, spans)
            sent_weights = self.view_sent_weights(spans)
            start = self.start.pieces(spans)
            for span in weights.spans(self.span_numel):
                new_start = start.gather(span)
                values = weights.gather(span, torch.float32)
                sent_values = sent_weights.gather(span)
                is_pruned = (values == 0) & (sent_values != 0) if keeps_zeros else None
                values.sub_(sent_values)
                if self.has_infinities:
                    values.masked_fill_(new_start.isinf(), 0.0)
                values.add_(new_start)
                if is_pruned is not None:
                    values.masked_fill_(is_pruned, 0.0)
                weights.scatter(span, values)


class Segment(EncodeBuffer):
    """Spans of an `Update` that are encoded as one vector, on ``device``.

    The all-reduce calls `read` and `get_residual` for the input of a span, `store_residual` with its encoding
    error, and `store` with the mean of all ranks.

    Args:
        keeps_errors: Whether encoding errors are kept. Otherwise earlier residuals are dropped, too.
        rate: Multiplies the means.
        decay: Multiplies the new residuals.
    """

    def __init__(
        self,
        update: Update,
        spans: Spans,
        codec: Codec,
        device: torch.device,
        *,
        keeps_errors: bool = False,
        rate: float = 1.0,
        decay: float = 1.0,
    ) -> None:
        def select(vector: Vector | None) -> Pieces | None:
            """Returns this segment's spans of ``vector``, if there is one."""
            return None if vector is None else vector.pieces(spans)

        # ``self.values`` only has a size and a device, and takes no memory: `read` computes the elements.
        super().__init__(codec, make_placeholder(count_elements(spans), torch.float32, device))
        self.update = update
        self.is_one_chunk = update.is_float32(spans)  # whether each rank's shard travels as one packet
        self._rate = rate
        self._decay = decay
        self._folds_errors = keeps_errors and update.folds_errors

        self._weights = view_spans(update.weights, spans)
        self._weight_dtypes = {tensor.dtype for tensor in self._weights.tensors}
        self._weights_copy = select(update.weights_copy)
        self._sent_weights = self._weights if self._weights_copy is None else self._weights_copy
        self._start = update.start.pieces(spans)
        self._means = select(update.means)
        self._momenta = None if update.momenta is None else view_spans(update.momenta, spans)
        self._residuals = select(update.residuals)
        self._velocities = select(update.velocities)
        self._dropped_residuals: list[Pieces] = []  # `store` zeroes them
        if not keeps_errors:
            self._dropped_residuals = [
                pieces for pieces in (self._residuals, self._velocities) if pieces is not None
            ]
            self._residuals = None
            self._velocities = None
        self._is_fused = self._can_fuse()

    def _can_fuse(self) -> bool:
        """Returns whether the CPU's kernels can subtract and encode, or add and apply, in one pass."""
        if not isinstance(self.codec, DENSE) or self._folds_errors or self._velocities is not None:
            return False
        if self._residuals is not None and not self._residuals.is_flat_cpu_float32():
            return False
        return (
            self._sent_weights.is_flat_cpu_float32()
            and self._start.is_flat_cpu_float32()
            and len(self._start.tensors) == 1
        )

    def _encode(self, span: Span, packet: Packet, codec: Codec, seed: int, *, feedback: bool = True) -> None:
        """Encodes the pseudo-gradient of ``span`` into ``packet``, in one pass if possible."""
        rounds_start = self._weight_dtypes != {torch.float32}
        if not self._is_fused or rounds_start or self.update.has_infinities or self.update.factor != 1.0:
            super()._encode(span, packet, codec, seed, feedback=feedback)
            return
        residual = self.get_residual(span) if feedback else None
        start_s = time.perf_counter()
        nonfinite_at = encode_update(
            self._start.gather(span), self._sent_weights.views(span), residual, seed, packet
        )
        if nonfinite_at >= 0:
            self._note_nonfinite(span[0] + nonfinite_at)
        self.encode_s += time.perf_counter() - start_s
        if residual is not None:
            self.store_residual(span, residual, packet)

    def store_sum(self, span: Span, packets: Sequence[Packet], divisor: float) -> None:
        """Does `store` with the sum of ``packets`` over ``divisor``, in one pass if possible."""
        is_plain_step = self._means is None and self._momenta is None and not self._dropped_residuals
        if not self._is_fused or not is_plain_step:
            super().store_sum(span, packets, divisor)
            return
        start = self._start.gather(span)
        # During a delay the training uses the weights, so only the start moves.
        weights = self._weights.views(span) if self._weights_copy is None else []
        factors = (1.0 / divisor, self._rate, self.update.outer_settings["lr"])
        # The kernel subtracts the sum times all factors from the start, and copies that to the weights.
        outer_step(packets, factors, start, weights)
        torch.autograd.graph.increment_version([start, *weights])  # the kernel has bypassed torch's counters

    def read(self, span: Span) -> torch.Tensor:
        """Returns the pseudo-gradient: the start minus the weights."""
        with self.update.computing():
            grad = self._round_start(span) - self._sent_weights.gather(span, torch.float32)
            grad = grad.to(self.values.device)
            if self.update.has_infinities:
                grad.nan_to_num_(0.0, 0.0, 0.0)
            if self.update.factor != 1.0:
                grad.mul_(self.update.factor)
            self._correct_momentum(span, grad)
            return grad

    def _round_start(self, span: Span) -> torch.Tensor:
        """Returns the values that the weights started from: the start, rounded to their dtypes."""
        start = self._start.gather(span)
        if self._weight_dtypes == {torch.float32}:
            return start
        if len(self._weight_dtypes) == 1:
            [dtype] = self._weight_dtypes
            return start.to(dtype)
        start = start.to(torch.float32, copy=True)
        weights = self._weights.views(span)
        for start_part, weight in zip(unflatten_like(start, weights), weights, strict=True):
            if weight.dtype != torch.float32:
                start_part.copy_(start_part.to(weight.dtype))
        return start

    def _correct_momentum(self, span: Span, grad: torch.Tensor) -> None:
        """Advances velocity and residual by ``grad``, if the error feedback has a momentum."""
        feedback = self.update.feedback
        if feedback is None or self._residuals is None or self._velocities is None:
            return
        residual = self._residuals.gather(span)
        velocity = self._velocities.gather(span)
        array_kind = kind_of(grad, "residual")
        residual, velocity = array_kind.apply_momentum(residual, velocity, feedback.momentum, grad)
        self._residuals.scatter(span, residual)
        self._velocities.scatter(span, velocity)

    def get_residual(self, span: Span) -> torch.Tensor | None:
        """Returns the vector that an encode adds to its input, and then fills with its error."""
        with self.update.computing():
            if self._folds_errors:  # the weights hold the earlier errors
                return self.get_output(span).zero_()
            return None if self._residuals is None else self._residuals.gather(span)

    def store_residual(self, span: Span, residual: torch.Tensor, sent: Packet | None) -> None:
        """Keeps the encoding error ``residual`` for the next message."""
        with self.update.computing():
            if self._residuals is None:
                self._fold_into_weights(span, residual)
                return
            if self._decay != 1.0:
                residual.mul_(self._decay)
            self._residuals.scatter(span, residual)
            if sent is not None:
                self._mask_momentum(span, sent)

    def _fold_into_weights(self, span: Span, error: torch.Tensor) -> None:
        """Leaves the weights at the distance ``error`` from the start, so that it is sent next time."""
        error = error.to(self.update.start.values.device)
        if self.update.factor != 1.0:  # the next message multiplies it again
            error = error / self.update.factor
        if self._weights_copy is None:
            self._weights.scatter(span, self._start.gather(span) - error)
        else:  # the error then counts as a change made during the delay
            _add_to(self._weights_copy, span, error)

    def _mask_momentum(self, span: Span, packet: Packet) -> None:
        """Clears the velocity of the elements in ``packet``, if the error feedback asks for that."""
        feedback = self.update.feedback
        if self._velocities is None or feedback is None or not feedback.masking:
            return
        velocity = self._velocities.gather(span)
        if isinstance(packet.codec, SPARSE):
            kind_of(velocity, "residual").clear(velocity, packet.indices())
        else:
            velocity.zero_()
        self._velocities.scatter(span, velocity)

    def get_output(self, span: Span) -> torch.Tensor:
        """Returns an uninitialized vector for the mean of ``span``."""
        start, stop = span
        with torch.inference_mode(False):  # so that any thread may change it
            return torch.empty(stop - start, dtype=torch.float32, device=self.values.device)

    def store(self, span: Span, result: torch.Tensor) -> None:
        """Takes the outer step with the mean pseudo-gradient ``result``, or keeps that for later."""
        with self.update.computing():
            mean = result.to(self.update.start.values.device)
            if self._rate != 1.0:
                mean.mul_(self._rate)
            for pieces in self._dropped_residuals:
                torch._foreach_zero_(pieces.views(span))
            if self._means is not None:
                self._means.scatter(span, mean)
            else:
                self._take_outer_step(span, mean)

    def _take_outer_step(self, span: Span, mean: torch.Tensor) -> None:
        """Moves the start by the step of `OuterSGD`; without a delay the weights follow at once."""
        momenta = [] if self._momenta is None else [self._momenta.gather(span)]
        [step] = compute_steps([mean], momenta, self.update.outer_settings)
        if self._momenta is not None:
            self._momenta.scatter(span, momenta[0])
        start = self._start.gather(span, torch.float32)
        start.sub_(step)
        self._start.scatter(span, start)

        if self._weights_copy is not None:
            if self.update.start.values.dtype != torch.float32:
                # Storing the start has rounded it. `rebase_weights` subtracts the copy, so adding the error
                # there lets the weights follow the unrounded start.
                rounding_error = self._start.gather(span) - start
                rounding_error.nan_to_num_(0.0, 0.0, 0.0)
                _add_to(self._weights_copy, span, rounding_error)
        elif self._folds_errors:
            weights = self._weights.gather(span, torch.float32)
            weights.sub_(step)
            self._weights.scatter(span, weights)
        else:
            self._weights.scatter(span, start)


def _add_to(pieces: Pieces, span: Span, addend: torch.Tensor) -> None:
    """Adds ``addend`` to ``span`` of ``pieces``, in place."""
    values = pieces.gather(span)
    values.add_(addend)
    pieces.scatter(span, values)
