"""`StreamedMean`: the executor's all-reduce, on buffers whose vectors never exist in memory as a whole.

The call has two stages. First each rank checks its input and sends all others a note of 64 bits; unless all
notes are equal the call ends there, with nothing changed at any rank. Then the transport that the executor
has chosen reads, encodes, adds and stores the buffers span by span, uncompressed ones too. Over NCCL a
`DeviceCall` runs both stages, so that the host need not wait between them.

The public `all_reduce` takes tensors. It would need the pseudo-gradients in memory, and could not fuse their
subtraction and the outer step with the codec.

In a star network rank 0 adds up everything.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.codecs.feedback import ErrorFeedback
from dance.distributed import Work
from dance.distributed.devices.device_packets import coding_device
from dance.distributed.devices.staging import synchronize_if_staged
from dance.distributed.engine.buffers import EncodeBuffer, make_placeholder
from dance.distributed.engine.execution import Execution
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.engine.pieces import GPU_SPAN_NUMEL
from dance.distributed.engine.request import Bundle, CodecLike, Request
from dance.distributed.groups.sockets import NETWORK
from dance.distributed.transports.transport import Transport
from dance.errors import NonFiniteError
from dance.local_sgd.message import NOT_FINITE, NOT_READY, Note, NotesDifferError
from dance.local_sgd.placement import Placement
from dance.local_sgd.routine import DeviceCall
from dance.plan import CHUNK_NUMEL, plan

_WINDOW_NBYTES = 1 << 22  # bounds the packets that are under way at once
_STAR_WINDOW_NBYTES = 8 * _WINDOW_NBYTES  # in a star the pipeline runs empty after each window
_STAR_BUFFERS = 32  # so that sums go out while other parts still come in
_MIN_STAR_NUMEL = 1 << 15
_MAX_PACKET_NBYTES = 1 << 25  # bounds the host memory of a packet that is sized for GPUs


class StreamedMean:
    """One call; the constructor chooses the codecs, and `start` sends the buffers made for them.

    Args:
        sizes: Elements by key.
        codec: A codec or a policy, as for `dance.distributed.all_reduce`.
        feedback: Only checked against the codecs; buffers bring their own residuals.
        two_hops: Whether sums of sparse packets may be encoded again for their way back; see `Request`.
        placement: The ranks that send. If those of a site hold different shards, only their own lanes average
            them, and ``sizes`` are those of all shards together.
        device: That of the model.

    Attributes:
        codecs: The keys of each chosen codec, and that codec.
        device: Where buffers are encoded and residuals are stored.
        buffer_numel: The most elements that one buffer should have.
        has_large_packets: Whether packets over gloo are sized for GPUs, and must not be divided further.
        stream: The side stream of a GPU model's call over gloo.
        rank: The sender of this rank's packets, for their seeds.
    """

    def __init__(
        self,
        sizes: Mapping[str, int],
        codec: CodecLike,
        *,
        placement: Placement,
        device: torch.device,
        feedback: ErrorFeedback | None,
        two_hops: bool,
    ) -> None:
        self._model_device = device
        self._levels = placement.levels()  # the groups of the sites and lanes; None without sites
        self._is_sharded = placement.sharded
        self._adds_within_site = self._levels is not None and not placement.sharded
        self._group, self._state = get_group_and_state(placement.whole_group())
        self._num_served_lanes = 1  # the lanes to which this rank belongs
        self._num_lanes = 1
        if self._levels is not None:
            self._state = self._levels.state  # in which a site counts as one rank
            self._num_served_lanes, self._num_lanes = self._levels.count_shares("all_reduce")

        is_star = NETWORK.is_star and self._state.world > 2
        self._request = Request(
            collective="all_reduce",
            inputs=self._make_inputs(sizes, codec),
            op=dist.ReduceOp.AVG,
            feedback=feedback,
            nonfinite="zero",
            allows_direct=False,
            two_hops=two_hops,
            window_nbytes=_STAR_WINDOW_NBYTES if is_star else _WINDOW_NBYTES,
            star=is_star,
        )
        with self._state.use_side_stream(device):
            self._execution = Execution(self._request, self._state, self._levels)
        self.stream = None
        if self._execution.route.over_gloo and device.type == "cuda":
            self.stream = self._state.worker_stream.get_stream(device)
            if self._is_sharded:  # no sum within the site needs the floats on the host
                self._execution.device = coding_device(device)

        self.rank = self._state.rank
        self.device = self._execution.device
        self.codecs: list[tuple[list[str], Codec]] = []
        for bundle in self._execution.bundles:
            keys = [key for key in bundle.keys if key is not None]
            self.codecs.append((keys, bundle.codec))
        message_numel = sum(sizes.values())
        self.has_large_packets = placement.all_on_gpus and self._suits_large_packets(message_numel)
        self.buffer_numel = self._choose_buffer_numel(message_numel)

    def _make_inputs(self, sizes: Mapping[str, int], codec: CodecLike) -> list[Bundle]:
        """Returns inputs without memory, for which the executor chooses the codecs."""
        if isinstance(codec, Codec) or not sizes:
            numel_by_keys = {tuple(sizes): sum(sizes.values())}
        else:  # a policy chooses for each tensor
            numel_by_keys = {(key,): numel for key, numel in sizes.items()}
        if not sizes or self._state.world == 1:
            codec = "none"
        bundles = []
        for keys, numel in numel_by_keys.items():
            vector = make_placeholder(numel, torch.float32, self._model_device)
            bundles.append(Bundle(codec, [vector], keys, shapes=()))
        return bundles

    def _suits_large_packets(self, message_numel: int) -> bool:
        """Returns whether to send in large packets; a small message is divided as on CPUs, bit for bit."""
        if message_numel < GPU_SPAN_NUMEL or self._adds_within_site:
            return False
        return all(codec.packet_nbytes(GPU_SPAN_NUMEL) <= _MAX_PACKET_NBYTES for _, codec in self.codecs)

    def _choose_buffer_numel(self, message_numel: int) -> int:
        """Returns the size of buffers, which shapes the messages and so is the same at all ranks."""
        if not self._execution.route.over_gloo:
            return GPU_SPAN_NUMEL
        if self._request.star:
            numel = max(message_numel // _STAR_BUFFERS, _MIN_STAR_NUMEL)
            return min(numel, GPU_SPAN_NUMEL if self.has_large_packets else CHUNK_NUMEL)
        if self.has_large_packets:
            return GPU_SPAN_NUMEL
        numel = CHUNK_NUMEL * max(2, self._state.world)  # each rank adds up as much as its cache holds
        return numel * self._num_lanes if self._adds_within_site else numel

    def start(self, buffers: Sequence[EncodeBuffer], note: Note, *, numel: int, wait: bool) -> Work:
        """Replaces ``buffers`` by their means, in the group's stream, or its thread unless ``wait``.

        They represent ``numel`` elements. The `Work` raises NonFiniteError if the input of any rank is not
        finite, and `NotesDifferError` if one is not ready or their notes differ.
        """
        execution = self._execution
        group = self._group
        del self._group  # the group's thread must not hold the last reference to the group
        self._correct_stats(numel)
        self._request.async_op = not wait
        if self.stream is not None and self.device.type == "cpu":
            body = partial(self._run_staged, buffers, note)
        elif execution.route.over_gloo:
            body = partial(self._run_over_gloo, buffers, note)
        else:
            # `Work.wait` calls this, which waits for the report of the GPU and so completes the statistics.
            execution.work.check = execution.stats.found_nonfinite
            device_call = DeviceCall(
                execution=execution,
                group=group,
                is_sharded=self._is_sharded,
                peer_sets=self._list_peer_sets(group.size()),
                check_notes=self._check_notes,
                average=partial(self._average, buffers=buffers),
            )
            body = partial(device_call.run, note)
        # An accelerator other than CUDA is synchronized before and after the block.
        with self._state.use_side_stream(self.device), synchronize_if_staged(self._model_device):
            execution.start(group, body, held=buffers)  # they are kept alive until the device is done
        return execution.work

    def _correct_stats(self, numel: int) -> None:
        """Records that ``numel`` elements are sent; the executor has counted unchanged tensors, too."""
        execution = self._execution
        stats = execution.stats
        site_numel = numel * self._num_lanes if self._is_sharded else numel
        execution.is_typical = 2 * site_numel > stats.numel  # otherwise its time would mislead a policy
        if numel != stats.numel or self._levels is not None:
            sent_numel = numel
            if self._adds_within_site:
                sent_numel = numel * self._num_served_lanes // self._num_lanes
            stats.numel = numel
            stats.raw_bytes = plan("all_reduce", "none", sent_numel, self._state.world).bytes_sent
        is_uncompressed = all(bundle.uncompressed for bundle in execution.bundles)
        # A policy learns from an uncompressed call only if that is reported as "direct".
        stats.algorithm = "direct" if is_uncompressed else "streamed"

    def _run_staged(self, buffers: Sequence[EncodeBuffer], note: Note, transport: Transport) -> None:
        """Runs the call of a GPU model that the CPU encodes; its copies must not hold up the training."""
        with self._state.worker_stream.run_to_completion(self._model_device):
            self._run_over_gloo(buffers, note, transport)

    def _run_over_gloo(self, buffers: Sequence[EncodeBuffer], note: Note, transport: Transport) -> None:
        """Compares the notes of all ranks, and then averages ``buffers``."""
        self._check_notes(transport.gather_number(note.to_number()))
        if self._state.world > 1:
            self._average(transport, buffers)
            return
        for buffer in buffers:  # a lone rank saves the passes over packets
            span = (0, buffer.values.numel())
            buffer.store(span, buffer.read(span))

    def _average(self, transport: Transport, buffers: Sequence[EncodeBuffer]) -> None:
        """Replaces ``buffers`` by their means."""
        if self._levels is not None and self._is_sharded:  # the ranks of one lane hold the same shard
            transport = transport.with_group(self._levels.lanes[self._levels.index])
        if buffers:
            transport.run(self._request, buffers, buffers[0].values)

    def _list_peer_sets(self, world: int) -> list[Sequence[int]]:
        """Returns the sets of ranks that average with each other: the holders of a shard, or else all."""
        if self._levels is not None and self._is_sharded:
            return list(zip(*self._levels.sites, strict=True))
        return [range(world)]

    def _check_notes(self, notes: Sequence[int]) -> None:
        """Raises unless the notes of all ranks that average with each other are equal."""
        are_equal = True
        for peers in self._list_peer_sets(len(notes)):
            if len({notes[rank] for rank in peers}) > 1:
                are_equal = False
        if are_equal and NOT_READY not in notes and NOT_FINITE not in notes:
            return
        self._execution.is_typical = False  # a policy must not learn from its time
        ranks = [str(rank) for rank, note in enumerate(notes) if note == NOT_FINITE]
        if ranks:
            raise NonFiniteError(
                f"local_sgd: a parameter of rank {', '.join(ranks)} is NaN or infinite, so no rank took "
                "this outer step; load a checkpoint, or set that parameter to finite values"
            )
        raise NotesDifferError("local_sgd: the ranks were about to send different tensors")
