"""`SharedModel`: the weights that all ranks share. It sends a rank's update, and applies the mean of all."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from dance.codecs import SPARSE, Codec, Uncompressed
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.buffers import EXACT, EncodeBuffer
from dance.distributed.residuals import Residual
from dance.errors import NonFiniteError
from dance.local_sgd.message import Message, Note
from dance.local_sgd.model import Survey
from dance.local_sgd.outer import OuterSGD, decay_of, rate_of, rebind
from dance.local_sgd.placement import Placement
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shards import by_sharding
from dance.local_sgd.streamed import StreamedMean
from dance.local_sgd.update import Segment, Update
from dance.local_sgd.vectors import Spans, Vector, copy, count, cut, pieces_of, spread, whole
from dance.local_sgd.warning import warn
from dance.plan import CHUNK_NUMEL, adds_again, for_two_hops


@dataclass(kw_only=True)
class Options:
    """How updates are compressed and applied; most are arguments of `LocalSGD`.

    Attributes:
        make_outer: Makes the outer optimizer.
        has_rule: Whether that is the default one, whose learning rate depends on the codec.
        owns_feedback: Whether ``feedback`` was made for this model, and not given by the user.
        folds: Whether encoding errors stay in the weights.
        atomic: Whether a message must change nothing until all of it has arrived.
    """

    codec: Any
    make_outer: Callable[[list[torch.Tensor]], torch.optim.Optimizer]
    has_rule: bool = False
    sync_codec: Codec | None = None
    low_rank: int | None = None
    decay: float | None = None
    feedback: ErrorFeedback | None = None
    owns_feedback: bool = False
    low_memory: bool = False
    folds: bool = False
    atomic: bool = False


class SharedModel:
    """Holds the start: the shared weights after the last outer step, at first a copy of ``values``.

    Attributes:
        start: The start as one vector; ``tensors`` are its views, which the outer optimizer changes.
        origin: A sample of the first start, to measure how far training has moved.
        weight: The factor of this rank's change in the mean; those of all ranks have a mean of 1.
        landed: The number of messages applied.
        skipped: Whether the outer optimizer skipped its last step.
        folded: Whether the weights may hold encoding errors.
        resumed: Digest and step of a loaded start, until the ranks have compared them.
        warned: Whether `check_momentum` has warned.
    """

    def __init__(self, placement: Placement, options: Options, values: Mapping[str, torch.Tensor]) -> None:
        self.model, self.placement, self.options = placement.model, placement, options
        self.weight = 1.0
        self.landed = 0
        self.skipped = self.folded = self.warned = False
        self.resumed: tuple[int, int] | None = None
        self._room: torch.Tensor | None = None  # for the copy of the weights in a delayed message
        with self.model.inference_mode():
            self._allocate(values)
        self.outer_optimizer = options.make_outer(list(self.tensors.values()))

    def _allocate(self, values: Mapping[str, torch.Tensor]) -> None:
        weights, dtype = self.model.weights(), torch.bfloat16 if self.options.low_memory else torch.float32
        self.start = Vector.empty(whole(weights), self.model.device, dtype)
        self.tensors = {name: each.view(weights[name].shape) for name, each in self.start.by_name().items()}
        copy(self.tensors, values)
        self.origin = self.start.sample()

    def reallocate(self, values: Mapping[str, torch.Tensor], kept: Mapping[str, torch.Tensor]) -> None:
        """Makes a start for the model's present parameters; the former tensors ``kept`` keep their state."""
        self._allocate(values)
        rebind(self.outer_optimizer, kept, self.tensors)

    def spans(self) -> Spans:
        """Returns the spans of the whole, unsharded model; they are the same at all ranks."""
        spans = self.start.spans
        return {name: (0, self.model.numel(name)) for name in spans} if self.placement.sharded else spans

    def own(self, part: Spans) -> Spans:
        """Returns the spans of this rank's tensors that correspond to a part of `spans`."""
        if not self.placement.sharded:
            return part
        sizes = {name: (self.tensors[name].numel(), max(1, self.model.numel(name))) for name in part}
        return {k: (part[k][0] * own // of, part[k][1] * own // of) for k, (own, of) in sizes.items()}

    def fitting(self, spans: Spans) -> Spans:
        """Returns those of ``spans`` whose parameters still have the shape and the device of their start."""
        weights, start = self.model.weights(), self.tensors
        fits = (
            k for k in spans if (weights[k].shape, weights[k].device) == (start[k].shape, start[k].device)
        )
        return {name: spans[name] for name in fits}

    def changed(self, update: Update, spans: Spans) -> Spans:
        """Returns those of ``spans`` that an inner step may have changed, or that differ from the start."""

        def differs(one: Spans) -> bool:
            weights, start = pieces_of(update.weights, one), update.start.pieces(one)
            pairs = ((weights.gather(span), start.gather(span)) for span in weights.spans())
            return not all(torch.equal(own, common.to(own.dtype)) for own, common in pairs)

        return {k: span for k, span in spans.items() if k in self.model.touched or differs({k: span})}

    def is_elementwise(self) -> bool:
        """Returns whether the outer step may be taken span by span, with `steps_of`."""
        outer = self.outer_optimizer
        hooked = outer._optimizer_step_pre_hooks or outer._optimizer_step_post_hooks
        plain = type(outer) is OuterSGD and "step" not in vars(outer)
        return plain and not hooked and len(outer.param_groups) == 1

    def update(self) -> Update:
        """Returns the vectors that a message reads and changes."""
        update = Update(weights=self.model.weights(), start=self.start, feedback=self.options.feedback)
        update.factor = self.weight
        outer = self.outer_optimizer
        if isinstance(outer, OuterSGD) and self.is_elementwise():
            update.outer = dict(outer.param_groups[0])
            if update.outer["momentum"]:
                update.momenta = {name: outer.momentum_buffer(each) for name, each in self.tensors.items()}
        return update

    def send(
        self, part: Spans, schedule: Schedule, *, buffers: bool, delay: int = 0, codec: Codec | None = None
    ) -> Message:
        """Starts to average the changed tensors of ``part`` and, if ``buffers`` is set, the changed buffers.

        With a ``delay`` the weights are copied and sent by the group's background thread. A ``codec``
        replaces the usual one for this message, which then includes the full residuals.
        """
        model, placement, options, feedback = self.model, self.placement, self.options, self.options.feedback
        survey, device = model.survey(buffers=buffers), model.device
        ready, update = self._is_ready(survey), self.update()
        spans = self.changed(update, self.own(part)) if ready else {}
        message = Message(spans, update, steps=delay, frozen=[*survey.moved], is_new=True)
        staged = options.atomic or not self.is_elementwise()
        if staged and spans:
            update.means = Vector.empty(spans, device)
        if delay:
            update.before = self._copy_of(update, spans)
        if count(spans):
            message.samples = spread(update.sent(spans)), spread(self.start.pieces(spans))
        if feedback is not None:
            feedback.undo = staged if options.owns_feedback else feedback.undo
            feedback.begin_step()
        # A policy sees the sizes of the whole part: unlike the changed spans, these are equal at all ranks.
        sizes = {name: stop - start for name, (start, stop) in part.items()}
        call = StreamedMean(
            "local_sgd",
            sizes,
            codec or options.codec,
            placement=placement,
            device=device,
            feedback=feedback,
            two_hops=self._is_ruled(),
        )
        update.folds = options.folds and codec is None
        encoded: list[EncodeBuffer] = []
        for names, each in call.codecs:
            # Replicas within a site stay equal only if they share no packet with shards.
            for alike in by_sharding(model, names) if placement.sharded else [names]:
                some = {name: spans[name] for name in alike if name in spans}
                encoded += self._segments(update, some, each, call, schedule, pays=codec is not None)
        if ready and survey.buffers:
            message.buffers = {name: each.to(device, copy=True) for name, each in survey.buffers.items()}
            message.buffer_means = Vector.of(whole(message.buffers), message.buffers, call.device)
            encoded.append(EncodeBuffer(EXACT, message.buffer_means.values))
        shapes = [(name, tuple(each.shape)) for name, each in message.buffers.items()]
        codecs = [str(each) for _, each in call.codecs]
        said = (schedule.position(), self.resumed, spans, shapes, survey.moved, codecs) if ready else None
        kind = (
            part,
            spans,
            shapes,
            codecs,
            codec is None,
            options.low_rank,
            update.folds,
            not update.residuals,
        )
        note = Note(kind, said, partial(update.is_finite, spans), partial(update.unchecked, spans))
        model.touched.difference_update(spans)
        numel = count(spans) + count(whole(message.buffers))
        start_s = time.monotonic()
        message.works = [call.start(encoded, note, numel=numel, wait=not delay)]
        message.waited_s = time.monotonic() - start_s
        return message

    def _is_ready(self, survey: Survey) -> bool:
        """Returns whether a message can be sent without first agreeing on the model."""
        loaded = self.model.loaded
        for name in [k for k, v in loaded.items() if torch.equal(v, self.tensors[k].to(v))]:
            del loaded[name]
        return survey.settled and not loaded and all(v.isfinite().all() for v in survey.buffers.values())

    def _copy_of(self, update: Update, spans: Spans) -> Vector:
        """Returns a copy of ``spans`` of the weights, in a buffer that all messages reuse."""
        numel, device = count(spans), self.model.device
        if self._room is not None and not (
            self._room.device == device and numel <= len(self._room) <= 2 * numel + 64
        ):
            self._room = None  # frees it first
        if self._room is None:
            self._room = torch.empty(numel, dtype=torch.float32, device=device)
        with update.computing():
            if numel:
                pieces_of(update.weights, spans).copy_to(self._room[:numel])
        return Vector(spans, self._room[:numel])

    def _segments(
        self, update: Update, spans: Spans, codec: Codec, call: StreamedMean, when: Schedule, *, pays: bool
    ) -> list[EncodeBuffer]:
        """Returns the buffers in which ``spans`` are sent with ``codec``."""
        if not spans:
            return []
        self.check_momentum(codec)
        feedback, first = self.options.feedback, next(iter(spans))
        carries = pays or not isinstance(codec, Uncompressed)
        if (
            feedback is not None
            and update.residuals is None
            and (carries or feedback.has_any_residual(spans))
        ):
            update.residuals, update.velocities = self.residuals(feedback, call.device)
        rate, decay = (1.0, 1.0) if pays else self.rule(codec)
        step = when.since if feedback is None else feedback.step(first)

        def segment(some: Spans) -> Segment:
            name, (start, _) = next(iter(some.items()))
            seeds = f"{name} {start}" if start else name, when.round, step, call.rank
            return Segment(update, some, codec, call.device, seeds, carries, rate, decay)

        if self.options.low_rank and carries and not pays:
            from dance.local_sgd.low_rank import factored

            return factored(spans, update.weights, self.options.low_rank, segment, call.buffer_numel)
        return [segment(some) for some in update.cut(spans, codec, call.buffer_numel)]

    def residuals(self, feedback: ErrorFeedback, device: torch.device) -> tuple[Vector, Vector | None]:
        """Returns the residuals of all trained parameters, and their velocities if there is a momentum."""
        shapes, spans = tuple(each.shape for each in self.tensors.values()), self.start.spans
        found = Residual(feedback, (*self.tensors,), shapes, device)
        return Vector(spans, found.values), Vector(spans, found.velocity) if feedback.momentum else None

    def rule(self, codec: Codec) -> tuple[float, float]:
        """Returns the outer learning rate and the residual decay for ``codec``."""
        decay = self.options.decay
        if not isinstance(codec, SPARSE) or not self._is_ruled() or self.options.folds:
            return 1.0, 1.0 if decay is None else decay
        decay, world = decay_of(codec) if decay is None else decay, self.placement.senders()
        if adds_again(codec, world):
            return rate_of(for_two_hops(codec, world), decay, hops=2), decay
        return rate_of(codec, decay, hops=1), decay

    def _is_ruled(self) -> bool:
        """Returns whether rate and decay depend on the codec; not if an old snapshot has set a momentum."""
        options = self.options
        return (
            options.has_rule and (options.feedback is not None or options.folds) and not self._has_momentum()
        )

    def _has_momentum(self) -> bool:
        return any(group.get("momentum") for group in self.outer_optimizer.param_groups)

    def is_exact(self) -> bool:
        """Returns whether one round moves all ranks to their mean, with at least the precision of int8."""
        codec = self.options.codec
        fine = isinstance(codec, Codec) and codec.packet_nbytes(CHUNK_NUMEL) >= CHUNK_NUMEL
        return fine and not self.options.low_rank and not self._has_momentum()

    def check_momentum(self, codec: object) -> None:
        """Warns once if ``codec`` is a sparse one and the outer optimizer has momentum."""
        if self._has_momentum() and isinstance(codec, SPARSE) and not self.warned:
            self.warned = True
            warn(
                f"{codec} sends its residuals many rounds late, and outer momentum amplifies them: training "
                "gets worse or diverges; leave outer_optimizer out, or use a dense codec"
            )

    def apply(self, message: Message) -> None:
        """Waits for ``message`` and completes its outer step, unless the ranks' notes differed (refused).

        Raises:
            NonFiniteError: At all ranks, if any rank's weights were not finite.
        """
        update, spans = message.update, message.spans
        assert update is not None
        try:
            message.wait()
        except BaseException:
            self.model.touched.update(spans)
            raise
        self.placement.bytes_sent += message.bytes_sent
        self.placement.raw_bytes += message.raw_bytes
        if message.failed or message.refused:
            self.model.touched.update(spans)
            if message.failed:
                raise NonFiniteError(message.failed)
            return
        self.skipped, self.landed = False, self.landed + 1
        if message.is_new:
            self.resumed = None
        if self.options.feedback is not None:
            self.options.feedback.count_all(spans)
        if update.means is not None:
            self._outer_step(update, update.means)
        if message.samples:
            message.samples += (spread(self.start.pieces(spans)),)
        if update.before is not None:
            # Layers may have been replaced or resized since; the next message deals with those.
            update.weights = self.model.weights()
            update.keep_progress(self.fitting(spans))
        self._apply_buffers(message, late=update.before is not None)
        message.work_s = max(message.work_s, sum(update.seconds))

    def _outer_step(self, update: Update, means: Vector) -> None:
        """Takes the outer step of a message whose ``means`` were buffered until it was complete."""
        update.means = None
        if update.outer:
            for some in cut(means.spans, CHUNK_NUMEL):
                span = 0, count(some)
                Segment(update, some, EXACT, self.model.device).store(span, means.pieces(some).gather(span))
            return
        for name, mean in means.by_name().items():
            self.tensors[name].grad = mean.view_as(self.tensors[name])
        values = self.start.values
        version = None if values.is_inference() else values._version
        self.outer_optimizer.step()
        self.skipped = version is not None and values._version == version
        for start in self.tensors.values():
            start.grad = None
        if update.before is None:
            copy({name: update.weights[name] for name in means.spans}, self.tensors)

    def _apply_buffers(self, message: Message, *, late: bool) -> None:
        agreed = {}
        if message.buffer_means is not None:
            now = self.model.statistics()
            for name, flat in message.buffer_means.by_name().items():
                sent = message.buffers[name]
                mean = flat.view_as(sent).to(sent.device)
                agreed[name] = mean.to(sent.dtype)
                if name in now and now[name].shape == sent.shape:
                    own = now[name]
                    with torch.inference_mode(own.is_inference()):
                        own.copy_((own.to(mean) - sent.float()) + mean if late else mean)
        # These parameters may have changed during a delay, so the next message compares them again.
        self.model.agree([] if late else message.frozen, agreed)
