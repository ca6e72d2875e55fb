"""`Compression`: the state of a sharded model whose communication is compressed."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

import torch
import torch.distributed as dist

import dance.distributed as dd
from dance.base.patching import PatchSet
from dance.base.snapshot import (
    HasRankState,
    rank_and_world,
    unwrap_snapshot,
    wrap_snapshot,
)
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.codecs import feedback as error_feedback
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.feedback_snapshot import Place, check_residuals, widen_shard
from dance.distributed.call_stats import NonFiniteCalls
from dance.distributed.staging import copy_to_host
from dance.fsdp.low_rank import describe_shards, make_budget, make_peers, make_team
from dance.fsdp.message import GradientMessage, find_gradient_messages
from dance.fsdp.replicas import ReplicaGroup, get_replica_group
from dance.fsdp.snapshot import adopt_snapshot
from dance.lowrank.discards import DiscardWatch
from dance.lowrank.look_ahead import Length, Optimizers, make_look_ahead, require_look_ahead
from dance.lowrank.outlook import make_outlook
from dance.lowrank.peers import route_late_parts
from dance.lowrank.precision import refine
from dance.lowrank.reducer import Reducer
from dance.lowrank.rollback import RollbackWatch
from dance.lowrank.settings import LowRankCodec, is_low_rank, may_be_late
from dance.pace.report import Pace

# Results of attach, by id of the FSDP module. Each keeps its modules alive, so that no id is reused.
_COMPRESSIONS: weakref.WeakValueDictionary[int, Compression] = weakref.WeakValueDictionary()
_SAME_MODEL = "load it into the model that it was saved with"


def _name_sharded_parameters(messages: Sequence[GradientMessage]) -> dict[str, torch.Tensor]:
    """Returns the parameters that optimizers update; a module may be holding gathered ones instead."""
    params = {}
    for message in messages:
        for param, fsdp_param in zip(message.parameters, message.fsdp_params, strict=True):
            params[param.name] = fsdp_param.sharded_param
    return params


def _is_compressed(module_id: int) -> bool:
    compression = _COMPRESSIONS.get(module_id)
    return compression is not None and compression.attached


class Compression(HasRankState):
    """The state of a compressed FSDP model at one rank: codec, residuals and counts. `attach` returns it.

    `codec` may be set between steps. ``bytes_sent``, headers included, and ``raw_bytes``, of the same
    messages uncompressed, count "gradients" and "parameters" (all-gather with a codec); where there are
    sites, those that this rank sent to other sites.

    Attributes:
        whole_residuals: Set it to True to give the residuals in `state_dict` the shapes of the parameters
            under HSDP too, where they are otherwise shards.
    """

    whole_residuals = False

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
        optimizer: Optimizers | None = None,
        look_ahead: Length | None = None,
        report: bool = False,
    ) -> None:
        if is_low_rank(codec):
            codec = LowRankCodec.parse(str(codec))
        self.look_ahead = make_look_ahead(optimizer, look_ahead)
        self.low_rank = Reducer()
        self._is_in_step = False  # of `low_rank`
        self.codec: Any = to_codec(codec) if isinstance(codec, str) and codec != "auto" else codec
        self.messages = find_gradient_messages(module)
        self._budget = make_budget(self.messages)
        self.attached = True
        self.patches = PatchSet()
        module_ids = []
        for message in self.messages:
            module_ids += [id(fsdp_module) for fsdp_module in message.modules]
        if any(_is_compressed(module_id) for module_id in module_ids):
            raise ValueError(
                "fsdp: the model is compressed already; set the codec of what attach returned "
                f"(compression.codec = {str(codec)!r}), or call its detach() before attach"
            )
        # Residuals fit any codec that a policy may choose.
        feedback_codec = self.codec if isinstance(self.codec, Codec) else "int8"
        self.feedback = ErrorFeedback(feedback_codec, undo=undo) if feedback else None
        self.min_bytes = min_bytes
        self.seed = seed
        self.hierarchical = hierarchical
        self.replicas: dict[str, ReplicaGroup] = {}  # by the key of each message on a replicated mesh
        for message in self.messages:
            group = get_replica_group(message)
            if hierarchical and group is not None:
                self.replicas[message.key] = ReplicaGroup(
                    message, group, partial(self._sum_between_replicas, message)
                )
        self.pace = Pace(reports=report and len(self.replicas) == len(self.messages))
        if report:
            weakref.finalize(self, self.pace.end)  # also at exit
        self._reduced_keys: set[str] = set()  # of the messages of this backward pass, or the last
        self._first_key: str | None = None  # of the message with which the clock begins a step
        self._nonfinite_calls = NonFiniteCalls()  # true if one of them had NaN or infinity, at any rank
        self.bytes_sent = {"gradients": 0, "parameters": 0}
        self.raw_bytes = {"gradients": 0, "parameters": 0}
        if is_low_rank(codec):
            self._prepare_low_rank()
        self._rollback: RollbackWatch | None = None
        params = _name_sharded_parameters(self.messages)
        if self.look_ahead is not None:
            self.look_ahead.check_parameters(params.values())
            self.look_ahead.bind(params)
            self._rollback = RollbackWatch()
            self._rollback.bind(module, params)
        self._discards = DiscardWatch()
        self._discards.bind(params, () if self.look_ahead is None else self.look_ahead.optimizers)
        self._masked_keys: set[str] = set()  # of the messages between replicas that have masked gradients
        self._seen_keys: set[str] = set()  # of those whose weights were checked for zeros
        self._fine_keys: set[str] = set()  # of those that need a fine codec in this pass
        _COMPRESSIONS.update(dict.fromkeys(module_ids, self))

    def _prepare_low_rank(self) -> None:
        """Raises ValueError unless the mesh and the options suit the codec "lowrank"."""
        if len(self.replicas) < len(self.messages):
            raise ValueError(
                "fsdp: 'lowrank' works between the replicas of HSDP; shard the model on a 2-D mesh with a "
                "replica at each site and leave hierarchical on, or pass a codec such as 'int8'"
            )
        if self.feedback is None:
            raise ValueError("fsdp: 'lowrank' does not converge without feedback; pass feedback=True")
        require_look_ahead(self.look_ahead, self.codec)
        if isinstance(self.codec, str):
            self.codec = LowRankCodec.parse(self.codec)
        self.feedback.undo = False  # it needs no copy to skip a step that is not finite

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "fsdp: like the sharded model it serves, this cannot be copied or pickled; save state_dict() or "
            "full_state_dict()"
        )

    def detach(self) -> None:
        """Stops compressing from the next step on, at all ranks; `attach` can then be called again.

        Residuals and counts stay here. To continue with the residuals call
        ``new.load_state_dict(old.state_dict())``.
        """
        if self.attached:
            for group in self.replicas.values():
                group.remove()
            if self.look_ahead is not None:
                self.look_ahead.close()
            if self._rollback is not None:
                self._rollback.close()
            self._discards.close()
            self.patches.undo()
            self.pace.end()
        self.attached = False

    def close(self) -> None:
        """Undoes `attach`, as `detach` does."""
        self.detach()

    def stats(self) -> dict[str, float]:
        """Returns this rank's ``bytes_sent`` and ``raw_bytes``, and the other figures that
        `dance.ddp.CompressionState.stats` has for "lowrank" and for ``report``.
        """
        figures: dict[str, float] = {
            "bytes_sent": sum(self.bytes_sent.values()),
            "raw_bytes": sum(self.raw_bytes.values()),
        }
        if is_low_rank(self.codec):
            figures |= self.low_rank.describe_setting(LowRankCodec.parse(str(self.codec)))
        return figures | self.pace.stats()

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
        codec = self.codec
        is_plain = is_low_rank(codec) and self.low_rank.encoding.is_plain
        if message.key in self._fine_keys and not is_plain:
            codec = refine(codec)
        elif is_low_rank(codec):
            codec = self.low_rank.encoding.choose_plain_codec(result.element_size()) or "none"
        work = call(codec=codec, feedback=self.feedback, key=message.key, nonfinite="zero", **self.options())
        return CompressedWork(self, "gradients", work, result)

    def _sum_between_replicas(
        self, message: GradientMessage, shard: torch.Tensor, group: dist.ProcessGroup
    ) -> None:
        """All-reduces this rank's shard of a message in place, compressed."""
        self.check(message, shard.numel() * message.world)
        may_be_pruned = message.key not in self._seen_keys and bool(message.list_pruned())
        self._seen_keys.add(message.key)
        self._choose_precision(message, may_be_pruned=may_be_pruned)
        stall = None
        if self.pace.reports or may_be_late(self.codec):
            self.pace.team = self.pace.team or make_team(group)
            if self._first_key is None:
                self._first_key = message.key
            if message.key == self._first_key:
                self.pace.is_late = self.low_rank.rate.follows_link and self.low_rank.rate.wait < 1.0
                self.pace.worth = self.low_rank.rate.worth if is_low_rank(self.codec) else 1.0
                self.pace.begin_step()
            stall = self.pace.clock.begin_stall(shard.device)
        if is_low_rank(self.codec):
            self._reduce_low_rank(message, shard, group)
        else:
            self.low_rank.end_overlap()
            self.reduce(message, partial(self.replicas[message.key].start_sum, shard), shard).wait()
        if may_be_pruned and message.list_pruned(shard):
            self._masked_keys.add(message.key)
        if stall is not None:
            stall.lap()

    def _choose_precision(self, message: GradientMessage, *, may_be_pruned: bool) -> None:
        """Notes whether a message needs a fine codec. A masked one keeps no residual: masks may change."""
        names = [param.name for param in message.parameters]
        if message.key not in self._masked_keys and message.has_script_hook():
            self._masked_keys.add(message.key)
        is_masked = may_be_pruned or message.key in self._masked_keys
        if is_masked and self.feedback is not None:
            self.low_rank.drop_late(names)
            if self.feedback.has_residual(message.key):
                self.feedback.residual(message.key).zero_()
        if is_masked or not self._discards.habitual.isdisjoint(names):
            self.low_rank.settle(names)
            self._fine_keys.add(message.key)
        else:
            self._fine_keys.discard(message.key)

    def _reduce_low_rank(
        self, message: GradientMessage, shard: torch.Tensor, group: dist.ProcessGroup
    ) -> None:
        """Sums a shard at the present rate. A step ends with its last message, or when one comes again."""
        assert self.feedback is not None
        assert self.look_ahead is not None
        make_group_peers = partial(make_peers, seed=self.seed, count=partial(self._count_bytes, "gradients"))
        peers = route_late_parts(make_group_peers, group, self.codec, shard.device)
        if len(self._reduced_keys) == 1:
            outlook = make_outlook(self._budget, self.look_ahead, self.pace.clock.compute_s)
            self.low_rank.begin_step(self.codec, outlook, peers, shard.device)
        self._is_in_step = len(self._reduced_keys) < len(self.messages)
        is_whole = self.low_rank.encoding.is_plain or message.key in self._fine_keys
        if is_whole or shard.nbytes < self.min_bytes:
            self.reduce(message, partial(self.replicas[message.key].start_sum, shard), shard).wait()
        else:
            self.low_rank.start(
                describe_shards(message, shard, self.feedback, self._budget), peers, weight=1.0
            )
            self.low_rank.wait()
        if not self._is_in_step:
            self.low_rank.finish_step()

    def _finish_open_step(self) -> None:
        """Ends a step of "lowrank" in which some messages have not come."""
        if self._is_in_step:
            self._is_in_step = False
            self.low_rank.finish_step()

    def count(self, kind: str, work: dd.Work) -> None:
        """Adds the statistics of a completed collective; ``kind`` is "gradients" or "parameters"."""
        self._count_bytes(kind, work, work.stats().raw_bytes)
        if kind == "gradients" and is_low_rank(self.codec):  # forgetting its step would drop all residuals
            self.low_rank.rate.add_call(work.stats())
        elif kind == "gradients" and self.feedback is not None:
            self._nonfinite_calls.add(work.stats())

    def _count_bytes(self, kind: str, work: dd.Work, raw_bytes: int) -> None:
        self.bytes_sent[kind] += work.stats().bytes_sent
        self.raw_bytes[kind] += raw_bytes

    def forget_step(self, applied: float = 0.0) -> None:
        """Restores the residuals from before the last step (`dance.ddp.CompressionState.forget_step`)."""
        if self.feedback is not None and self._reduced_keys:
            self._finish_open_step()
            self.low_rank.drop_late([param.name for message in self.messages for param in message.parameters])
            self.feedback.forget_step(applied)
            if self.feedback.undo:
                self._discards.forget()
        self._nonfinite_calls.clear()

    def rescale(self, factor: float) -> None:
        """Multiplies all residuals by ``factor``, for a loss scale that has changed (torch.amp)."""
        self.low_rank.rescale(factor)
        if self.feedback is not None:
            if self._nonfinite_calls:
                self.forget_step()
            self.feedback.rescale(factor)

    def check(self, message: GradientMessage, numel: int) -> None:
        """Prepares the residual of ``message`` before it is reduced.

        Raises ValueError unless FSDP's tensor of ``numel`` elements has the gradients of all its parameters.
        """
        if is_low_rank(self.codec):
            self._prepare_low_rank()  # the codec may have been set since the last step
        if self.look_ahead is not None:
            self.look_ahead.note_pass(self.low_rank.find_bits(self.codec))
        if self.feedback is None:
            return
        if numel != message.numel:
            raise ValueError(
                f"fsdp: in {message.key!r} some parameters have no gradient in this step; call "
                "set_reduce_scatter_unused_params(True) on the model, pass feedback=False, or call detach() "
                "and attach again after freezing some"
            )
        if not self._reduced_keys or message.key in self._reduced_keys:
            self._begin_backward_pass(self.feedback)
        self._reduced_keys.add(message.key)
        self._discards.note_averaged([param.name for param in message.parameters])
        residual = self.feedback.residual(message.key)
        if residual is not None:
            only_rank = message.group.rank() if message.key in self.replicas else None
            message.clear_padding(residual, only_rank)  # the sign codec does not decode 0 to 0

    def _begin_backward_pass(self, feedback: ErrorFeedback) -> None:
        """Undoes the last step if it was not finite, and begins a new one unless gradients accumulate."""
        if self._nonfinite_calls:
            self.forget_step()
        self._finish_open_step()
        last_messages = [message for message in self.messages if message.key in self._reduced_keys]
        self.low_rank.read_last_step()
        self._discards.check_gradients()
        stale_names = self._discards.begin_pass(was_finite=self.low_rank.was_finite)
        last_names = {param.name for message in last_messages for param in message.parameters}
        if feedback.undo and last_names and stale_names >= last_names:
            feedback.forget_step()
            stale_names = set()
        if self._rollback is not None:
            stale_names |= self._rollback.begin_pass()
        self.low_rank.drop_late(stale_names)
        for message in self.messages:
            if stale_names and feedback.has_residual(message.key):
                message.clear_parameters(feedback.residual(message.key), stale_names)
        # Any message counts: an optimizer may have some of the parameters only, and clear only these.
        if not last_messages or any(message.are_grads_cleared() for message in last_messages):
            feedback.begin_step()
        self._reduced_keys.clear()

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot of this rank: residuals by parameter, on the CPU.

        Under HSDP they are this rank's shards, with FSDP's padding, unless ``whole_residuals`` is set.
        Any sharding can load it. For another number of ranks save `full_state_dict`, or load the result of
        `dance.codecs.feedback.reshard` for the snapshots of all ranks.
        """
        if self.feedback is None:
            shards = self._save_shards()
            return wrap_snapshot(shards) if shards else {}
        if self._nonfinite_calls:
            self.forget_step()
        self.low_rank.read_last_step()
        self.low_rank.settle()
        state = unwrap_snapshot(self.feedback.make_snapshot(copy_to_host))
        residuals: dict[str, torch.Tensor] = {}
        places: dict[str, Place] = {}
        steps: dict[str, int] = {}
        for message in self.messages:
            for param in message.parameters:
                steps[param.name] = state["steps"].get(message.key, 0)
            residual = state["residuals"].get(message.key)
            if residual is None:
                continue
            if message.key in self.replicas:
                shards, shard_places = self.replicas[message.key].split_residual(residual)
                residuals.update(shards)
                places.update(shard_places)
            else:
                residuals.update(message.split(residual))
        if self.whole_residuals:
            residuals = {name: widen_shard(shard, places.get(name)) for name, shard in residuals.items()}
        elif places:  # torch.distributed.checkpoint demands every key of a new process from the checkpoint
            state["places"] = places
        state |= self._save_shards()
        discards = self._discards.state_dict(was_finite=self.low_rank.was_finite)
        if discards is not None or self._masked_keys:
            state["habits"] = (self._describe_mesh(), discards, sorted(self._masked_keys))
        # "owed" lists the residuals, so that loading notices if a checkpoint format has dropped any.
        return wrap_snapshot({**state, "residuals": residuals, "steps": steps, "owed": tuple(residuals)})

    def _save_shards(self) -> dict[str, Any]:
        """Returns the state that belongs to this rank's shard, in a tuple, which no library flattens."""
        if self.look_ahead is None:
            return {}
        low_rank = self.low_rank.state_dict()
        look_ahead = self.look_ahead.state_dict()
        has_state = low_rank["step"] > 0 or look_ahead["ages"]
        return {"shards": (self._describe_mesh(), low_rank, look_ahead)} if has_state else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a snapshot of this rank or of all ranks.

        Raises ValueError, with nothing changed, for other parameters and lost residuals. The snapshot of
        another rank is treated as by `dance.ddp.CompressionState.load_state_dict`.
        """
        if "ranks" in state:  # a result of `full_state_dict`
            rank_states = state["ranks"]
            rank, world = rank_and_world()
            if any("residuals" in rank_state for rank_state in rank_states):
                state = error_feedback.reshard([part for part in rank_states if part], rank, world)
            else:  # saved without feedback
                state = rank_states[rank] if len(rank_states) == world else {}
        state = adopt_snapshot(state, get_replica_group(self.messages[0]))
        if state.keys() <= {"shards"}:
            self._load_shards(state)
            return
        if self.feedback is None:
            raise ValueError("fsdp: the state holds residuals; attach with feedback=True to use them")
        check_residuals(state, "fsdp")

        steps = {}
        for message in self.messages:
            param_steps = [state["steps"].get(param.name, 0) for param in message.parameters]
            steps[message.key] = max(param_steps, default=0)
        residuals = {}
        foreign_rows = {}
        for key, residual in self._join_residuals(state["residuals"], state.get("places", {})):
            if key in self.replicas:
                residuals[key], foreign_rows[key] = self.replicas[key].divide_residual(residual)
            else:
                residuals[key] = residual
        self.feedback.load_state_dict({**state, "residuals": residuals, "steps": steps, "owed": ()})
        for key, group in self.replicas.items():
            group.keep_foreign_rows(foreign_rows.get(key))
        if self._rollback is not None:
            self._rollback.trust_residuals()
        self._load_shards(state)

    def _load_shards(self, state: Mapping[str, Any]) -> None:
        """Loads bases and last updates. On another mesh they start anew, which takes a few steps."""
        mesh, low_rank, look_ahead = state.get("shards", (None, None, None))
        has_same_mesh = mesh == self._describe_mesh()
        habits_mesh, discards, masked_keys = state.get("habits", (None, None, ()))
        self._discards.load_state_dict(discards)
        self._masked_keys = set(masked_keys if habits_mesh == self._describe_mesh() else ())
        self._seen_keys = set(self._masked_keys)
        self._is_in_step = False
        self.low_rank = Reducer(low_rank if has_same_mesh else None)
        if self.look_ahead is not None:
            self.look_ahead.load_state_dict(look_ahead if has_same_mesh else None)

    def _describe_mesh(self) -> str:
        return str(self.messages[0].param_group.mesh_info.mesh.mesh.tolist())

    def _join_residuals(
        self, param_residuals: Mapping[str, torch.Tensor], places: Mapping[str, Place]
    ) -> Iterator[tuple[str, torch.Tensor]]:
        """Yields the key and the whole residual of one message at a time, so that a rank need not hold all.

        Raises ValueError if the residuals of the parameters do not fit.
        """
        unused_names = set(param_residuals)
        for message in self.messages:
            names = {param.name for param in message.parameters}
            if names.isdisjoint(unused_names):
                continue
            whole = {
                name: widen_shard(param_residuals[name], places.get(name)) for name in names & unused_names
            }
            for param in message.parameters:
                if param.name not in whole or tuple(whole[param.name].shape) != param.shape:
                    raise ValueError(
                        f"fsdp: the state has no residual of {param.name!r} with shape {param.shape}; "
                        f"{_SAME_MODEL}"
                    )
            yield message.key, message.join(whole)
            unused_names -= names
        if unused_names:
            raise ValueError(
                f"fsdp: the state has a residual of {min(unused_names)!r}, unknown here; {_SAME_MODEL}"
            )


class CompressedWork(dist.Work):
    """A running collective, as a subclass of torch's Work, because FSDP waits for no other type.

    ``output`` is filled with NaN if any input was not finite.
    """

    def __init__(self, compression: Compression, kind: str, work: dd.Work, output: torch.Tensor) -> None:
        super().__init__()
        self._compression = compression
        self._kind = kind
        self._work = work
        self._output = output
        self._is_counted = False

    def wait(self, timeout: object = None) -> bool:
        self._work.wait()
        if not self._is_counted:
            self._is_counted = True
            self._compression.count(self._kind, self._work)
            self._work.stats().fill_nan_if_nonfinite(self._output)
        return True
