"""`attach`, and the collectives that FSDP then calls."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

import dance.distributed as dd
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.codecs.sparse import SPARSE
from dance.distributed.engine.request import MIN_BYTES
from dance.distributed.groups.settings_check import describe_codec
from dance.errors import UnavailableError
from dance.fsdp.compression import CompressedWork, Compression
from dance.fsdp.message import GradientMessage
from dance.fsdp.replicas import get_replica_group
from dance.lowrank.look_ahead import Length, Optimizers
from dance.lowrank.peers import connect_ahead


def attach(
    module: torch.nn.Module,
    codec: str | Codec | Any = "int8",
    *,
    feedback: bool = True,
    gather_codec: str | Codec | Any | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int = 0,
    undo: bool = True,
    hierarchical: bool = True,
    optimizer: Optimizers | None = None,
    look_ahead: Length | None = None,
    report: bool = False,
) -> Compression:
    """Compresses the communication of FSDP2 modules. All ranks call it, after ``fully_shard``.

    The optimizer updates exact shards (ZeRO++, Wang et al. 2023). Under bfloat16 mixed precision,
    ``gather_codec="lossless"`` is exact. Over NCCL, one NaN in the weights turns all weights that are
    gathered with it into NaN. Without replicas, discarded gradients keep your codec, and so do those whose
    mask leaves some rank's shard whole; "int8" suits both. Under HSDP the rate of "lowrank" is chosen as if
    nothing overlapped. Save the sharded model and optimizer as you do without dance.

    Args:
        module: The model.
        codec: A codec, its string, a policy or "auto", for the gradients; under HSDP also "lowrank".
        feedback: Use error feedback. Residuals are float32, and sharded only on a replicated mesh.
        gather_codec: A dense codec or a policy for all-gathered weights; None leaves them uncompressed. The
            shards that the optimizer updates stay exact.
        min_bytes: Smaller messages are not compressed.
        seed: Seed of the run, for stochastic codecs.
        undo: False halves the memory of feedback, but `Compression.forget_step` then drops all residuals.
        hierarchical: Reduce gradients exactly within each site, and compress them between sites: the replicas
            of a 2-D mesh (HSDP), or else the machines of torchrun. With False the reduce-scatter is
            compressed on all links, and the all-reduce between replicas is not.
        optimizer, look_ahead, report: As for `dance.ddp.CompressionState`. The report needs replicas.

    Returns:
        The state, for statistics and checkpoints.

    Raises:
        UnavailableError: PyTorch is older than 2.9.
        ValueError: No module is sharded, one is already compressed (see `Compression.detach`), or
            ``gather_codec`` is sparse.

    Example:
        >>> compression = dance.fsdp.attach(fully_shard(model), "int8", gather_codec="int8")
    """
    from torch.distributed import fsdp  # slow to import, and most programs do without it

    if not hasattr(getattr(fsdp, "FSDPModule", None), "set_custom_reduce_scatter"):
        raise UnavailableError(
            f"fsdp: torch {torch.__version__} has no FSDPModule.set_custom_reduce_scatter; install torch 2.9 "
            "or newer, or use DistributedDataParallel and dance.ddp.attach"
        )
    if isinstance(gather_codec, str) and gather_codec != "auto":
        gather_codec = to_codec(gather_codec)
    if isinstance(gather_codec, SPARSE):
        raise ValueError(
            f"fsdp: {gather_codec} leaves out most of the weights; pass a dense gather_codec such as int8"
        )
    compression = Compression(
        module,
        codec,
        feedback=bool(feedback),
        min_bytes=min_bytes,
        seed=seed,
        undo=undo,
        hierarchical=hierarchical,
        optimizer=optimizer,
        look_ahead=look_ahead,
        report=report,
    )
    gather_setting = "None" if gather_codec is None else describe_codec(gather_codec)
    first_message = compression.messages[0]
    device = _get_mesh_device(module)
    for group in (first_message.group, get_replica_group(first_message)):
        if group is not None:
            compression.agree(group, device, gather_codec=gather_setting)
    sending_group = get_replica_group(first_message) or first_message.group
    connect_ahead(sending_group, compression.codec, device, hierarchical=hierarchical)
    for message in compression.messages:
        if message.key in compression.replicas:
            compression.replicas[message.key].install(compression.patches)
        fsdp_module = message.modules[0]  # all of them share their collectives
        reduce_scatter, all_gather = message.get_collectives()
        fsdp_module.set_custom_reduce_scatter(_ReduceScatter(compression, message))
        compression.patches.on_undo(partial(fsdp_module.set_custom_reduce_scatter, reduce_scatter))
        if gather_codec is not None:
            fsdp_module.set_custom_all_gather(_AllGather(compression, gather_codec))
            compression.patches.on_undo(partial(fsdp_module.set_custom_all_gather, all_gather))
    return compression


def _get_mesh_device(module: torch.nn.Module) -> torch.device:
    """Returns the device that FSDP communicates on; parameters may be offloaded, or not made yet."""
    meshes = [param.device_mesh for param in module.parameters() if hasattr(param, "device_mesh")]
    return torch.device(meshes[0].device_type)


class _Collective:
    """Base class of the collectives for `set_custom_reduce_scatter` and `set_custom_all_gather`."""

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)


def _wait_unless_async(work: dist.Work, async_op: bool) -> dist.Work | None:
    if async_op:
        return work
    work.wait()
    return None


class _ReduceScatter(_Collective):
    """Reduces the gradients of one `GradientMessage`.

    If a value is not finite at any rank, the result is NaN at all ranks, so that a GradScaler skips the step
    everywhere.
    """

    def __init__(self, compression: Compression, message: GradientMessage) -> None:
        self._compression = compression
        self._message = message

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: Any,
        async_op: bool = False,
    ) -> dist.Work | None:
        compression = self._compression
        message = self._message
        if op not in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
            raise ValueError(
                f"fsdp: gradients can be reduced by SUM and AVG, got {op}; call "
                "set_force_sum_reduction_for_comms(True) on modules with a divide factor"
            )
        if message.key in compression.replicas:
            return compression.replicas[message.key].reduce_within_replica(
                output_tensor, input_tensor, group, op, async_op
            )
        work = compression.reduce_scatter(message, output_tensor, input_tensor, group, op)
        return _wait_unless_async(work, async_op)


class _AllGather(_Collective):
    """Gathers the weights of one message; integer weights stay uncompressed."""

    def __init__(self, compression: Compression, codec: str | Codec | Any) -> None:
        self._compression = compression
        self._codec = codec

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        async_op: bool = False,
    ) -> dist.Work | None:
        work = dd.all_gather_into_tensor(
            output_tensor,
            input_tensor,
            codec=self._codec if input_tensor.is_floating_point() else "none",
            group=group,
            nonfinite="zero" if input_tensor.is_cuda else "raise",  # to raise, the host would wait
            **self._compression.options(),
        )
        assert work is not None
        return _wait_unless_async(
            CompressedWork(work, output_tensor, self._compression.count_gather), async_op
        )
