"""`Compression`: the mean of a sharded model's gradients, whose residuals lie as FSDP's messages do."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, NoReturn

import torch
import torch.distributed as dist

import dance.distributed as dd
from dance.base.patching import PatchSet
from dance.base.snapshot import wrap_snapshot
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.engine.execution import submit
from dance.distributed.engine.request import Request
from dance.distributed.engine.totals import Totals
from dance.fsdp.message import GradientMessage, find_gradient_messages
from dance.fsdp.replicas import ReplicaGroup, get_replica_group
from dance.fsdp.snapshot import Sharding
from dance.gradients.group_mean import GroupMean
from dance.gradients.vote import MaskVote
from dance.lowrank.budget import Budget
from dance.lowrank.precision import is_fine, refine
from dance.lowrank.settings import LowRankCodec, is_low_rank

# Results of attach, by id of the FSDP module. Each keeps its modules alive, so that no id is reused.
_COMPRESSIONS: weakref.WeakValueDictionary[int, Compression] = weakref.WeakValueDictionary()


class Compression(GroupMean):
    """The state of a compressed FSDP model at one rank: codec, residuals and counts. `attach` returns it.

    `codec` may be set between steps. `bytes_sent`, headers included, and `raw_bytes`, of the same messages
    uncompressed, count "gradients" and "parameters" (all-gather with a codec); where there are sites, those
    that this rank sent to other sites.

    Attributes:
        whole_residuals: Set it to True to give the residuals in `state_dict` the shapes of the parameters
            under HSDP too, where they are otherwise shards.
    """

    whole_residuals = False

    def __init__(
        self, module: torch.nn.Module, codec: Any, *, hierarchical: bool, report: bool, **options: Any
    ) -> None:
        self.messages = find_gradient_messages(module)
        module_ids = [id(fsdp_module) for message in self.messages for fsdp_module in message.modules]
        if any(key in _COMPRESSIONS and not _COMPRESSIONS[key].is_closed for key in module_ids):
            raise ValueError(
                "fsdp: the model is compressed already; set the codec of what attach returned "
                f"(compression.codec = {str(codec)!r}), or call its detach() before attach"
            )
        self.replicas: dict[str, ReplicaGroup] = {}  # by the key of each message on a replicated mesh
        for message in self.messages:
            group = get_replica_group(message)
            if hierarchical and group is not None:
                sum_shard = partial(self._sum_between_replicas, message)
                self.replicas[message.key] = ReplicaGroup(message, group, sum_shard)
        self._has_replicas = len(self.replicas) == len(self.messages)
        super().__init__(codec, hierarchical=hierarchical, report=report and self._has_replicas, **options)
        self.patches = PatchSet()
        self.budget = Budget(shape for message in self.messages for shape in message.shard_shapes)
        self._sharding = Sharding(self.messages, self.replicas)
        self._gathers = Totals()
        self._reduced_keys: set[str] = set()  # of the messages of this backward pass, or the last
        first_message = self.messages[0]
        self._vote = MaskVote(get_replica_group(first_message) or first_message.group)
        self._is_in_step = False  # of `low_rank`
        params = {name: param for message in self.messages for name, param in message.list_sharded().items()}
        if self.look_ahead is not None:
            self.look_ahead.check_parameters(params.values())
        self.follow(module, params)
        _COMPRESSIONS.update(dict.fromkeys(module_ids, self))

    def _resolve(self, codec: Any) -> Any:
        if is_low_rank(codec) and not self._has_replicas:
            raise ValueError(
                "fsdp: 'lowrank' works between the replicas of HSDP; shard the model on a 2-D mesh with a "
                "replica at each site and leave hierarchical on, or pass a codec such as 'int8'"
            )
        return super()._resolve(codec)

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "fsdp: like the sharded model it serves, this cannot be copied or pickled; save state_dict() or "
            "full_state_dict()"
        )

    def close(self) -> None:
        """Stops compressing from the next step on, at all ranks; `attach` can then be called again.

        Residuals and counts stay here. To continue with the residuals call
        ``new.load_state_dict(old.state_dict())``.
        """
        super().close()
        self.patches.undo()

    detach = close

    # -------------------------------------------------------------------------------------------- reductions

    @property
    def feedback(self) -> ErrorFeedback | None:
        """The residuals, if it keeps any."""
        return self.residuals if self._feedback else None

    def options(self) -> dict[str, Any]:
        """Returns the keyword arguments that all its collectives share."""
        return {
            "async_op": True,
            "min_bytes": self.min_bytes,
            "seed": self.seed,
            "hierarchical": self.hierarchical,
        }

    def check(self, message: GradientMessage, numel: int) -> None:
        """Prepares the residual of ``message`` before it is reduced. One that comes again begins a pass.

        Raises ValueError unless FSDP's tensor of ``numel`` elements has the gradients of all its parameters.
        """
        if self._feedback and numel != message.numel:
            raise ValueError(
                f"fsdp: in {message.key!r} some parameters have no gradient in this step; call "
                "set_reduce_scatter_unused_params(True) on the model, pass feedback=False, or call detach() "
                "and attach again after freezing some"
            )
        if not self._reduced_keys or message.key in self._reduced_keys:
            self._reduced_keys.clear()
            self._finish_open_step()
            self.discards.check_gradients()  # autograd calls no hooks of sharded parameters
            self.begin_pass(self.read_loss_scale())
        self._reduced_keys.add(message.key)
        self.end_pass(message.names, self.bits)
        residual = self.residuals.residual(message.key)
        if residual is not None:
            only_rank = message.group.rank() if message.key in self.replicas else None
            message.clear_padding(residual, only_rank)  # the sign codec does not decode 0 to 0

    def reduce(
        self, message: GradientMessage, call: Callable[..., Any], result: torch.Tensor, codec: Any
    ) -> dist.Work:
        """Starts ``call``, a collective that reduces the gradients of ``message`` into ``result``."""
        work = call(codec=codec, feedback=self.feedback, key=message.key, nonfinite="zero", **self.options())
        return CompressedWork(work, result, self.count)

    def reduce_scatter(
        self,
        message: GradientMessage,
        out: torch.Tensor,
        grads: torch.Tensor,
        group: dist.ProcessGroup,
        op: Any,
    ) -> dist.Work:
        """Starts to reduce-scatter the ``grads`` of a message without replicas, compressed."""
        self.check(message, grads.numel())
        call = partial(dd.reduce_scatter_tensor, out, grads, op, group)
        if not is_fine(self.codec) and self.masked.isdisjoint(message.names):
            is_suspect = self._nominate(message, grads.chunk(message.world)[group.rank()], group)
            work = self.reduce(message, call, out, self.codec)
            if is_suspect:
                work.wait()
            if not self._find_new_mask(message, group, out.device):
                return work
        return self.reduce(message, call, out, refine(self.codec))

    def _sum_between_replicas(
        self, message: GradientMessage, shard: torch.Tensor, group: dist.ProcessGroup
    ) -> None:
        """All-reduces this rank's shard of a message in place, compressed."""
        self.check(message, shard.numel() * message.world)
        own_shard = shard.clone() if self._nominate(message, shard, group) else None
        needs_fine = not self.fine_names.isdisjoint(message.names)
        stall = self.begin_stall(shard.device, is_first=len(self._reduced_keys) == 1)
        if isinstance(self.codec, LowRankCodec):
            self._sum_low_rank(message, shard, group, needs_fine=needs_fine)
        else:
            self.low_rank.end_overlap()
            self._sum_whole(message, shard, refine(self.codec) if needs_fine else self.codec)
        if self._find_new_mask(message, group, shard.device):
            assert own_shard is not None
            self._sum_whole(message, shard.copy_(own_shard), refine(self.codec))
        if stall is not None:
            stall.lap()

    def _nominate(self, message: GradientMessage, row: torch.Tensor, group: dist.ProcessGroup) -> bool:
        """Tells ``group`` if this rank's ``row`` of ``message`` has a suspect, and returns whether it has."""
        if not self.masked.isdisjoint(message.names) or len(row) * message.world != message.numel:
            return False
        suspects = self.find_suspects(message.list_gathered(), partial(message.get_shard, row))
        if suspects:
            self._vote.nominate(message.key, [message.key], group)
        return bool(suspects)

    def _find_new_mask(
        self, message: GradientMessage, group: dist.ProcessGroup, device: torch.device
    ) -> bool:
        """Returns whether all ranks suspect the message that has just been reduced. It must then go again."""
        if not self._vote.conclude(group, device):
            return False
        self.masked.update(message.names)
        self.drop_residuals(message.names)
        return True

    def _sum_whole(self, message: GradientMessage, shard: torch.Tensor, codec: Any) -> None:
        self.low_rank.settle(message.names)  # in the last step they may have been sent as factors
        self.reduce(message, partial(self.replicas[message.key].start_sum, shard), shard, codec).wait()

    def _sum_low_rank(
        self, message: GradientMessage, shard: torch.Tensor, group: dist.ProcessGroup, *, needs_fine: bool
    ) -> None:
        """Sums at the present rate. A rank's shard of a parameter is a matrix of its own."""
        peers = self.make_peers(group, shard.device, _submit)
        if len(self._reduced_keys) == 1:
            self.choose_setting(self.codec, peers, shard.device)
        self._is_in_step = True
        plain_codec = self.low_rank.encoding.choose_plain_codec(shard.element_size())
        if plain_codec is not None or needs_fine or shard.nbytes < self.min_bytes:
            self._sum_whole(message, shard, plain_codec or (refine(self.codec) if needs_fine else "none"))
        else:
            self.start_tiles(message.names, message.shard_shapes, shard, peers, weight=1.0, key=message.key)
            self.low_rank.wait()
        if len(self._reduced_keys) == len(self.messages):
            self._finish_open_step()

    def _finish_open_step(self) -> None:
        """Ends a step of "lowrank", even if some messages have not come."""
        if self._is_in_step:
            self._is_in_step = False
            self.low_rank.finish_step()

    def _restore(self, applied: float) -> None:
        self._finish_open_step()
        super()._restore(applied)

    def _clear_residuals(self, names: Collection[str]) -> None:
        stale_names = set(names)
        for message in self.messages:
            if self.residuals.has_residual(message.key) and not stale_names.isdisjoint(message.names):
                message.clear_parameters(self.residuals.residual(message.key), stale_names)

    # -------------------------------------------------------------------------------------------- statistics

    def _count_members(self) -> tuple[float, str]:
        return next(iter(self.replicas.values())).size(), "replica"

    def count_gather(self, work: dd.Work) -> None:
        self.count_bytes(work)
        self._gathers.add(work.stats(), failed=False)

    @property
    def bytes_sent(self) -> dict[str, int]:
        return self._divide_total("bytes_sent")

    @property
    def raw_bytes(self) -> dict[str, int]:
        return self._divide_total("raw_bytes")

    def _divide_total(self, name: str) -> dict[str, int]:
        gathered_nbytes = self._gathers.read()[name]
        return {"gradients": self.stats()[name] - gathered_nbytes, "parameters": gathered_nbytes}

    # ---------------------------------------------------------------------------------------------- snapshot

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot of this rank: residuals by parameter, on the CPU.

        Under HSDP they are this rank's shards, with FSDP's padding, unless ``whole_residuals`` is set.
        Any sharding can load it. For another number of ranks save `full_state_dict`, or load the result of
        `dance.codecs.feedback.reshard` for the snapshots of all ranks.
        """
        snapshot = self.save()
        if not self._feedback:
            del snapshot["residuals"]
        entries = self._sharding.pack(snapshot, is_whole=self.whole_residuals)
        return wrap_snapshot(entries) if entries else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a snapshot of this rank or of all ranks. On another mesh the bases start anew.

        Raises ValueError, with nothing changed, for other parameters and lost residuals. The snapshot of
        another rank is treated as by `dance.ddp.CompressionState.load_state_dict`.
        """
        snapshot, foreign_rows = self._sharding.unpack(state)
        if "residuals" in snapshot and not self._feedback:
            raise ValueError("fsdp: the state holds residuals; attach with feedback=True to use them")
        self.load(snapshot)
        for key, group in self.replicas.items():
            group.keep_foreign_rows(foreign_rows.get(key))
        self.checked_names = set(self.params) if "low_rank" in snapshot and self._has_replicas else set()
        if not self._has_replicas:  # ranks that load the file of one would differ, so they vote again
            self.masked = set()
        self._reduced_keys.clear()
        self._is_in_step = False


def _submit(request: Request, group: dist.ProcessGroup) -> dd.Work:
    work = submit(request, group)
    assert work is not None
    return work


class CompressedWork(dist.Work):
    """A running collective, as a subclass of torch's Work, because FSDP waits for no other type.

    ``output`` is filled with NaN if any input was not finite, and ``count`` gets the collective once.
    """

    def __init__(self, work: dd.Work, output: torch.Tensor, count: Callable[[dd.Work], None]) -> None:
        super().__init__()
        self._work = work
        self._output = output
        self._count = count
        self._is_counted = False

    def wait(self, timeout: object = None) -> bool:
        self._work.wait()
        if not self._is_counted:
            self._is_counted = True
            self._count(self._work)
            self._work.stats().fill_nan_if_nonfinite(self._output)
        return True
