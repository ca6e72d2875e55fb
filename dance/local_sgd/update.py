"""The arithmetic of a round, span by span: pseudo-gradient, residual, outer step and new weights.

Each span is subtracted, encoded, and later added up and applied while it is in the CPU's cache, so that no
vector of the model's size exists beside the start and the residuals.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch

from dance.codecs import SPARSE, Codec, Lossless
from dance.codecs.arrays import kind_of
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.outer_step import encode_update, outer_step
from dance.codecs.packet import Packet
from dance.distributed.buffers import EncodeBuffer, placeholder
from dance.distributed.pieces import Pieces, shaped
from dance.distributed.staging import in_turn, is_staged
from dance.local_sgd.outer import steps_of
from dance.local_sgd.vectors import Spans, Vector, count, cut, pieces_of
from dance.plan import Span

_FLOAT = torch.float32
_LEAST_SEGMENTS = 16  # larger segments are used only if this many remain, so encoding overlaps sending


@dataclass(kw_only=True)
class Update:
    """The vectors that one message reads and changes.

    Attributes:
        weights: The rank's parameters.
        start: The weights that all ranks shared after the last outer step.
        before: With a delay, a copy of the weights as they were sent; training continues meanwhile.
        factor: Multiplies this rank's pseudo-gradient.
        means: If given, receives the mean pseudo-gradients, and the outer step is left to the caller.
        outer: Settings of an `OuterSGD`, with its ``momenta`` by name.
        folds: Whether encoding errors stay in the weights; otherwise in ``residuals``, if there are any.
        infinite: Whether some weights are infinite constants, whose differences count as zero.
        seconds: Duration of each piece of this arithmetic.
    """

    weights: Mapping[str, torch.Tensor]
    start: Vector
    before: Vector | None = None
    factor: float = 1.0
    means: Vector | None = None
    outer: Mapping[str, Any] = field(default_factory=dict)
    momenta: Mapping[str, torch.Tensor] | None = None
    feedback: ErrorFeedback | None = None
    residuals: Vector | None = None
    velocities: Vector | None = None
    folds: bool = False
    infinite: bool = False
    seconds: list[float] = field(default_factory=list)

    def __post_init__(self) -> None:
        values = self.start.values
        self._inference = values.is_inference()
        self._stream = torch.cuda.current_stream(values.device) if values.is_cuda else None
        self._thread = threading.get_ident()

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Times the block; in other threads, also sets the training thread's stream and inference mode."""
        start_s = time.perf_counter()
        stream = None if threading.get_ident() == self._thread else self._stream
        if is_staged(device := self.start.values.device):
            with in_turn(device), torch.inference_mode(self._inference):
                yield
        elif stream is None and self._inference == torch.is_inference_mode_enabled():
            yield
        elif stream is None:
            with torch.inference_mode(self._inference):
                yield
        else:
            with (
                torch.inference_mode(self._inference),
                torch.cuda.device(stream.device),
                torch.cuda.stream(stream),
            ):
                yield
        self.seconds.append(time.perf_counter() - start_s)

    def cut(self, spans: Spans, codec: Codec, numel: int) -> list[Spans]:
        """Divides ``spans`` into segments of ``numel`` elements; twice that where the core fuses passes.

        Fused passes need not fit in the cache, and each segment costs a millisecond of Python and gloo.
        """
        tensors = self.start.values, *(self.weights[name] for name in spans)
        if not isinstance(codec, SPARSE) and all(each.dtype is _FLOAT for each in tensors):
            numel *= 2 if count(spans) >= 2 * numel * _LEAST_SEGMENTS else 1
        return cut(spans, numel)

    def sent(self, spans: Spans) -> Pieces:
        """Returns the weights to send: the current ones or, with a delay, their copy."""
        return pieces_of(self.weights, spans) if self.before is None else self.before.pieces(spans)

    def is_finite(self, spans: Spans) -> bool:
        """Returns whether all weights that are sent are finite, or infinite as they were at the start."""
        with self.computing():
            sent = self.sent(spans)
            if not sent.numel or torch.stack([each.sum() for each in sent.tensors]).isfinite().all():
                return True
            return bool(self._each_is_finite(spans))  # or a sum has overflowed

    def _each_is_finite(self, spans: Spans) -> torch.Tensor:
        self.infinite, sent, start = True, self.sent(spans), self.start.pieces(spans)
        found = self.start.values.new_ones((), dtype=torch.bool)
        for span in sent.spans():
            values = sent.gather(span, _FLOAT)
            found &= (values.isfinite() | (values == start.gather(span))).all()
        return found

    def unchecked(self, spans: Spans) -> tuple[torch.Tensor, Callable[[], None]]:
        """Returns `is_finite` as a tensor, and a function that reverts a delayed message."""
        changed = [each.pieces(spans) for each in (self.start, self.residuals, self.velocities) if each]
        changed += [pieces_of(self.momenta, spans)] if self.momenta else []
        saved = [(each, each.clone()) for pieces in changed for each in pieces.tensors]

        def undo() -> None:
            with self.computing():
                for each, former in saved:
                    each.copy_(former)

        return self._each_is_finite(spans), undo

    def keep_progress(self, spans: Spans) -> None:
        """Sets the weights to the new start plus their change since they were sent.

        Weights that have not changed become bit-identical to the start.
        """
        with self.computing():
            weights, before, start = (
                pieces_of(self.weights, spans),
                self.sent(spans),
                self.start.pieces(spans),
            )
            for span in weights.spans():
                values = weights.gather(span, _FLOAT).sub_(before.gather(span))
                if self.infinite:
                    values.masked_fill_(start.gather(span).isinf(), 0.0)
                weights.scatter(span, values.add_(start.gather(span)))


