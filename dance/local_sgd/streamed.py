"""`StreamedMean`: a mean over all ranks of vectors that never exist in memory as a whole.

The call has two stages. First each rank checks its input and sends all others a note of 64 bits; unless all
notes are equal the call ends there, with nothing changed at any rank. Then one all-reduce reads, encodes,
adds and stores the vectors span by span. Uncompressed vectors are sent in packets, too. Over NCCL the
expected message of a `Routine` does not wait for the notes, and is rolled back if they differ.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.codecs.feedback import ErrorFeedback
from dance.distributed import Work
from dance.distributed.buffers import EncodeBuffer, placeholder
from dance.distributed.execution import Execution
from dance.distributed.group import group_and_state
from dance.distributed.request import Bundle, CodecLike, Request
from dance.distributed.sockets import NETWORK
from dance.distributed.staging import lent_to_threads
from dance.distributed.transport import Transport
from dance.errors import NonFiniteError
from dance.local_sgd.message import NOT_FINITE, NOT_READY, Note, NotesDifferError
from dance.local_sgd.placement import Placement
from dance.plan import CHUNK_NUMEL, plan

_WINDOW_NBYTES = 1 << 22
_HUB_PARTS, _HUB_NUMEL = 32, 1 << 15
_DEVICE_NUMEL = 1 << 23  # of a buffer on a GPU, where a kernel launch costs more than a cache miss


class StreamedMean:
    """One call; the constructor chooses the codecs, and `start` sends the buffers made for them.

    Args:
        caller: The prefix of error messages.
        sizes: Elements by key.
        codec: A codec or a policy, as for `dance.distributed.all_reduce`.
        feedback: Only checked against the codecs; buffers bring their own residuals.
        two_hops: See `Request`.
        placement: The ranks that send. If those of a site hold different shards, only their own lanes average
            them, and ``sizes`` are those of all shards together.
    """

    def __init__(
        self,
        caller: str,
        sizes: Mapping[str, int],
        codec: CodecLike,
        *,
        placement: Placement,
        device: torch.device,
        feedback: ErrorFeedback | None,
        two_hops: bool,
    ) -> None:
        levels, sharded = placement.levels(), placement.sharded
        if levels is not None:  # imported here, and not in the group's thread
            from dance.local_sgd import two_level

            self._sites = two_level
        self._caller, self._levels, self._sharded = caller, levels, sharded
        self._group, state = group_and_state(placement.everyone())
        self._state = state = state if levels is None else levels.state
        self.rank = state.rank
        """The sender of this rank's packets, for their seeds."""
        self._adds = levels is not None and not sharded  # whether the ranks of a site are added up first
        self._via = device
        star = NETWORK.is_star and state.world > 2
        plain = isinstance(codec, Codec) or not sizes
        keyed = [(tuple(sizes), sum(sizes.values()))] if plain else [((k,), n) for k, n in sizes.items()]
        codec = codec if sizes and state.world > 1 else "none"
        inputs = [Bundle(codec, [placeholder(n, torch.float32, device)], keys, ()) for keys, n in keyed]
        self._request = Request(
            collective="all_reduce",
            inputs=inputs,
            op=dist.ReduceOp.AVG,
            feedback=feedback,
            nonfinite="zero",
            has_direct=False,
            two_hops=two_hops,
            window_nbytes=8 * _WINDOW_NBYTES if star else _WINDOW_NBYTES,  # each empties the pipeline
            star=star,
        )
        with state.beside(device):
            self._execution = execution = Execution(self._request, state, levels)
        self._shares = (1, 1) if levels is None else levels.shares("all_reduce")
        self.codecs = [
            ([key for key in each.keys if key is not None], each.codec) for each in execution.bundles
        ]
        """Each codec with its keys."""
        self.device, self._over_wire = execution.device, execution.over_wire
        """The device on which buffers are encoded and residuals are stored."""
        lanes = self._shares[1] if self._adds else 1
        self.buffer_numel = lanes * CHUNK_NUMEL * max(2, state.world) if self._over_wire else _DEVICE_NUMEL
        """The most elements that one buffer should have."""
        if star and self._over_wire:  # in many parts, so that sums go out while others still come in
            self.buffer_numel = min(max(sum(sizes.values()) // _HUB_PARTS, _HUB_NUMEL), CHUNK_NUMEL)

    def start(self, buffers: Sequence[EncodeBuffer], note: Note, *, numel: int, wait: bool) -> Work:
        """Replaces ``buffers`` by their means, in the group's stream, or its thread unless ``wait``.

        They represent ``numel`` elements. The `Work` raises NonFiniteError if the input of any rank is not
        finite, and `NotesDifferError` if one is not ready or their notes differ.
        """
        state, execution, group = self._state, self._execution, self._group
        del self._group  # the group's thread must not hold the last reference to the group
        stats, (served, lanes) = execution.stats, self._shares
        execution.is_typical = 2 * numel * (lanes if self._sharded else 1) > stats.numel
        if numel != stats.numel or self._levels is not None:  # the executor has counted all of ``sizes``
            sent = numel * served // lanes if self._adds else numel
            stats.numel, stats.raw_bytes = numel, plan("all_reduce", "none", sent, state.world).bytes_sent
        stats.algorithm = "direct" if all(each.uncompressed for each in execution.bundles) else "streamed"
        self._request.async_op = not wait
        # Without keys: ranks that differ in them find that out by their notes.
        call = state.next_call(self._request, ())._replace(mean=not self._adds)
        body = partial(self._on_host, buffers, note)
        if not self._over_wire:
            from dance.local_sgd.routine import DeviceCall

            execution.work.check = stats.found_nonfinite  # completes the statistics
            on_device = DeviceCall(
                execution=execution,
                group=group,
                via=self._via,
                sharded=self._sharded,
                peers=self._peers(group.size()),
                check=self._check,
                average=partial(self._average, buffers=buffers),
            )
            body = partial(on_device.run, note)
        with state.beside(self.device), lent_to_threads(self._via):
            execution.start(group, call, body, held=buffers)
            execution.share_figures(group)
        return execution.work

    def _on_host(self, buffers: Sequence[EncodeBuffer], note: Note, transport: Transport) -> None:
        own = note.number()
        if self._state.world == 1:
            self._check([own])
            for buffer in buffers:
                span = 0, buffer.values.numel()
                buffer.store(span, buffer.read(span))
            return
        if self._levels is not None:
            self._check(self._sites.gather_notes(transport, self._request, own))
        else:
            self._check(transport.gather_number(own))
        self._average(transport, buffers)

    def _average(self, transport: Transport, buffers: Sequence[EncodeBuffer]) -> None:
        if not buffers:
            return
        if self._levels is None:
            transport.run(self._request, buffers, buffers[0].values)
        else:
            self._sites.average(
                transport, self._request, buffers, None if self._sharded else self.buffer_numel
            )

    def _peers(self, world: int) -> list[Sequence[int]]:
        """Returns the sets of ranks that average with each other."""
        return [*zip(*self._levels.sites, strict=True)] if self._levels and self._sharded else [range(world)]

    def _check(self, notes: Sequence[int]) -> None:
        """Raises unless the notes of all ranks that average with each other are equal."""
        alike = all(len({notes[rank] for rank in each}) == 1 for each in self._peers(len(notes)))
        if alike and NOT_READY not in notes and NOT_FINITE not in notes:
            return
        self._execution.is_typical = False
        ranks = [str(rank) for rank, each in enumerate(notes) if each == NOT_FINITE]
        if ranks:
            raise NonFiniteError(
                f"{self._caller}: a parameter of rank {', '.join(ranks)} is NaN or infinite, so no rank took "
                "this outer step; load a checkpoint, or set that parameter to finite values"
            )
        raise NotesDifferError(f"{self._caller}: the ranks were about to send different tensors")
