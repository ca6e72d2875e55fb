"""`StreamedMean`: a mean over all ranks of vectors that never exist in memory as a whole.

The call has two stages. First each rank checks its input and sends all others a note of 64 bits; unless all
notes are equal the call ends there, with nothing changed at any rank. Then one all-reduce reads, encodes,
adds and stores the vectors span by span. Uncompressed vectors are sent in packets, too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.all_reduce import AllReduce
from dance.distributed.buffers import EncodeBuffer, placeholder
from dance.distributed.device import DeviceCall
from dance.distributed.execution import Running
from dance.distributed.group import group_and_state
from dance.distributed.request import Bundle, CodecLike, Request, choose_codecs
from dance.distributed.same import gather_over
from dance.distributed.streams import Stopwatch
from dance.distributed.wire import CallId
from dance.distributed.wire_call import WireCall
from dance.distributed.work import Work
from dance.errors import DanceError, NonFiniteError
from dance.plan import CHUNK_NUMEL, plan

NOT_READY, NOT_FINITE = 0, 1  # notes that end a call even if all ranks send them
_WINDOW_NBYTES = 1 << 22
_DEVICE_NUMEL = 1 << 23  # of a buffer on a GPU, where a kernel launch costs more than a cache miss


class NotesDifferError(DanceError):
    """The ranks of a `StreamedMean` were about to send different things; all of them raise it."""


class _Read(EncodeBuffer):
    """A buffer whose ``values`` were read as a whole, with the residuals of the original."""

    def __init__(self, of: EncodeBuffer, values: torch.Tensor) -> None:
        super().__init__(of.codec, values, None, of.key, of.seed, of.step, of.rank)
        self.residual_of, self.keep = of.residual_of, of.keep  # type: ignore[method-assign]


class StreamedMean:
    """One call; the constructor chooses the codecs, and `start` sends the buffers made for them.

    Args:
        caller: Begins error messages.
        sizes: Elements by key.
        codec: A codec or a policy, as for `dance.distributed.all_reduce`.
        feedback: Only checked against the codecs; buffers bring their own residuals.
        two_hops: That of `AllReduce`.
    """

    def __init__(
        self,
        caller: str,
        sizes: Mapping[str, int],
        codec: CodecLike,
        *,
        group: dist.ProcessGroup | None,
        device: torch.device,
        feedback: ErrorFeedback | None,
        two_hops: bool,
    ) -> None:
        self._caller = caller
        self._group, state = group_and_state(group)
        self._state = state
        self._via, self.two_hops = device, two_hops
        plain = isinstance(codec, Codec) or not sizes
        keyed = [(tuple(sizes), sum(sizes.values()))] if plain else [((k,), n) for k, n in sizes.items()]
        codec = codec if sizes and state.world > 1 else "none"
        inputs = [Bundle(codec, [placeholder(n, torch.float32, device)], keys, ()) for keys, n in keyed]
        self._request = Request(
            *(group, True, feedback, 0, None, "zero"),
            collective="all_reduce",
            inputs=inputs,
            op=dist.ReduceOp.AVG,
            direct=None,
            on_host=lambda call, buffers, _: None,
            on_device=lambda call, buffers, _: None,
            two_hops=two_hops,
        )
        with state.beside(device):
            self._bundles, _ = choose_codecs(self._request, state)
        self.codecs = [([key for key in each.keys if key is not None], each.codec) for each in self._bundles]
        """The keys that each codec is for."""
        self.device, self._over_wire = state.route(device, [each for _, each in self.codecs])
        """Where buffers are encoded and residuals lie."""
        self.buffer_numel = CHUNK_NUMEL * max(2, state.world) if self._over_wire else _DEVICE_NUMEL
        """The most elements that one buffer should have."""

    def start(
        self, buffers: Sequence[EncodeBuffer], note: Callable[[], int], *, numel: int, wait: bool
    ) -> Work:
        """Replaces ``buffers`` by their means, in the group's stream, or its thread unless ``wait``.

        They stand for ``numel`` elements. ``note`` is called there first. The `Work` raises NonFiniteError if
        it returns `NOT_FINITE` at any rank, and `NotesDifferError` for `NOT_READY` or unequal notes.
        """
        state = self._state
        running = Running(self._request, state, self._bundles, "")
        stats = running.stats
        running.is_typical = 2 * numel > stats.numel
        stats.numel, stats.raw_bytes = numel, plan("all_reduce", "none", numel, state.world).bytes_sent
        stats.codec = " + ".join(dict.fromkeys(str(each) for _, each in self.codecs))
        stats.algorithm = "direct" if all(each.uncompressed for each in self._bundles) else "streamed"
        state.calls += 1
        call = CallId(state.calls, "all_reduce", True)
        task = partial(running.execute, partial(self._on_host, running, call, buffers, note))
        if not self._over_wire:
            running.work.check = stats.found_nonfinite  # completes the statistics
            with state.beside(self.device):
                running.enqueue(self.device, partial(self._on_device, running, buffers, note), buffers)
                running.share_figures(self._group)
        elif wait:
            state.worker.run(task)
            running.share_figures(self._group)
        else:
            running.share_figures(self._group)  # ahead of the payloads, which take longer
            state.worker.submit(task)
        # The group's thread must not hold the last reference to the group.
        del self._group, self._request
        return running.work

    def _on_host(
        self, running: Running, call: CallId, buffers: Sequence[EncodeBuffer], note: Callable[[], int]
    ) -> None:
        state, own = self._state, note()
        if state.world == 1:
            self._check(running, {0: own})
            for buffer in buffers:
                span = 0, buffer.values.numel()
                buffer.store(span, buffer.read(span))
            return
        notes = WireCall(state.wire, call, running.stats, "zero")
        with notes.running(()):
            notes.start(lambda message: None, [], own)
        self._check(running, {**notes.notes, state.rank: own})
        if buffers:
            means = WireCall(state.wire, call, running.stats, "zero")
            AllReduce(means, buffers, two_hops=self.two_hops, window_nbytes=_WINDOW_NBYTES).run()

    def _on_device(
        self, running: Running, buffers: Sequence[EncodeBuffer], note: Callable[[], int], watch: Stopwatch
    ) -> None:
        gather = gather_over(self._group, self._via)
        notes = gather(torch.tensor([note()], dtype=torch.int64, device="cpu"))
        running.stats.bytes_sent += 8 * (self._state.world - 1)
        self._check(running, dict(enumerate(notes.flatten().tolist())))
        for buffer in buffers:
            span = 0, buffer.values.numel()
            values = buffer.read(span)
            call = DeviceCall(self._group, running.stats, self._via, watch, True, self.two_hops)
            if buffer.gathers:
                vectors = values.new_empty(self._state.world, len(values))
                call.all_gather(_Read(buffer, values), vectors)
                buffer.store_each(vectors.unbind())
                continue
            if self._state.world > 1:
                call.all_reduce([_Read(buffer, values)])
            buffer.store(span, values)

    def _check(self, running: Running, notes: Mapping[int, int]) -> None:
        if len({*notes.values()}) == 1 and notes[0] not in (NOT_READY, NOT_FINITE):
            return
        running.is_typical = False
        ranks = [str(rank) for rank, each in sorted(notes.items()) if each == NOT_FINITE]
        if ranks:
            raise NonFiniteError(
                f"{self._caller}: a parameter of rank {', '.join(ranks)} is NaN or infinite, so no rank took "
                "this outer step; load a checkpoint, or set that parameter to finite values"
            )
        raise NotesDifferError(f"{self._caller}: the ranks were about to send different tensors")
