"""Compression of a sharded model: `attach`, its state, and the collectives that FSDP then calls."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import torch
import torch.distributed as dist

import dance.distributed as dd
from dance.base.snapshot import HasRankState, check_rank, rank_and_world, restored, with_whole
from dance.codecs import SPARSE, Codec
from dance.codecs import codec as to_codec
from dance.codecs import feedback as error_feedback
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.feedback_snapshot import check_residuals
from dance.distributed.call_stats import NonFiniteCalls
from dance.distributed.direct import torch_all_gather, torch_reduce_scatter
from dance.distributed.request import MIN_BYTES
from dance.distributed.settings_check import check_same, codec_in_words, common_seed
from dance.errors import UnavailableError
from dance.fsdp.message import GradientMessage, messages_of
from dance.fsdp.replicas import Replicas, replica_group

# Results of attach, by id of the FSDP module. Each keeps its modules alive, so that no id is reused.
_ATTACHED: WeakValueDictionary[int, Compression] = WeakValueDictionary()
_SAME_MODEL = "load it into the model that it was saved with"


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
) -> Compression:
    """Compresses the communication of FSDP2 modules. All ranks call it, after ``fully_shard``.

    Args:
        module: The model.
        codec: A codec, its string, a policy or "auto", for the gradients.
        feedback: Use error feedback. Residuals are float32, and sharded only on a replicated mesh.
        gather_codec: A dense codec or a policy for all-gathered weights; None leaves them uncompressed. The
            shards that the optimizer updates stay exact.
        min_bytes: Smaller messages are not compressed.
        seed: Seed of the run, for stochastic codecs.
        undo: False halves the memory of feedback, but `Compression.forget_step` then drops all residuals.
        hierarchical: Reduce gradients exactly within each site, and compress them between sites: the replicas
            of a 2-D mesh (HSDP), or else the machines of torchrun. With False the reduce-scatter is
            compressed on all links, and the all-reduce between replicas is not.

    Returns:
        The state, for statistics and checkpoints.

    Raises:
        UnavailableError: PyTorch is older than 2.9.
        ValueError: No module is sharded, one is already compressed (see `Compression.detach`), or
            ``gather_codec`` is sparse.

    Example:
        >>> compression = dance.fsdp.attach(fully_shard(model), "int8", gather_codec="int8")
    """
    from torch.distributed import fsdp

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
        module, codec, feedback=feedback, min_bytes=min_bytes, seed=seed, undo=undo, hierarchical=hierarchical
    )
    settings = {
        "codec": codec_in_words(compression.codec),
        "gather_codec": None if gather_codec is None else codec_in_words(gather_codec),
        "min_bytes": min_bytes,
        "hierarchical": hierarchical,
    }
    first, device = compression.messages[0], _device_of(module)
    for group in (first.group, replica_group(first)):
        if group is not None:
            check_same("fsdp", settings, group, device)
            compression.seed = common_seed(compression.seed, group, device)
    for message in compression.messages:
        if message.key in compression.replicas:
            compression.replicas[message.key].install()
        for each in message.modules:
            each.set_custom_reduce_scatter(_ReduceScatter(compression, message))
            if gather_codec is not None:
                each.set_custom_all_gather(_AllGather(compression, gather_codec))
    return compression


def _device_of(module: torch.nn.Module) -> torch.device:
    """Returns the device that FSDP communicates on; parameters may be offloaded, or not made yet."""
    meshes = [each.device_mesh for each in module.parameters() if hasattr(each, "device_mesh")]
    return torch.device(meshes[0].device_type)


class Compression(HasRankState):
    """The state of a compressed FSDP model at one rank: codec, residuals and counts. `attach` returns it.

    `codec` may be set between steps. ``bytes_sent``, headers included, and ``raw_bytes``, of the same
    messages uncompressed, count "gradients" and "parameters" (all-gather with a codec); where there are
    sites, those that this rank sent to other sites.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        codec: Any,
        *,
        feedback: bool,
        min_bytes: int,
        seed: int,
        undo: bool = True,
        hierarchical: bool = True,
    ) -> None:
        self.codec = to_codec(codec) if isinstance(codec, str) and codec != "auto" else codec
        self.messages = messages_of(module)
        self.attached = True
        modules = [id(each) for message in self.messages for each in message.modules]
        if any(other is not None and other.attached for other in map(_ATTACHED.get, modules)):
            raise ValueError(
                "fsdp: the model is compressed already; set the codec of what attach returned "
                f"(compression.codec = {str(codec)!r}), or call its detach() before attach"
            )
        # Residuals fit any codec that a policy may choose.
        store = self.codec if isinstance(self.codec, Codec) else "int8"
        self.feedback = ErrorFeedback(store, undo=undo) if feedback else None
        self.min_bytes = min_bytes
        self.seed = seed
        self.hierarchical = hierarchical
        self.replicas = {
            message.key: Replicas(message, group, partial(self._between_replicas, message))
            for message in self.messages
            if hierarchical and (group := replica_group(message)) is not None
        }
        self._called: set[str] = set()  # keys of the messages of this backward pass, or the last
        self._nonfinite = NonFiniteCalls()  # in one of them, at any rank
        self.bytes_sent = {"gradients": 0, "parameters": 0}
        self.raw_bytes = {"gradients": 0, "parameters": 0}
        _ATTACHED.update(dict.fromkeys(modules, self))

    def __reduce__(self) -> Any:
        raise TypeError(
            "fsdp: like the sharded model it serves, this cannot be copied or pickled; save state_dict() or "
            "full_state_dict()"
        )

    def detach(self) -> None:
        """Stops compressing from the next step on, at all ranks; `attach` can then be called again.

        Residuals and counts stay here. To continue with the residuals call
        ``new.load_state_dict(old.state_dict())``.
        """
        for each in self.replicas.values() if self.attached else ():
            each.remove()
        self.attached = False

    def options(self) -> dict[str, Any]:
        """Returns the keyword arguments that all its collectives share."""
        return {
            "async_op": True,
            "min_bytes": self.min_bytes,
            "seed": self.seed,
            "hierarchical": self.hierarchical,
        }

    def reduce(self, message: GradientMessage, call: Callable[..., Any], result: torch.Tensor) -> dist.Work:
        """Starts ``call``, a collective that reduces the gradients of ``message`` into ``result``."""
        work = call(
            codec=self.codec, feedback=self.feedback, key=message.key, nonfinite="zero", **self.options()
        )
        return _Pending(self, "gradients", work, result)

    def _between_replicas(
        self, message: GradientMessage, shard: torch.Tensor, group: dist.ProcessGroup
    ) -> None:
        self.check(message, shard.numel() * message.world)
        self.reduce(message, partial(dd.all_reduce, shard, group=group), shard).wait()

    def count(self, kind: str, work: dd.Work) -> None:
        """Adds the statistics of a completed collective."""
        stats = work.stats()
        self.bytes_sent[kind] += stats.bytes_sent
        self.raw_bytes[kind] += stats.raw_bytes
        if kind == "gradients" and self.feedback is not None:
            self._nonfinite.add(stats)

    def forget_step(self, applied: float = 0.0) -> None:
        """Restores the residuals from before the last step (`dance.ddp.CompressionState.forget_step`)."""
        if self.feedback is not None and self._called:
            self.feedback.forget_step(applied)
        self._nonfinite.clear()

    def rescale(self, factor: float) -> None:
        """Multiplies all residuals by ``factor``, for a loss scale that has changed (torch.amp)."""
        if self.feedback is not None:
            if self._nonfinite:
                self.forget_step()
            snapshot = self.feedback.state_dict()
            for residual in snapshot["residuals"].values():
                residual.mul_(factor)
            self.feedback.load_state_dict(snapshot)

    def check(self, message: GradientMessage, numel: int) -> None:
        """Prepares the residuals of ``message`` for ``numel`` elements; ValueError if its size differs."""
        if self.feedback is None:
            return
        if numel != message.numel:
            raise ValueError(
                f"fsdp: in {message.key!r} some parameters have no gradient in this step; call "
                "set_reduce_scatter_unused_params(True) on the model, pass feedback=False, or call detach() "
                "and attach again after freezing some"
            )
        if not self._called or message.key in self._called:  # another backward pass
            if self._nonfinite:
                self.forget_step()
            # Any message counts: an optimizer may have some of the parameters only, and clear only these.
            if not self._called or any(each.cleared for each in self.messages if each.key in self._called):
                self.feedback.begin_step()
            self._called.clear()
        self._called.add(message.key)
        residual = self.feedback.residual(message.key)
        if residual is not None:
            only = message.group.rank() if message.key in self.replicas else None
            message.clear_padding(residual, only)  # the sign codec does not decode 0 to 0

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot of this rank: residuals by parameter, unsharded; empty without feedback.

        Any sharding can load it. For another number of ranks save `full_state_dict`, or load the result of
        `dance.codecs.feedback.reshard` for the snapshots of all ranks.
        """
        if self.feedback is None:
            return {}
        if self._nonfinite:
            self.forget_step()
        state = restored(self.feedback.state_dict())
        residuals: dict[str, torch.Tensor] = {}
        steps: dict[str, int] = {}
        for message in self.messages:
            steps |= {each.name: state["steps"].get(message.key, 0) for each in message.parameters}
            if (flat := state["residuals"].get(message.key)) is not None:
                replicas = self.replicas.get(message.key)
                residuals |= message.split(flat if replicas is None else replicas.unsharded(flat))
        return with_whole({**state, "residuals": residuals, "steps": steps, "owed": tuple(residuals)})

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a snapshot of this rank or of all ranks.

        Raises ValueError, with nothing changed, for other parameters, another rank and lost residuals.
        """
        if "ranks" in state:
            ranks = [each for each in state["ranks"] if each]  # without feedback they are empty
            state = error_feedback.reshard(ranks, *rank_and_world()) if ranks else {}
        check_rank(state, "fsdp")
        state = restored(state)
        if not state:
            return
        if self.feedback is None:
            raise ValueError("fsdp: the state holds residuals; attach with feedback=True to use them")
        check_residuals(state, "fsdp")
        residuals: dict[str, torch.Tensor] = {}
        steps: dict[str, int] = {}
        left = dict(state["residuals"])
        for message in self.messages:
            names = [each.name for each in message.parameters]
            steps[message.key] = max((state["steps"].get(name, 0) for name in names), default=0)
            found = {name: left.pop(name) for name in names if name in left}
            if not found:
                continue
            for each in message.parameters:
                if each.name not in found or tuple(found[each.name].shape) != each.shape:
                    raise ValueError(
                        f"fsdp: the state has no residual of {each.name!r} with shape {each.shape}; "
                        f"{_SAME_MODEL}"
                    )
            residuals[message.key] = message.join(found)
        if left:
            raise ValueError(f"fsdp: the state has a residual of {min(left)!r}, unknown here; {_SAME_MODEL}")
        own = {key: each.shard_of(residuals[key]) for key, each in self.replicas.items() if key in residuals}
        self.feedback.load_state_dict({**state, "residuals": residuals | own, "steps": steps, "owed": ()})
        for key, held in self.replicas.items():
            held.keep_rest(residuals.get(key))


