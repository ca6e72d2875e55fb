"""`SharedModel`: the weights that all ranks share. It sends a rank's update, and applies the mean of all."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from dance.codecs import Codec, Uncompressed
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.sparse import SPARSE
from dance.distributed.engine.buffers import EXACT, EncodeBuffer
from dance.distributed.engine.pieces import span_numel_for
from dance.distributed.engine.residuals import Residual
from dance.errors import NonFiniteError
from dance.local_sgd.low_rank import make_low_rank_buffers
from dance.local_sgd.masks import find_newly_pruned, find_suspects
from dance.local_sgd.message import Message, Note
from dance.local_sgd.model import Survey
from dance.local_sgd.model_buffers import add_buffers, apply_buffer_means
from dance.local_sgd.outer import OuterSGD, choose_decay, choose_outer_rate, rebind
from dance.local_sgd.placement import Placement
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shards import group_by_sharding
from dance.local_sgd.streamed import StreamedMean
from dance.local_sgd.update import Segment, Update
from dance.local_sgd.vectors import (
    Spans,
    Vector,
    copy_tensors,
    count_elements,
    make_full_spans,
    sample,
    select_flagged,
    split_spans,
    view_spans,
)
from dance.lowrank.precision import is_fine, refine
from dance.plan import CHUNK_NUMEL, adds_again, for_two_hops

_MAX_STEP = 0.5  # relative to the norm of the weights
_COPY_SLACK_NUMEL = 64  # a copy buffer is reused if it exceeds twice the needed size by at most this


@dataclass(kw_only=True)
class Options:
    """How updates are compressed and applied; most are arguments of `LocalSGD`.

    Attributes:
        make_outer: Makes the outer optimizer.
        has_default_outer: Whether that is the default one, whose learning rate depends on the codec.
        owns_feedback: Whether ``feedback`` was made for this model, and not given by the user.
        folds_errors: Whether encoding errors stay in the weights, instead of in residuals.
        has_members: Whether nodes may be lost, so that a message must change nothing until it is complete.
    """

    codec: Any
    make_outer: Callable[[list[torch.Tensor]], torch.optim.Optimizer]
    has_default_outer: bool = False
    sync_codec: Codec | None = None
    low_rank: int | None = None
    feedback: ErrorFeedback | None = None
    owns_feedback: bool = False
    low_memory: bool = False
    folds_errors: bool = False
    has_members: bool = False


class SharedModel:
    """Holds the start: the shared weights after the last outer step, at first a copy of ``values``.

    Attributes:
        start: The start as one vector; ``tensors`` are its views, which the outer optimizer changes.
        weight: The factor of this rank's change in the mean; those of all ranks have a mean of 1.
        num_applied: The number of messages applied.
        has_unapplied: Whether the latest message was sent but not applied; its residuals are provisional.
        has_skipped_step: Whether the outer optimizer skipped its last step.
        has_folded_errors: Whether the weights may hold encoding errors.
        resume_point: Digest and step of a loaded start, until the ranks have compared them.
        masked_names: The parameters that all ranks mask, and send in a fine codec.
        judged_names: Those that this rank has suspected of that, and has reported to the others.
    """

    masked_names: frozenset[str] = frozenset()
    judged_names: frozenset[str] = frozenset()

    def __init__(self, placement: Placement, options: Options, values: Mapping[str, torch.Tensor]) -> None:
        self.model = placement.model
        self.placement = placement
        self.options = options
        self.weight = 1.0
        self.num_applied = 0
        self.has_unapplied = False
        self.has_skipped_step = False
        self.has_folded_errors = False
        self.resume_point: tuple[int, int] | None = None
        self._copy_buffer: torch.Tensor | None = None  # for the weights of a delayed message
        with self.model.inference_mode():
            self._allocate(values)
        self.outer_optimizer = options.make_outer(list(self.tensors.values()))

    def _allocate(self, values: Mapping[str, torch.Tensor]) -> None:
        """Makes a start for the trained parameters, and fills it with ``values``."""
        weights = self.model.weights()
        dtype = torch.bfloat16 if self.options.low_memory else torch.float32
        self.start = Vector.empty(make_full_spans(weights), self.model.device, dtype)
        self.tensors = {name: flat.view(weights[name].shape) for name, flat in self.start.by_name().items()}
        copy_tensors(self.tensors, values)

    def reallocate(self, values: Mapping[str, torch.Tensor], kept_starts: Mapping[str, torch.Tensor]) -> None:
        """Makes a start for the model's present parameters, and fills it with ``values``.

        ``kept_starts`` are the tensors of the old start whose state in the outer optimizer carries over.
        """
        self._allocate(values)
        rebind(self.outer_optimizer, kept_starts, self.tensors)

    def spans(self) -> Spans:
        """Returns the spans of the whole, unsharded model; they are the same at all ranks."""
        if not self.placement.sharded:
            return self.start.spans
        return {name: (0, self.model.numel(name)) for name in self.start.spans}

    def to_shard_spans(self, part: Spans) -> Spans:
        """Returns the spans of this rank's shards that correspond to a part of `spans`."""
        if not self.placement.sharded:
            return part
        shard_spans = {}
        for name, (start, stop) in part.items():
            shard_numel = self.tensors[name].numel()
            full_numel = max(1, self.model.numel(name))
            shard_spans[name] = (start * shard_numel // full_numel, stop * shard_numel // full_numel)
        return shard_spans

    def select_fitting(self, spans: Spans) -> Spans:
        """Returns those of ``spans`` whose parameters still have the shape and the device of their start."""
        weights = self.model.weights(spans)
        fitting_spans = {}
        for name, span in spans.items():
            start = self.tensors[name]
            if weights[name].shape == start.shape and weights[name].device == start.device:
                fitting_spans[name] = span
        return fitting_spans

    def select_changed(self, spans: Spans) -> Spans:
        """Returns those of ``spans`` that an inner step may have changed, or that differ from the start."""
        touched = self.model.touched
        differs = {name: self._differs({name: span}) for name, span in spans.items() if name not in touched}
        changed_names = touched | select_flagged(differs)
        return {name: span for name, span in spans.items() if name in changed_names}

    def _differs(self, spans: Spans) -> torch.Tensor:
        """Returns whether any weight differs from its start, as a tensor."""
        weights = view_spans(self.model.weights(spans), spans)
        start = self.start.pieces(spans)
        differs = self.start.values.new_zeros((), dtype=torch.bool)
        for span in weights.spans(span_numel_for(differs.device)):
            values = weights.gather(span)
            differs |= (values != start.gather(span).to(values.dtype)).any()
        return differs

    def is_elementwise(self) -> bool:
        """Returns whether the outer step may be taken span by span, without calling the optimizer."""
        outer = self.outer_optimizer
        has_hooks = outer._optimizer_step_pre_hooks or outer._optimizer_step_post_hooks
        has_known_step = type(outer) is OuterSGD and "step" not in vars(outer)
        return has_known_step and not has_hooks and len(outer.param_groups) == 1

    def make_update(self, spans: Spans) -> Update:
        """Returns the vectors that a message of ``spans`` reads and changes."""
        update = Update(
            spans=spans,
            weights=self.model.weights(spans),
            start=self.start,
            feedback=self.options.feedback,
            factor=self.weight,
        )
        outer = self.outer_optimizer
        if isinstance(outer, OuterSGD) and self.is_elementwise():
            update.outer_settings = dict(outer.param_groups[0])
            if update.outer_settings["momentum"]:
                update.momenta = {name: outer.momentum_buffer(start) for name, start in self.tensors.items()}
        return update

    def send(
        self, part: Spans, schedule: Schedule, *, buffers: bool, delay: int = 0, codec: Codec | None = None
    ) -> Message:
        """Starts to average the changed tensors of ``part`` and, if ``buffers`` is set, the changed buffers.

        With a ``delay`` the weights are copied and sent by the group's background thread. A ``codec``
        replaces the usual one for this message, which then includes the full residuals.
        """
        survey = self.model.survey(buffers=buffers, may_wait=not delay)
        follows_receipt = delay < schedule.delay
        is_ready = self._is_ready(survey) and not self._has_new_masks(part, follows_receipt=follows_receipt)
        # A rank that is not ready sends only its note, so that all refuse the message.
        spans = self.select_changed(self.to_shard_spans(part)) if is_ready else {}
        update = self._begin_update(spans, is_delayed=delay > 0)
        update.folds_errors = self.options.folds_errors and codec is None
        message = Message(
            update=update,
            steps_left=delay,
            flush_codec=codec,
            frozen_names=list(survey.changed_digests),
            is_new=True,
            ends_round=buffers,
        )
        if count_elements(spans):  # the statistics estimate from these how far the ranks drift apart
            message.cost.samples = (sample(update.view_sent_weights(spans)), sample(self.start.pieces(spans)))

        call = self._plan_call(part, codec)
        update.stream = call.stream  # the CUDA stream in which background threads compute
        encode_buffers: list[EncodeBuffer] = []
        for codec_spans, chosen_codec in self._divide_by_codec(spans, call):
            encode_buffers += self._make_segments(message, codec_spans, chosen_codec, call, schedule)
        if is_ready and survey.buffers:
            encode_buffers.append(add_buffers(message, survey.buffers, self.model.device, call.device))

        shapes = [(name, tuple(buffer.shape)) for name, buffer in message.buffers.items()]
        layout = (spans, shapes, [str(chosen) for _, chosen in call.codecs], sorted(self.masked_names))
        has_residuals = update.residuals is not None
        kind = (layout, part, codec is None, self.options.low_rank, update.folds_errors, has_residuals)
        position = (layout, schedule.position(), self.resume_point, survey.changed_digests)
        note = Note(update, kind, position if is_ready else None)

        self.model.touched.difference_update(spans)
        numel = count_elements(spans) + count_elements(make_full_spans(message.buffers))
        with message.cost.waits.measure(self.model.device):
            message.works = [call.start(encode_buffers, note, numel=numel, wait=not delay)]
        return message

    def _is_ready(self, survey: Survey) -> bool:
        """Returns whether a message can be sent without first agreeing on the model.

        It cannot if weights were loaded or replaced, if the set of parameters has changed, or if a changed
        buffer is not finite. Loaded weights that equal the start are forgotten here.
        """
        loaded_weights = self.model.loaded
        for name, weight in list(loaded_weights.items()):
            if torch.equal(weight, self.tensors[name].to(weight)):  # loading the start needs no agreement
                del loaded_weights[name]
        if loaded_weights or self.model.is_replaced or not survey.is_settled:
            return False
        is_finite = {name: buffer.isfinite().all() for name, buffer in survey.buffers.items()}
        return select_flagged(is_finite) == survey.buffers.keys()

    def list_suspects(self, names: Iterable[str]) -> set[str]:
        """Returns those of ``names`` that seem to be masked. A GPU's weights are read only at the start."""
        if self.placement.sharded:
            return set()
        checks_weights = self.model.device.type == "cpu" or self.num_applied == 0
        return find_suspects(
            self.model, names, self.tensors, self.judged_names, checks_weights=checks_weights
        )

    def is_coarse(self) -> bool:
        """Returns whether ordinary messages may change elements whose update is zero."""
        return bool(self.options.low_rank) or not is_fine(self.options.codec)

    def _has_new_masks(self, part: Spans, *, follows_receipt: bool) -> bool:
        """Returns whether the ranks must agree on masks before they send ``part``.

        With ``follows_receipt`` no step has followed the last delayed part, whose zeros may be a sparse
        codec's.
        """
        suspects = self.list_suspects(self.select_fitting(part))
        if self.is_coarse() and not follows_receipt and not suspects <= self.judged_names:
            return True
        return bool(suspects and find_newly_pruned(self.model, suspects, self.tensors))

    def _begin_update(self, spans: Spans, *, is_delayed: bool) -> Update:
        """Allocates the vectors that a message of ``spans`` needs, and begins a step of error feedback."""
        update = self.make_update(spans)
        defers_outer_step = self.options.has_members or not self.is_elementwise()
        if defers_outer_step and spans:
            update.means = Vector.empty(spans, self.model.device)
        if is_delayed:
            update.weights_copy = self._copy_weights(update)
        feedback = self.options.feedback
        if feedback is not None:
            if self.options.owns_feedback:
                # `undo` backs up the residuals for a skipped step; only a deferred one can be skipped.
                feedback.undo = defers_outer_step
            feedback.begin_step()
        self.has_unapplied = True
        return update

    def _copy_weights(self, update: Update) -> Vector:
        """Returns a copy of the weights that are sent, in a buffer that all messages reuse."""
        numel = count_elements(update.spans)
        device = self.model.device
        if self._copy_buffer is not None:
            has_suitable_size = numel <= len(self._copy_buffer) <= 2 * numel + _COPY_SLACK_NUMEL
            if not has_suitable_size or self._copy_buffer.device != device:
                self._copy_buffer = None  # frees it before the next one is allocated
        if self._copy_buffer is None:
            self._copy_buffer = torch.empty(numel, dtype=torch.float32, device=device)
        values = self._copy_buffer[:numel]
        if numel:
            with update.computing():  # times the block, and selects its stream and inference mode
                view_spans(update.weights, update.spans).copy_to(values)
        return Vector(update.spans, values)

    def _plan_call(self, part: Spans, codec: Codec | None) -> StreamedMean:
        """Returns the all-reduce of ``part``, with its codecs chosen."""
        # A policy sees the sizes of the whole part: unlike the changed spans, these are equal at all ranks.
        sizes = {name: stop - start for name, (start, stop) in part.items()}
        return StreamedMean(
            sizes,
            self.options.codec if codec is None else codec,
            placement=self.placement,
            device=self.model.device,
            feedback=self.options.feedback,
            # This allows a sparse sum to be encoded again, which `choose_rate_and_decay` accounts for.
            two_hops=self._step_depends_on_codec(),
        )

    def _divide_by_codec(self, spans: Spans, call: StreamedMean) -> Iterator[tuple[Spans, Codec]]:
        """Yields the subsets of ``spans`` that may share packets, each with its codec."""
        for names, codec in call.codecs:
            # Replicas within a site stay equal only if they share no packet with shards.
            name_groups = group_by_sharding(self.model, names) if self.placement.sharded else [names]
            for group_names in name_groups:
                group_spans = {name: spans[name] for name in group_names if name in spans}
                masked_spans = {
                    name: group_spans.pop(name) for name in sorted(self.masked_names & group_spans.keys())
                }
                if group_spans:
                    yield group_spans, codec
                if masked_spans:
                    yield masked_spans, refine(codec)

    def _make_segments(
        self, message: Message, spans: Spans, codec: Codec, call: StreamedMean, schedule: Schedule
    ) -> list[EncodeBuffer]:
        """Returns the buffers in which the all-reduce ``call`` sends ``spans`` with ``codec``."""
        update = message.update
        flushes = message.flush_codec is not None
        uses_residuals = flushes or not isinstance(codec, Uncompressed)  # otherwise they are dropped
        rate, decay = (1.0, 1.0) if flushes else self.choose_rate_and_decay(codec)
        step = schedule.steps_in_round
        feedback = self.options.feedback
        if feedback is not None:
            step = feedback.step(next(iter(spans)))  # how often the first tensor was sent
            if update.residuals is None and (uses_residuals or feedback.has_any_residual(spans)):
                update.residuals, update.velocities = self.residuals(feedback, call.device)

        def make_segment(segment_spans: Spans) -> Segment:
            """Returns the segment of these spans, with a seed that no other segment or message has."""
            segment = Segment(
                update, segment_spans, codec, call.device, keeps_errors=uses_residuals, rate=rate, decay=decay
            )
            if call.has_large_packets:
                segment.is_one_chunk = True  # the transport must not divide packets that are sized for GPUs
            # These four determine the random numbers of the codec.
            name, (start, _) = next(iter(segment_spans.items()))
            segment.key = f"{name} {start}" if start else name
            segment.seed = schedule.round
            segment.step = step
            segment.rank = call.rank
            return segment

        if self.options.low_rank and uses_residuals and not flushes and self.masked_names.isdisjoint(spans):
            return make_low_rank_buffers(
                spans, update.weights, self.options.low_rank, make_segment, call.buffer_numel
            )
        return [
            make_segment(segment_spans)
            for segment_spans in update.split_into_segments(spans, codec, call.buffer_numel)
        ]

    def residuals(self, feedback: ErrorFeedback, device: torch.device) -> tuple[Vector, Vector | None]:
        """Returns the residuals of all trained parameters, and their velocities if there is a momentum."""
        shapes = tuple(start.shape for start in self.tensors.values())
        residual = Residual(feedback, tuple(self.tensors), shapes, device)
        velocities = Vector(self.start.spans, residual.velocity) if feedback.momentum else None
        return Vector(self.start.spans, residual.values), velocities

    def choose_rate_and_decay(self, codec: Codec) -> tuple[float, float]:
        """Returns the outer learning rate and the residual decay for ``codec``.

        The residuals of a sparse codec decay, and a higher rate compensates for the lost part.
        """
        if not isinstance(codec, SPARSE) or not self._step_depends_on_codec() or self.options.folds_errors:
            return 1.0, 1.0
        decay = choose_decay(codec)
        world = self.placement.num_senders()
        if adds_again(codec, world):  # the sum is encoded a second time
            return choose_outer_rate(for_two_hops(codec, world), decay, hops=2), decay
        return choose_outer_rate(codec, decay, hops=1), decay

    def _step_depends_on_codec(self) -> bool:
        """Returns whether rate and decay depend on the codec; not if an old snapshot has set a momentum."""
        keeps_errors = self.options.feedback is not None or self.options.folds_errors
        return self.options.has_default_outer and keeps_errors and not self._has_momentum()

    def _has_momentum(self) -> bool:
        """Returns whether the outer optimizer has momentum."""
        return any(group.get("momentum") for group in self.outer_optimizer.param_groups)

    def is_exact(self) -> bool:
        """Returns whether one round moves all ranks to their mean, with at least the precision of int8."""
        codec = self.options.codec
        is_built_in = isinstance(codec, Codec) and not codec.is_python  # the size of others is only a bound
        has_byte_per_element = is_built_in and codec.packet_nbytes(CHUNK_NUMEL) >= CHUNK_NUMEL
        return has_byte_per_element and not self.options.low_rank and not self._has_momentum()

    def is_far_from_start(self) -> bool:
        """Returns whether a sample of the weights has moved farther than one step of any optimizer would."""
        spans = self.select_fitting(self.start.spans)
        start = sample(self.start.pieces(spans))
        weights = sample(view_spans(self.model.weights(), spans))
        distance = (weights - start).norm()
        return bool(distance.isfinite() and distance > _MAX_STEP * start.norm() > 0.0)

    def apply(self, message: Message) -> None:
        """Waits for ``message`` and completes its outer step, unless the ranks' notes differed (refused).

        Raises:
            NonFiniteError: At all ranks, if any rank's weights were not finite.
        """
        update = message.update
        cost = message.cost
        try:
            message.wait()
        except BaseException:
            self.model.touched.update(update.spans)  # they must be sent again
            raise
        update.stream = None  # the rest belongs in the current stream, whichever thread applies it
        self.placement.bytes_sent += cost.bytes_sent
        self.placement.raw_bytes += cost.raw_bytes
        if message.nonfinite_error or message.is_refused:
            self.model.touched.update(update.spans)
            if message.nonfinite_error:
                raise NonFiniteError(message.nonfinite_error)
            return

        self.has_skipped_step = False
        self.num_applied += 1
        self.has_unapplied = False
        self.has_folded_errors = message.flush_codec is None
        if message.is_new:  # it is not from a snapshot, so its note has compared the resume point
            self.resume_point = None
        if update.feedback is not None:
            update.feedback.count_all(update.spans)  # advances `feedback.step` of each tensor that was sent
        if update.means is not None:
            self._take_outer_step(update, update.means)
        if self.has_skipped_step and message.is_delayed and update.feedback is not None:
            update.feedback.forget_step()  # restores the residuals from before the message
        if cost.samples:
            cost.samples += (sample(self.start.pieces(update.spans)),)
        if not self.model.is_replaced:  # otherwise the model no longer holds what was sent
            self._update_model(message)
        cost.work_s = sum(update.seconds)

    def _update_model(self, message: Message) -> None:
        """Moves the model's buffers to their means and, after a delay, its weights to the new start."""
        if message.is_delayed:
            # Layers may have been replaced or resized since; the next message deals with those.
            spans = self.select_fitting(message.update.spans)
            message.update.weights = self.model.weights(spans)
            # The weights keep what they have learned since they were sent.
            message.update.rebase_weights(spans, keeps_zeros=bool(self.list_suspects(spans)))
        buffer_means = apply_buffer_means(message, self.model)
        # Frozen parameters may have changed during a delay, so the next message compares them again.
        frozen_names = [] if message.is_delayed else message.frozen_names
        self.model.record_agreement(frozen_names, buffer_means)

    def _take_outer_step(self, update: Update, means: Vector) -> None:
        """Takes the outer step of a message whose ``means`` were kept until it was complete."""
        # Without these a segment applies what it is given, and leaves the error feedback as it is.
        update.means = None
        update.residuals = None
        update.velocities = None
        if not update.outer_settings:  # the optimizer is not elementwise
            self._call_outer_optimizer(means)
            if update.weights_copy is None:  # without a delay the weights follow at once
                copy_tensors({name: update.weights[name] for name in means.spans}, self.tensors)
            return
        for spans in split_spans(means.spans, update.span_numel):
            segment = Segment(update, spans, EXACT, self.model.device)
            full_span = (0, count_elements(spans))
            segment.store(full_span, means.pieces(spans).gather(full_span))  # takes the outer step

    def _call_outer_optimizer(self, means: Vector) -> None:
        """Steps the start with ``means`` as its gradients, and notes whether the optimizer skipped that."""
        for name, mean in means.by_name().items():
            self.tensors[name].grad = mean.view_as(self.tensors[name])
        values = self.start.values
        version = None if values.is_inference() else values._version
        self.outer_optimizer.step()
        self.has_skipped_step = version is not None and values._version == version
        for start in self.tensors.values():
            start.grad = None
