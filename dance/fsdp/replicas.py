"""Gradients on a replicated mesh (HSDP): exact within a model group, compressed between the groups.

FSDP's message has a row per shard. Each rank compresses only its shard, and so keeps only that row of the
residual.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Any

import torch
import torch.distributed as dist

from dance.base.patching import PatchSet
from dance.codecs.feedback_snapshot import Place
from dance.distributed.engine.bypass import bypass
from dance.distributed.engine.execution import submit
from dance.distributed.engine.pieces import find_headroom
from dance.distributed.engine.request import CodecLike, Request, make_bundle
from dance.distributed.transports.direct import torch_reduce_scatter
from dance.distributed.work import Work
from dance.fsdp.message import GradientMessage


def get_replica_group(message: GradientMessage) -> dist.ProcessGroup | None:
    """Returns the group of the ranks that hold this rank's shard; None if no other rank does."""
    group: dist.ProcessGroup | None = getattr(message.param_group.mesh_info, "replicate_process_group", None)
    return group if group is not None and group.size() > 1 else None


class ReplicaGroup(dist.ProcessGroup):
    """Replaces ``group``, over which FSDP all-reduces the shards of ``message``.

    FSDP takes no custom all-reduce, and its all-reduce hook runs after the uncompressed one. So it is given
    this group, which calls ``sum_shard(shard, group)``. Both stages add, and the mean is taken at the end:
    then residuals have the same units as without replicas.
    """

    def __init__(
        self,
        message: GradientMessage,
        group: dist.ProcessGroup,
        sum_shard: Callable[[torch.Tensor, dist.ProcessGroup], None],
    ) -> None:
        super().__init__(group.rank(), group.size())
        self.group = group
        self._message = message
        self._sum_shard = sum_shard
        self._divisor = 1  # the division that the reduce-scatter defers to the all-reduce
        self._headroom = 1
        self._foreign_residual: torch.Tensor | None = None  # see `keep_foreign_rows`

    def install(self, patches: PatchSet) -> None:
        """Makes FSDP use this group, until ``patches`` are undone."""
        mesh_info = copy(self._message.param_group.mesh_info)  # other modules may share it
        mesh_info.replicate_process_group = self
        patches.set(self._message.param_group, "mesh_info", mesh_info)

    def reduce_within_replica(
        self, out: torch.Tensor, grads: torch.Tensor, group: dist.ProcessGroup, op: object, async_op: bool
    ) -> dist.Work | None:
        """Reduce-scatters the sum of ``grads`` into ``out``, uncompressed. It changes ``grads``."""
        residual = self._foreign_residual
        self._foreign_residual = None
        if residual is not None:
            grads += residual.to(grads.device)
            if residual.is_cuda:  # it is freed now, and was loaded in another stream
                residual.record_stream(torch.cuda.current_stream(residual.device))
        # NaN or infinity reaches every shard, so that all ranks skip the step and forget its residuals.
        zero_or_nan = 0.0 * grads.sum(dtype=torch.float32)
        rows = grads.view(group.size(), -1)
        rows[:, :1] += zero_or_nan
        self._divisor = group.size() if op == dist.ReduceOp.AVG else 1
        with bypass():  # `compress_all` must not compress this call
            work: dist.Work | None = torch_reduce_scatter(out, grads, group=group, async_op=async_op)
        return work

    def allreduce(self, tensors: list[torch.Tensor], opts: Any = None) -> None:  # type: ignore[override]
        """Runs FSDP's all-reduce between the replicas, and the divisions of both stages."""
        [shard] = tensors
        divisor = self._divisor
        if opts.reduceOp == dist.ReduceOp.AVG:
            divisor *= self.size()
        self._headroom = find_headroom(divisor)
        self._sum_shard(shard, self.group)
        shard.div_(divisor)

    def start_sum(self, shard: torch.Tensor, *, codec: CodecLike, key: str, **options: Any) -> Work | None:
        """Does `dance.distributed.all_reduce` for ``sum_shard``, with headroom for the mean that follows."""
        request = Request(
            collective="all_reduce",
            inputs=[make_bundle(shard, codec, key)],
            op=dist.ReduceOp.SUM,
            headroom=self._headroom,
            **options,
        )
        return submit(request, self.group)

    def divide_residual(self, residual: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Divides the residual of a whole message, which it changes, into this rank's row and the rest.

        The rest is None if it is zero. Only a snapshot of another sharding has other rows.
        """
        row_view = self._get_local_row(residual)
        local_row = row_view.clone()
        row_view.zero_()
        return local_row, residual if residual.any() else None

    def keep_foreign_rows(self, residual: torch.Tensor | None) -> None:
        """Keeps the rest that `divide_residual` has found. The next reduce-scatter takes it to its ranks."""
        self._foreign_residual = residual

    def split_residual(self, local_row: torch.Tensor) -> tuple[dict[str, torch.Tensor], dict[str, Place]]:
        """Returns this rank's shard of each parameter's residual, and their places. It changes ``local_row``.

        While the rank keeps foreign rows, the residuals are whole, and need no places.
        """
        if self._foreign_residual is not None:
            residual = self._foreign_residual.to(local_row, copy=True)
            self._get_local_row(residual).copy_(local_row)
            return self._message.split(residual), {}
        rank = self._message.group.rank()
        self._message.clear_padding(local_row, rank)
        return self._message.split_row(local_row), self._message.locate_shards(rank)

    def _get_local_row(self, residual: torch.Tensor) -> torch.Tensor:
        """Returns this rank's part of the residual of a whole message, as a view."""
        return residual.view(self._message.world, -1)[self._message.group.rank()]
