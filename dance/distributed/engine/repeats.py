"""A collective that repeats an earlier one reuses its checks and decisions, which outlast a small call.

Calls of CPU tensors over gloo in one level are remembered when they are made for the second time. `Auto` is
still asked for each synchronous call without feedback; other calls that ask a policy are not remembered.
"""

from __future__ import annotations

import time
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.engine.buffers import EXACT, make_placeholder
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.codec_choice import list_policies, plan_repeated_choice
from dance.distributed.engine.execution import (
    MAX_COPY_NUMEL,
    Execution,
    find_call_hierarchy,
    make_buffers,
    submit,
)
from dance.distributed.engine.group import GroupState, get_group_and_state
from dance.distributed.engine.pieces import FlatBuffer
from dance.distributed.engine.profiling import is_profiling
from dance.distributed.engine.request import Bundle, Request, join_bundles
from dance.distributed.engine.residuals import CallFeedback
from dance.distributed.engine.unawaited import keep_group
from dance.distributed.transports.direct import DirectCall, end_direct_call
from dance.distributed.transports.gloo.transport import Gloo
from dance.distributed.transports.gloo.whole import plan_whole_call
from dance.distributed.work import Work, call_when_done, capture_exception, copy_error
from dance.errors import DanceError, PeerError

if TYPE_CHECKING:
    from dance.distributed.engine.codec_choice import RepeatedChoice

_MAX_REPEATS = 1024  # of a group
_CPU = torch.device("cpu")
_DECIDED_STATS = ("collective", "algorithm", "codec", "world", "numel", "reason", "raw_bytes")
_PLAIN_TYPES = (torch.Tensor, torch.nn.Parameter)


@dataclass(slots=True)
class Call:
    """A call of a public function, with the options that all of them have.

    The function calls `repeat` if the call `is_known`. Otherwise it checks its arguments, and calls `submit`.
    """

    group: Any
    async_op: bool
    feedback: ErrorFeedback | None
    min_bytes: int
    seed: int | None
    nonfinite: str
    hierarchical: bool
    config: object = None
    tensors: Sequence[torch.Tensor] = ()
    state: Any = None
    _signature: Hashable = None
    _repeat: Any = None

    def is_known(self, tensors: Sequence[torch.Tensor], keys: Sequence[Any], *arguments: object) -> bool:
        """Looks the call up by its ``tensors``, inputs first, their ``keys``, and all other arguments."""
        if self.config is not None:
            raise ValueError(
                f"dance.distributed: expected config=None, got {self.config!r}; leave it out, or make this "
                "call with torch.distributed"
            )
        if is_profiling() or not (self.group is None or isinstance(self.group, dist.ProcessGroup)):
            return False
        self.tensors = tensors
        fields = [arguments, self.async_op, self.min_bytes, self.seed, self.nonfinite, self.hierarchical]
        try:
            self.group, self.state = get_group_and_state(self.group)
            fields += keys
            for x in tensors:
                fields += type(x), x.is_cpu, x.layout, x.dtype, x.shape
                fields += x.requires_grad, x.is_neg(), x.is_contiguous()
            if self.feedback is not None:
                fields += self.feedback.momentum, *map(self.feedback.codec_of, keys)
            signature = tuple(fields)
            self._repeat = self.state.repeats.get(signature)
        except (AttributeError, RuntimeError, TypeError, ValueError):
            return False  # the function's checks name the mistake, unless an argument only lacks a hash
        self._signature = signature
        if self.feedback is not None and isinstance(self._repeat, _DirectRepeat):  # it adds no residuals
            return not (self.state.residuals_in_use or self.feedback.has_any_residual(keys))
        return bool(self._repeat)

    def repeat(self) -> Work | None:
        """Executes a call that `is_known`; returns its `Work` if it is asynchronous."""
        work: Work | None = self._repeat.run(self)
        return work

    def submit(self, collective: str, inputs: Sequence[Bundle], **fields: Any) -> Work | None:
        """Executes the `Request` with these fields, and remembers its decisions if it was made before."""
        request = Request(
            collective=collective,
            inputs=inputs,
            async_op=self.async_op,
            feedback=self.feedback,
            min_bytes=self.min_bytes,
            seed=self.seed,
            nonfinite=self.nonfinite,
            hierarchical=self.hierarchical,
            **fields,
        )
        work = submit(request, self.group)
        if self._signature is not None and self._repeat is None:
            repeats = self.state.repeats
            if len(repeats) >= _MAX_REPEATS:
                repeats.clear()
            was_seen = self._signature in repeats
            repeats[self._signature] = (self._prepare(request) or False) if was_seen else None
        return work

    def _prepare(self, request: Request) -> _Repeat | _ChosenRepeat | None:
        template = _make_template(request, self.tensors)
        if template is None or not self.state.has_gloo or find_call_hierarchy(request, self.group):
            return None
        if policies := list_policies(request, self.state):
            chooser = plan_repeated_choice(policies[0], request, self.state)
            return None if chooser is None else _ChosenRepeat(template, chooser)
        is_constant = all(isinstance(bundle.codec, str | Codec | None) for bundle in request.inputs)
        return _make_repeat(template, self.state) if is_constant else None