class _Collective:
    """Base class of the collectives for `set_custom_reduce_scatter` and `set_custom_all_gather`."""

    def __init__(self, compression: Compression, of: Any) -> None:
        self._compression = compression
        self._of = of

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)


def _returned(pending: dist.Work, async_op: bool) -> dist.Work | None:
    if not async_op:
        pending.wait()
    return pending if async_op else None


class _ReduceScatter(_Collective):
    """Reduces the gradients of one `GradientMessage`.

    If a value is not finite at any rank, the result is NaN at all ranks, so that a GradScaler skips the step
    everywhere.
    """

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: Any,
        async_op: bool = False,
    ) -> dist.Work | None:
        compression, message = self._compression, self._of
        if not compression.attached:
            plain = torch_reduce_scatter
            return plain(output_tensor, input_tensor, op, group=group, async_op=async_op)  # type: ignore[no-any-return]
        if op not in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
            raise ValueError(
                f"fsdp: gradients can be reduced by SUM and AVG, got {op}; call "
                "set_force_sum_reduction_for_comms(True) on modules with a divide factor"
            )
        if message.key in compression.replicas:
            return compression.replicas[message.key].add_within(
                output_tensor, input_tensor, group, op, async_op
            )
        compression.check(message, input_tensor.numel())
        call = partial(dd.reduce_scatter_tensor, output_tensor, input_tensor, op, group)
        return _returned(compression.reduce(message, call, output_tensor), async_op)