class Derived(EncodeBuffer):
    """A buffer that sends a function of the whole buffer ``source``, such as its factors, to all ranks."""

    gathers = True
    source: EncodeBuffer

    def over(self, share: EncodeBuffer) -> Derived:
        """Returns this buffer for another source, whose values it replaces by the sum over all ranks."""
        raise NotImplementedError


class Segment(EncodeBuffer):
    """Spans of an `Update` that are encoded as one vector, on ``device``.

    Means are multiplied by ``rate``, and residuals by ``decay``. Without ``carries`` earlier
    residuals are dropped and no new ones kept. ``seeds`` are key, seed, step and rank of `EncodeBuffer`.
    """

    def __init__(
        self,
        update: Update,
        spans: Spans,
        codec: Codec,
        device: torch.device,
        seeds: tuple[str, int, int, int] = ("", 0, 0, 0),
        carries: bool = False,
        rate: float = 1.0,
        decay: float = 1.0,
    ) -> None:
        def of(vector: Vector | None) -> Pieces | None:
            return None if vector is None else vector.pieces(spans)

        self.update, self._rate, self._decay = update, rate, decay
        self._weights, self._start = pieces_of(update.weights, spans), update.start.pieces(spans)
        self._before, self._means = of(update.before), of(update.means)
        self._residuals = of(update.residuals) if carries else None
        self._velocities = of(update.velocities) if carries else None
        self._dropped = [] if carries else [of(update.residuals), of(update.velocities)]
        self._momenta = None if update.momenta is None else pieces_of(update.momenta, spans)
        self._folds = carries and update.folds
        self._dtypes = {each.dtype for each in self._weights.tensors}
        super().__init__(codec, placeholder(self._start.numel, _FLOAT, device))
        self.key, self.seed, self.step, self.rank = seeds
        self.is_one_chunk = self._dtypes | {update.start.values.dtype} == {_FLOAT}
        # Whether the core can work on the tensors in place.
        vectors = filter(None, (self._before or self._weights, self._start, self._residuals))
        plain = all(each.is_plain() for each in vectors) and len(self._start.tensors) == 1
        self._fuses = plain and not (
            isinstance(codec, (*SPARSE, Lossless)) or self._folds or self._velocities
        )

    def _encode(self, span: Span, packet: Packet, codec: Codec, seed: int, *, feedback: bool = True) -> None:
        if not self._fuses or self.update.infinite or self.update.factor != 1.0:
            return super()._encode(span, packet, codec, seed, feedback=feedback)
        residual, start_s = self.residual_of(span) if feedback else None, time.perf_counter()
        weights = (self._before or self._weights).views(span)
        if (index := encode_update(self._start.gather(span), weights, residual, seed, packet)) >= 0:
            self._note_nonfinite(span[0] + index)
        self.encode_s += time.perf_counter() - start_s
        return None if residual is None else self.keep(span, residual, packet)

    def store_sum(self, span: Span, packets: Sequence[Packet], divisor: int) -> None:
        if not self._fuses or self._means or self._momenta or any(self._dropped):
            return super().store_sum(span, packets, divisor)
        weights = [] if self._before else self._weights.views(span)
        start, factors = self._start.gather(span), (1.0 / divisor, self._rate, self.update.outer["lr"])
        outer_step(packets, factors, start, weights)
        return torch.autograd.graph.increment_version([start, *weights])

    def read(self, span: Span) -> torch.Tensor:
        """Returns the pseudo-gradient: the start minus the weights."""
        with self.update.computing():
            sent = (self._before or self._weights).gather(span, _FLOAT)
            delta = torch.sub(self._started(span), sent).to(self.values.device)
            if self.update.infinite:
                delta.nan_to_num_(0.0, 0.0, 0.0)
            if self.update.factor != 1.0:
                delta.mul_(self.update.factor)
            if self._residuals is not None and self._velocities is not None:
                assert self.update.feedback is not None
                state = self._residuals.gather(span), self._velocities.gather(span)
                corrected = kind_of(delta, "residual").corrected(*state, self.update.feedback.momentum, delta)
                self._residuals.scatter(span, corrected[0])
                self._velocities.scatter(span, corrected[1])
            return delta

    def _started(self, span: Span) -> torch.Tensor:
        """Returns the values that the weights started from: the start, rounded to their dtypes."""
        start = self._start.gather(span)
        if self._dtypes == {_FLOAT}:
            return start
        if len(self._dtypes) == 1:
            return start.to(next(iter(self._dtypes))).float()
        start, views = start.to(_FLOAT, copy=True), self._weights.views(span)
        for part, view in zip(shaped(start, views), views, strict=True):
            if view.dtype != _FLOAT:
                part.copy_(part.to(view.dtype))
        return start

    def residual_of(self, span: Span) -> torch.Tensor | None:
        with self.update.computing():
            if self._folds:
                return self.room(span).zero_()
            return None if self._residuals is None else self._residuals.gather(span)

    def keep(self, span: Span, residual: torch.Tensor, sent: Packet | None) -> None:
        with self.update.computing():
            if self._residuals is not None:
                self._residuals.scatter(span, residual if self._decay == 1.0 else residual.mul_(self._decay))
                self._mask(span, sent)
                return
            residual = residual.to(self.update.start.values.device)
            if self.update.factor != 1.0:  # the next message multiplies it again
                residual = residual / self.update.factor
            if self._before is not None:  # the error then counts as a change made during the delay
                self._before.scatter(span, self._before.gather(span).add_(residual))
            else:
                self._weights.scatter(span, self._start.gather(span) - residual)

    def _mask(self, span: Span, sent: Packet | None) -> None:
        feedback = self.update.feedback
        if self._velocities is not None and sent is not None and feedback is not None and feedback.masking:
            velocity = self._velocities.gather(span)
            if isinstance(sent.codec, SPARSE):
                kind_of(velocity, "residual").clear(velocity, sent.indices())
            else:
                velocity.zero_()
            self._velocities.scatter(span, velocity)

    def room(self, span: Span) -> torch.Tensor:
        with torch.inference_mode(False):  # so that any thread may change it
            return torch.empty(span[1] - span[0], dtype=_FLOAT, device=self.values.device)

    def store(self, span: Span, result: torch.Tensor) -> None:
        """Takes the outer step with the mean pseudo-gradient ``result``, or keeps that for later."""
        with self.update.computing():
            mean = result.to(self.update.start.values.device)
            if self._rate != 1.0:
                mean.mul_(self._rate)
            for pieces in filter(None, self._dropped):
                torch._foreach_zero_(pieces.views(span))
            if self._means is not None:
                self._means.scatter(span, mean)
            else:
                self._step(span, mean)

    def _step(self, span: Span, mean: torch.Tensor) -> None:
        momenta = [] if self._momenta is None else [self._momenta.gather(span)]
        [step] = steps_of([mean], momenta, self.update.outer)
        if self._momenta is not None:
            self._momenta.scatter(span, momenta[0])
        start = self._start.gather(span, _FLOAT).sub_(step)
        self._start.scatter(span, start)
        if self._before is None:
            self._weights.scatter(
                span, self._weights.gather(span, _FLOAT).sub_(step) if self._folds else start
            )
        elif self.update.start.values.dtype != _FLOAT:  # the weights keep the start's rounding error
            rounding = torch.sub(self._start.gather(span), start).nan_to_num_(0.0, 0.0, 0.0)
            self._before.scatter(span, self._before.gather(span).add_(rounding))