class _Template(NamedTuple):
    """A request with placeholders, which take no memory, for its tensors."""

    request: Request
    positions: Mapping[int, int]  # in `Call.tensors`, by the id of the placeholder
    is_flat: bool  # whether a transport can work in the only input and output


def _make_template(request: Request, tensors: Sequence[torch.Tensor]) -> _Template | None:
    """Returns None for a request whose decisions cannot be reused."""
    if sorted(map(id, [*request.input_tensors(), *(request.outputs or ())])) != sorted({*map(id, tensors)}):
        return None  # a tensor has two roles, which the next call need not repeat
    if not all(type(x) in _PLAIN_TYPES and x.is_cpu and not x.is_complex() for x in tensors):
        return None
    # An op that is no constant may have a factor, which its hash ignores.
    if type(request.op) is dist.ReduceOp or (request.feedback is not None and request.feedback.momentum):
        return None
    is_flat = all(x.is_contiguous() and not (x.requires_grad or x.is_neg()) for x in tensors)
    is_flat = is_flat and len(request.results()) == 1
    if not is_flat and request.largest_numel() > MAX_COPY_NUMEL:
        return None
    placeholders = {id(x): torch.empty((), dtype=x.dtype, device=_CPU).expand(x.shape) for x in tensors}
    inputs = [replace(each, tensors=[placeholders[id(x)] for x in each.tensors]) for each in request.inputs]
    outputs = request.outputs and [placeholders[id(x)] for x in request.outputs]
    positions = {id(placeholder): index for index, placeholder in enumerate(placeholders.values())}
    return _Template(replace(request, inputs=inputs, outputs=outputs), positions, is_flat)


def _make_repeat(template: _Template, state: GroupState) -> _Repeat:
    execution = Execution(template.request, state)  # it decides, but sends nothing
    repeat = (_DirectRepeat if execution.is_direct else _EncodedRepeat)(template, execution)
    template.request.feedback = None  # which must not be kept alive
    return repeat


class _Repeat:
    """What an `Execution` has decided. ``stats`` are the fields of `CallStats` that follow from that."""

    def __init__(self, template: _Template, execution: Execution) -> None:
        self._request, positions, self._is_flat = template
        self._bundles = [join_bundles(execution.bundles, EXACT)] if execution.is_direct else execution.bundles
        self._keys = [key for bundle in self._bundles for key in bundle.keys]
        self._inputs = [[positions[id(x)] for x in bundle.tensors] for bundle in self._bundles]
        self._results = [positions[id(x)] for x in self._request.results()]
        self._is_read_only = execution.is_lossless_source()
        # Between pairs, an input within so many bytes of the output may be overwritten before it is read.
        is_pairwise = bool(self._request.recv_spans)
        self._reach = is_pairwise * self._request.largest_numel() * self._request.first_tensor.itemsize
        self._codecs = execution.work.codecs
        self.stats = {name: getattr(execution.stats, name) for name in _DECIDED_STATS}

    def run(self, call: Call, stats: CallStats | None = None, *, must_measure: bool = False) -> Work | None:
        raise NotImplementedError

    def _flatten(self, call: Call) -> tuple[list[torch.Tensor], torch.Tensor, Sequence[FlatBuffer]]:
        """Returns the vector of each bundle, that of the output, and the buffers to copy back."""
        tensors = call.tensors
        results: Sequence[FlatBuffer] = ()
        if self._is_flat:
            vectors = [x if x.ndim == 1 else x.view(-1) for x in tensors]
            vectors, out = vectors[:1], vectors[-1]
        else:
            results = [FlatBuffer([tensors[index] for index in inputs], _CPU) for inputs in self._inputs]
            vectors = [flat_input.values for flat_input in results]
            if self._request.outputs:
                results = [FlatBuffer([tensors[index] for index in self._results], _CPU, read=False)]
            out = results[0].values
        if self._reach and abs(vectors[0].data_ptr() - out.data_ptr()) < self._reach:
            vectors = [vectors[0].clone()]
        return vectors, out, () if self._is_read_only else results

    def _make_work(self, call: Call, stats: CallStats) -> Work:
        work = Work(stats, [call.tensors[index] for index in self._results])
        work.codecs = self._codecs
        return work