class _AllGather(_Collective):
    """Gathers the weights of one message; integer weights uncompressed."""

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        async_op: bool = False,
    ) -> dist.Work | None:
        if not self._compression.attached:
            plain = torch_all_gather
            return plain(output_tensor, input_tensor, group=group, async_op=async_op)  # type: ignore[no-any-return]
        work = dd.all_gather_into_tensor(
            output_tensor,
            input_tensor,
            codec=self._of if input_tensor.is_floating_point() else "none",
            group=group,
            nonfinite="zero" if input_tensor.is_cuda else "raise",  # to raise, the host would wait
            **self._compression.options(),
        )
        assert work is not None
        return _returned(_Pending(self._compression, "parameters", work, output_tensor), async_op)


class _Pending(dist.Work):
    """A running collective, as a subclass of torch's Work, because FSDP waits for no other type.

    ``output`` is filled with NaN if any input was not finite.
    """

    def __init__(self, compression: Compression, kind: str, work: dd.Work, output: torch.Tensor) -> None:
        super().__init__()
        self._compression, self._kind, self._work = compression, kind, work
        self._output = output
        self._counted = False

    def wait(self, timeout: Any = None) -> bool:
        self._work.wait()
        if not self._counted:
            self._counted = True
            self._compression.count(self._kind, self._work)
            self._work.stats().fill_nan_if_nonfinite(self._output)
        return True
