"""`Averager`: sends one message of local SGD and applies its outer step."""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping
from functools import partial
from typing import Any

import torch

from dance.codecs import SPARSE, Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.model_tensors import digest
from dance.distributed.toolkit import EXACT, EncodeBuffer, Residual
from dance.errors import NonFiniteError
from dance.local_sgd.low_rank import Factors, matrices
from dance.local_sgd.message import Message
from dance.local_sgd.model import Survey
from dance.local_sgd.outer import is_elementwise, rebind
from dance.local_sgd.placement import Placed
from dance.local_sgd.realign import realign
from dance.local_sgd.rule import decay_of, rate_of
from dance.local_sgd.snapshot import renamed_residuals
from dance.local_sgd.streamed import Note, StreamedMean
from dance.local_sgd.update import Segment, Update
from dance.local_sgd.vectors import Spans, Vector, copy, count, cut, pieces_of, sample, whole
from dance.plan import CHUNK_NUMEL, adds_again, for_two_hops

SAMPLE_NUMEL = 1 << 12  # size of the sample of weights on which warnings are based


class Averager(Placed):
    """Holds the start (the shared weights of the last outer step) and sends updates when `LocalSGD` asks."""

    codec: Any
    decay: float | None
    feedback: ErrorFeedback | None
    outer_optimizer: torch.optim.Optimizer
    round: int
    raw_bytes: int
    _since: int  # inner steps taken in this round
    _trained: set[str]  # parameters that were trainable in at least one step since they were last sent
    _has_rule: bool  # whether the outer optimizer is the default one

    # Defaults, also for pickles of earlier versions.
    _atomic = False  # whether a message must change nothing until all of it has arrived
    _in_lockstep = False  # whether all ranks must have taken equally many steps when they send
    _low_memory = _folds = _owns_feedback = _skipped = _warned = False
    _low_rank: int | None = None
    _landed = 0  # number of messages applied
    _resumed: tuple[int, int] | None = None  # digest and step of a loaded start, until ranks compare them
    _room: torch.Tensor | None = None  # buffer for the copy of the weights in a delayed message

    def _whole(self) -> Spans:
        """Returns the spans of the whole, unsharded model; they are the same at all ranks."""
        spans = self._start_vector.spans
        return {name: (0, self._model.numel(name)) for name in spans} if self._sharded else spans

    def _sizes(self) -> list[int]:
        return [math.ceil(stop * self._share()) for _, stop in self._whole().values()]

    def _own(self, part: Spans) -> Spans:
        """Returns the spans of this rank's tensors that correspond to a part of `_whole`."""
        if not self._sharded:
            return part
        sizes = {name: (self._start[name].numel(), max(1, self._model.numel(name))) for name in part}
        return {k: (part[k][0] * own // of, part[k][1] * own // of) for k, (own, of) in sizes.items()}

    def _make_start(self, values: Mapping[str, torch.Tensor]) -> None:
        """Allocates the start of the trained parameters, as a copy of ``values``."""
        weights, dtype = self._model.weights(), torch.bfloat16 if self._low_memory else torch.float32
        self._start_vector = Vector.empty(whole(weights), self._model.device, dtype)
        self._start = {k: v.view(weights[k].shape) for k, v in self._start_vector.by_name().items()}
        copy(self._start, values)
        self._origin = self._sample(self._start_vector)  # baseline for measuring how far training has moved

    def _sample(self, vector: Vector) -> torch.Tensor:
        return sample(vector.pieces(vector.spans), SAMPLE_NUMEL)

    def _inference_mode(self) -> torch.inference_mode:
        return torch.inference_mode(any(each.is_inference() for each in self._model.trained.values()))

    def _update(self) -> Update:
        update = Update(weights=self._model.weights(), start=self._start_vector, feedback=self.feedback)
        outer = self.outer_optimizer
        if is_elementwise(outer):
            update.outer = dict(outer.param_groups[0])
            if update.outer["momentum"]:
                update.momenta = {name: outer.momentum_buffer(each) for name, each in self._start.items()}
        return update

    def _changed(self, update: Update, spans: Spans) -> Spans:
        """Returns those of ``spans`` that an inner step may have changed, or that differ from the start."""

        def differs(one: Spans) -> bool:
            weights, start = pieces_of(update.weights, one), update.start.pieces(one)
            pairs = ((weights.gather(span), start.gather(span)) for span in weights.spans())
            return not all(torch.equal(own, common.to(own.dtype)) for own, common in pairs)

        return {k: span for k, span in spans.items() if k in self._trained or differs({k: span})}

    def _is_ready(self, survey: Survey) -> bool:
        """Returns whether a message can be sent without first agreeing on the model."""
        loaded = self._model.loaded
        for name in [k for k, v in loaded.items() if torch.equal(v, self._start[k].to(v))]:
            del loaded[name]
        return survey.settled and not loaded and all(v.isfinite().all() for v in survey.buffers.values())

    def _send(self, part: Spans, *, buffers: bool, delay: int = 0, codec: Any = None) -> Message:
        """Starts to average the changed tensors of ``part`` and, if ``buffers`` is set, the changed buffers.

        With a ``delay`` the weights are copied and sent by the group's background thread. A ``codec``
        replaces the usual one for this message, which then includes the full residuals.
        """
        survey, device = self._model.survey(buffers=buffers), self._model.device
        ready, update = self._is_ready(survey), self._update()
        spans = self._changed(update, self._own(part)) if ready else {}
        message = Message(spans, update, steps=delay, frozen=[*survey.moved], is_new=True)
        staged = self._atomic or not is_elementwise(self.outer_optimizer)
        if staged and spans:
            update.means = Vector.empty(spans, device)
        if delay:
            update.before = self._copy_of(update, spans)
        if self.feedback is not None:
            self.feedback.undo = staged if self._owns_feedback else self.feedback.undo
            self.feedback.begin_step()
        # A policy sees the sizes of the whole part: unlike the changed spans, these are equal at all ranks.
        sizes = {name: stop - start for name, (start, stop) in part.items()}
        options: dict[str, Any] = {"device": device, "feedback": self.feedback, "two_hops": self._is_ruled()}
        options |= {"group": self._everyone(), "levels": self._levels(), "sharded": self._sharded}
        call = StreamedMean("local_sgd", sizes, codec or self.codec, **options)
        update.folds = self._folds and codec is None
        encoded: list[EncodeBuffer] = []
        for names, each in call.codecs:
            # Replicas within a site stay equal only if they share no packet with shards.
            for alike in self._model.by_sharding(names) if self._sharded else [names]:
                some = {name: spans[name] for name in alike if name in spans}
                encoded += self._segments(update, some, each, call, pays=codec is not None)
        if ready and survey.buffers:
            message.buffers = {name: each.to(device, copy=True) for name, each in survey.buffers.items()}
            message.buffer_means = Vector.of(whole(message.buffers), message.buffers, call.device)
            encoded.append(EncodeBuffer(EXACT, message.buffer_means.values))
        shapes = [(name, tuple(each.shape)) for name, each in message.buffers.items()]
        codecs = [str(each) for _, each in call.codecs]
        said = (self._position(), self._resumed, spans, shapes, survey.moved, codecs) if ready else None
        kind = part, spans, shapes, codecs, codec is None, self._low_rank, update.folds, not update.residuals
        note = Note(kind, said, partial(update.is_finite, spans), partial(update.unchecked, spans))
        self._trained.difference_update(spans)
        numel = count(spans) + count(whole(message.buffers))
        message.works = [call.start(encoded, note, numel=numel, wait=not delay)]
        return message

    def _position(self) -> dict[str, Any]:
        return {"round": self.round} | ({"steps into the round": self._since} if self._in_lockstep else {})

    def _copy_of(self, update: Update, spans: Spans) -> Vector:
        """Returns a copy of ``spans`` of the weights, in a buffer that all messages reuse."""
        numel, device = count(spans), self._model.device
        if (
            self._room is None
            or self._room.device != device
            or not numel <= len(self._room) <= 2 * numel + 64
        ):
            self._room = None  # frees it first
            self._room = torch.empty(numel, dtype=torch.float32, device=device)
        with update.computing():
            if numel:
                pieces_of(update.weights, spans).copy_to(self._room[:numel])
        return Vector(spans, self._room[:numel])

    def _segments(
        self, update: Update, spans: Spans, codec: Codec, call: StreamedMean, *, pays: bool
    ) -> list[EncodeBuffer]:
        """Returns the buffers in which ``spans`` are sent with ``codec``."""
        if not spans:
            return []
        self._check_momentum(codec)
        feedback, first = self.feedback, next(iter(spans))
        carries = pays or not isinstance(codec, Uncompressed)
        if (
            feedback is not None
            and update.residuals is None
            and (carries or feedback.has_any_residual(spans))
        ):
            update.residuals, update.velocities = self._residuals(feedback, call.device)
        rate, decay = (1.0, 1.0) if pays else self._rule(codec)
        step, rank = self._since if feedback is None else feedback.step(first), call.rank

        def segment(some: Spans) -> Segment:
            name, (start, _) = next(iter(some.items()))
            seeds = f"{name} {start}" if start else name, self.round, step, rank
            return Segment(update, some, codec, call.device, seeds, carries, rate, decay)

        if not self._low_rank or pays or not carries:
            return [segment(some) for some in update.cut(spans, codec, call.buffer_numel)]
        blocks = [*matrices(spans, update.weights, self._low_rank)]
        factored = [Factors(segment(some), columns, self._low_rank) for some, columns in blocks if columns]
        # Leftover rows of a tensor at the edge of a part are not adjacent, so each is a buffer of its own.
        rest: list[Spans] = [{}]
        for some in (some for some, columns in blocks if not columns):
            if some.keys() & rest[-1].keys():
                rest.append({})
            rest[-1] |= some
        return [*factored, *(segment(some) for each in rest for some in cut(each, call.buffer_numel))]

    def _residuals(self, feedback: ErrorFeedback, device: torch.device) -> tuple[Vector, Vector | None]:
        """Returns the residuals of all trained parameters, and their velocities if there is a momentum."""
        found = Residual(
            feedback, (*self._start,), tuple(each.shape for each in self._start.values()), device
        )
        spans = self._start_vector.spans
        return Vector(spans, found.values), Vector(spans, found.velocity) if feedback.momentum else None

    def _rule(self, codec: Codec) -> tuple[float, float]:
        """Returns the outer learning rate and the residual decay for ``codec``."""
        if not self._is_ruled() or self._folds:
            return 1.0, 1.0 if self.decay is None else self.decay
        decay, world = decay_of(codec) if self.decay is None else self.decay, self._senders()
        if adds_again(codec, world):
            return rate_of(for_two_hops(codec, world), decay, hops=2), decay
        return rate_of(codec, decay, hops=1), decay

    def _is_ruled(self) -> bool:
        """Returns whether rate and decay depend on the codec; not if an old snapshot has set a momentum."""
        return self._has_rule and (self.feedback is not None or self._folds) and not self._has_momentum()

    def _has_momentum(self) -> bool:
        return any(group.get("momentum") for group in self.outer_optimizer.param_groups)

    def _check_momentum(self, codec: Codec) -> None:
        """Warns once if ``codec`` is a sparse one and the outer optimizer has momentum."""
        if self._has_momentum() and isinstance(codec, SPARSE) and not self._warned:
            self._warned = True
            warnings.warn(
                f"local_sgd: {codec} sends its residuals many rounds late, and outer momentum amplifies "
                "them: training gets worse or diverges; leave outer_optimizer out, or use a dense codec",
                stacklevel=3,
            )

    def _land(self, message: Message) -> None:
        """Waits for ``message`` and completes its outer step, unless the ranks' notes differed (refused).

        Raises:
            NonFiniteError: At all ranks, if any rank's weights were not finite.
        """
        update, spans = message.update, message.spans
        assert update is not None
        try:
            message.wait()
        except BaseException:
            self._trained.update(spans)
            raise
        self.bytes_sent += message.bytes_sent
        self.raw_bytes += message.raw_bytes
        if message.failed or message.refused:
            self._trained.update(spans)
            if message.failed:
                raise NonFiniteError(message.failed)
            return
        self._skipped, self._landed = False, self._landed + 1
        if message.is_new:
            self._resumed = None
        if self.feedback is not None:
            self.feedback.count_all(spans)
        if update.means is not None:
            self._outer_step(update, update.means)
        if update.before is not None:
            # Layers may have been replaced or resized since; the next message deals with those.
            update.weights = self._model.weights()
            update.keep_progress({k: v for k, v in spans.items() if self._fits(update.weights[k], k)})
        self._land_buffers(message, late=update.before is not None)
        message.work_s = max(message.work_s, sum(update.seconds))

    def _fits(self, weight: torch.Tensor, name: str) -> bool:
        return (weight.shape, weight.device) == (self._start[name].shape, self._start[name].device)

    def _outer_step(self, update: Update, means: Vector) -> None:
        """Takes the outer step of a message whose ``means`` were buffered until it was complete."""
        update.means = None
        if update.outer:
            for some in cut(means.spans, CHUNK_NUMEL):
                span = 0, count(some)
                Segment(update, some, EXACT, self._model.device).store(span, means.pieces(some).gather(span))
            return
        for name, mean in means.by_name().items():
            self._start[name].grad = mean.view_as(self._start[name])
        values = self._start_vector.values
        version = None if values.is_inference() else values._version
        self.outer_optimizer.step()
        self._skipped = version is not None and values._version == version
        for start in self._start.values():
            start.grad = None
        if update.before is None:
            copy({name: update.weights[name] for name in means.spans}, self._start)

    def _land_buffers(self, message: Message, *, late: bool) -> None:
        agreed = {}
        if message.buffer_means is not None:
            now = self._model.statistics()
            for name, flat in message.buffer_means.by_name().items():
                sent = message.buffers[name]
                mean = flat.view_as(sent).to(sent.device)
                agreed[name] = mean.to(sent.dtype)
                if name in now and now[name].shape == sent.shape:
                    own = now[name]
                    with torch.inference_mode(own.is_inference()):
                        own.copy_((own.to(mean) - sent.float()) + mean if late else mean)
        # These parameters may have changed during a delay, so the next message compares them again.
        self._model.agree([] if late else message.frozen, agreed)

    def _realign(self) -> None:
        """Makes the ranks agree on the current parameters and buffers, after a refused message."""
        model, before, update = self._model, self._start, self._update()
        known = {k: span for k, span in update.start.spans.items() if self._fits(update.weights[k], k)}
        position = self._position() | {"start": f"digest {digest(update.start.values):014x}"}
        if not self._atomic:  # a node that joins has loaded nothing
            position["step at the resume"] = None if self._resumed is None else self._resumed[1]
        found = realign(model, {*self._changed(update, known)}, position, self._group)
        self.bytes_sent += found.bytes_sent
        self._trained, self._resumed = found.changed, None
        model.track(found.trained, found.frozen)
        model.agree_on_all()
        model.loaded = {}
        kept = {name: before[old] for name, old in found.former.items()}
        same = [*found.trained] == [*before] == [*found.former.values()]
        if not same or self._start_vector.values.device != model.device:
            self._make_start(model.weights() | kept)
            rebind(self.outer_optimizer, kept, self._start)
        if found.loaded:
            copy({name: self._start[name] for name in found.loaded}, found.loaded)
            self._trained |= found.loaded.keys()
            self._origin = self._sample(self._start_vector)
        owing = {name: old for name, old in found.former.items() if name not in found.loaded}
        if self.feedback is not None and owing != {name: name for name in before}:
            self.feedback.load_state_dict(renamed_residuals(self.feedback.state_dict(), owing))


def as_codec(given: Any) -> Any:
    """Parses a codec string; returns "auto", a policy, a codec and None unchanged."""
    return to_codec(given) if isinstance(given, str) and given != "auto" else given