class _DirectRepeat(_Repeat):
    _direct: DirectCall | None = None

    def run(self, call: Call, stats: CallStats | None = None, *, must_measure: bool = False) -> Work | None:
        [x], out, results = self._flatten(call)
        direct = self._direct = self._direct or DirectCall(self._request, call.group, x, out)
        start_s = time.monotonic()
        pending = direct.start(call.group, x, out)
        stats = stats or CallStats(**self.stats)  # while the messages are in flight
        direct.count_bytes(stats)
        if call.feedback is not None:
            call.feedback.count_all(self._keys)
        end = partial(end_direct_call, call.state, stats, start_s, direct.divisor, out, results)
        if not call.async_op:
            _end_call(call.state, stats, end(pending))
            return None
        work = self._make_work(call, stats)
        state = call.state  # the callback must not hold the group
        call_when_done(pending, lambda done: state.end_call(work, end(done)))
        return work


class _EncodedRepeat(_Repeat):
    def __init__(self, template: _Template, execution: Execution) -> None:
        super().__init__(template, execution)
        request = self._request
        self._id = request.identify(self._keys)
        vectors = [make_placeholder(each.numel, request.first_tensor.dtype, _CPU) for each in self._bundles]
        buffers = make_buffers(request, self._bundles, vectors, None, [0] * len(vectors), rank=0)
        self._whole = plan_whole_call(execution.state.wire, request, self._id, buffers)

    def run(self, call: Call, stats: CallStats | None = None, *, must_measure: bool = False) -> Work | None:
        request = self._request
        state = call.state
        call_stats = stats or CallStats(**self.stats)
        number = state.calls = state.calls + 1
        feedback = None
        steps = [number] * len(self._bundles)
        if call.feedback is not None:
            feedback = CallFeedback(call.feedback, request, state, _CPU)
            steps = feedback.begin(self._bundles, in_order=True)
        vectors, out, results = self._flatten(call)

        def send() -> None:
            start_s = time.monotonic()
            try:
                buffers = make_buffers(request, self._bundles, vectors, feedback, steps, state.rank)
                if must_measure or not (self._whole and self._whole.run(number, buffers, out, call_stats)):
                    call_id = self._id._replace(number=number)
                    Gloo(state.wire, call_id, call_stats, must_measure=must_measure).run(
                        request, buffers, out
                    )
            finally:
                for result in results:
                    result.copy_back()
                call_stats.seconds = time.monotonic() - start_s

        if not call.async_op:
            _end_call(state, call_stats, state.worker.run(partial(capture_exception, send)))
            return None
        work = self._make_work(call, call_stats)
        if call.feedback is not None:
            state.residuals_in_use[work] = call.feedback, self._keys
        if not state.wire.waiters.is_interruptible:
            keep_group(work, call.group, state.worker)
        state.worker.submit(lambda: state.end_call(work, capture_exception(send)))
        return work


def _end_call(state: GroupState, stats: CallStats, error: BaseException | None) -> None:
    """Ends a synchronous call, which needs no `Work`."""
    state.totals.add(stats, failed=error is not None)
    if error is not None:
        raise copy_error(error)


class _ChosenRepeat:
    """A `_Repeat` for each codec that a policy has chosen."""

    def __init__(self, template: _Template, chooser: RepeatedChoice) -> None:
        self._template = template
        self._chooser = chooser
        self._repeats: dict[Codec, _Repeat] = {}

    def run(self, call: Call) -> None:
        chooser = self._chooser
        choice = chooser.choose()
        chosen = self._repeats.get(choice.codec) or self._prepare(choice.codec, call.state)
        stats = CallStats(**chosen.stats)
        try:
            chosen.run(call, stats, must_measure=chooser.must_measure)
        except DanceError:
            with suppress(PeerError):  # the call's own error says more
                choice.sync_policy_stats(call.group, call.state)  # other ranks may have no error
            raise
        chooser.report(choice, stats)
        if chooser.must_measure:  # true of every call after which an exchange is due
            choice.sync_policy_stats(call.group, call.state)

    def _prepare(self, codec: Codec, state: GroupState) -> _Repeat:
        request = self._template.request
        request = replace(request, inputs=[replace(request.inputs[0], codec=codec)])
        repeat = self._repeats[codec] = _make_repeat(self._template._replace(request=request), state)
        if isinstance(repeat, _DirectRepeat):
            repeat.stats["reason"] = "policy"
        return repeat
