"""`Replicas`: gradients on a replicated mesh (HSDP), exact within a replica, compressed between them."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Any

import torch
import torch.distributed as dist

from dance.distributed.bypass import bypass
from dance.distributed.direct import torch_reduce_scatter
from dance.fsdp.message import GradientMessage


def replica_group(message: GradientMessage) -> dist.ProcessGroup | None:
    """Returns the group of the ranks that hold this rank's shard; None if no other rank does."""
    group: dist.ProcessGroup | None = getattr(message.param_group.mesh_info, "replicate_process_group", None)
    return group if group is not None and group.size() > 1 else None


class Replicas(dist.ProcessGroup):
    """Replaces ``group``, over which FSDP all-reduces the shards of ``message``.

    FSDP takes no custom all-reduce, and its all-reduce hook runs after the uncompressed one. So it is given
    this group, which calls ``add_up(shard, group)``. Both stages add, and the mean is taken at the end: then
    residuals have the same units as without replicas.
    """

    def __init__(
        self,
        message: GradientMessage,
        group: dist.ProcessGroup,
        add_up: Callable[[torch.Tensor, dist.ProcessGroup], None],
    ) -> None:
        super().__init__(group.rank(), group.size())  # type: ignore[call-arg]
        self.group, self._message, self._add_up = group, message, add_up
        self._mesh_info = message.param_group.mesh_info
        self._divisor = 1  # the division that the reduce-scatter defers to the all-reduce
        self._rest: torch.Tensor | None = None  # loaded residuals of other ranks' shards

    def install(self) -> None:
        """Makes FSDP use this group."""
        self._message.param_group.mesh_info = mesh_info = copy(self._mesh_info)  # others may share it
        mesh_info.replicate_process_group = self

    def remove(self) -> None:
        """Undoes `install`."""
        self._message.param_group.mesh_info = self._mesh_info

    def add_within(
        self, out: torch.Tensor, x: torch.Tensor, group: dist.ProcessGroup, op: Any, async_op: bool
    ) -> dist.Work | None:
        """Adds up the gradients ``x`` of this replica, uncompressed; changes them."""
        rest, self._rest = self._rest, None
        if rest is not None:
            x += rest.to(x.device)
            if rest.is_cuda:  # it is freed now, and was loaded in another stream
                rest.record_stream(torch.cuda.current_stream(rest.device))
        # NaN or infinity reaches every shard, so that all ranks skip the step and forget its residuals.
        x.view(group.size(), -1)[:, :1] += 0.0 * x.sum(dtype=torch.float32)
        self._divisor = group.size() if op == dist.ReduceOp.AVG else 1
        with bypass():
            work: dist.Work | None = torch_reduce_scatter(out, x, group=group, async_op=async_op)
        return work

    def allreduce(self, tensors: Any, opts: Any = None) -> None:  # type: ignore[override]
        [shard] = tensors
        self._add_up(shard, self.group)
        shard.div_(self._divisor * (self.size() if opts.reduceOp == dist.ReduceOp.AVG else 1))

    def shard_of(self, residual: torch.Tensor) -> torch.Tensor:
        """Returns this rank's part of the residual of a whole message, as a view."""
        return residual.view(self._message.world, -1)[self._message.group.rank()]

    def keep_rest(self, residual: torch.Tensor | None) -> None:
        """Keeps the other parts of a loaded residual for the next reduce-scatter; changes it."""
        if residual is not None:
            self.shard_of(residual).zero_()
        self._rest = residual if residual is not None and residual.any() else None

    def unsharded(self, shard: torch.Tensor) -> torch.Tensor:
        """Returns the residual of the whole message, given that of this rank's part."""
        whole = (
            shard.new_zeros(self._message.numel) if self._rest is None else self._rest.to(shard, copy=True)
        )
        self.shard_of(whole).copy_(shard)
        return whole
