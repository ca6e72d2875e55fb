"""The state of the DDP hook between steps: residuals and PowerSGD factors by parameter name, and counts.

PowerSGD starts its next step from the factors that are kept here.

A state is bound to one DDP module. In each backward pass the hook calls `CompressionState.begin` for every
bucket, and `CompressionState.end_step` after the last. To forget a step is to restore the residuals and
factors from before it, because the optimizer has skipped it.

The bits of a result depend on which parameters share a bucket, and a new DDP module begins with another
grouping. So the state also records the buckets of the last step.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from dance.base.other_world import share_refusal
from dance.base.snapshot import HasRankState, rank_and_world, unwrap_snapshot, wrap_snapshot
from dance.codecs import Codec, Like
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.feedback_snapshot import FeedbackSnapshot
from dance.ddp.algorithm import UNCOMPRESSED, Algorithm, check_algorithm, parse_algorithm
from dance.ddp.all_ranks_norm import AllRanksNorm, BatchNormSetting
from dance.ddp.layout import Layout
from dance.ddp.masks import MaskedParameters
from dance.ddp.migration import convert_options, order_by_shape
from dance.ddp.parameters import ModuleRef, Rules, named_parameters
from dance.ddp.powersgd import LowRank
from dance.ddp.powersgd_settings import PowerSGD
from dance.ddp.snapshot import (
    RankSnapshot,
    RankStates,
    SnapshotOrigin,
    adopt_snapshot,
    reshard,
    unpack_snapshot,
)
from dance.distributed import Work
from dance.distributed.call_stats import NonFiniteCalls
from dance.distributed.connections import link_stats
from dance.distributed.hierarchy import GroupLike, parse_sites
from dance.distributed.settings_check import describe_codec, uses_nccl
from dance.distributed.staging import copy_to_host
from dance.distributed.torch_internals import get_store
from dance.distributed.totals import Totals
from dance.distributed.twins import get_twin
from dance.lowrank.discards import DiscardWatch
from dance.lowrank.look_ahead import Length, Optimizers, make_look_ahead, require_look_ahead
from dance.lowrank.precision import refine
from dance.lowrank.reducer import Reducer
from dance.lowrank.rollback import RollbackWatch
from dance.lowrank.settings import LowRankCodec, may_be_late
from dance.pace.report import Pace
from dance.policy import Auto, Policy
from dance.policy.per_layer import for_tensor


class CompressionState(HasRankState):
    """The state of the hook for one DDP module, which `attach` makes. Arguments must be equal on all ranks.

    Each rank contributes gradient / world size, so the sum of all residuals is the outstanding update at any
    world size. A copy or pickle of a state is a snapshot that is not attached to a module.

    Args:
        codec: The codec, policy, "lowrank" or `PowerSGD` of parameters without a rule. It may be changed
            between steps.
        optimizer: The model's optimizer, or a list of them. Its steps then keep the weights a few updates
            ahead, which makes up for the delay of error feedback. "lowrank" needs it.
        look_ahead: That number of updates; 0 turns it off. By default it follows the optimizer's momentum.
        rules: Codecs by pattern of parameter names; the first match wins, and a pattern without one warns.
            Vectors without a rule use bf16, unless ``codec`` sends as many bytes.
        min_bytes: Smaller buckets are not compressed.
        feedback: Whether to use error feedback. None: for codecs with bounded residuals, except stochastic
            `rice`, which trains better without.
        seed: Seed of the run, for stochastic codecs.
        undo: False saves 4 bytes per parameter, but `forget_step` then drops all residuals. "lowrank"
            always works that way.
        hierarchical: Reduce exactly within each site, and compress only between sites.
        group: The sites, one in each row, as a 2-D `DeviceMesh` or as lists of the module's ranks. By default
            they are the machines of torchrun.
        batch_norm: With "all-nodes" or "all-ranks", BatchNorm sees all ranks' batches (docs/batch_norm.md).
        report: Print after some steps, and at the end, how long a step computes and waits, and how much the
            other machines add. `stats` then has these figures too.
    """

    def __init__(
        self,
        codec: Algorithm = "auto",
        *,
        rules: Mapping[str, Like] | None = None,
        min_bytes: int = 65536,
        feedback: bool | None = None,
        seed: int = 0,
        undo: bool = True,
        hierarchical: bool = True,
        group: GroupLike = None,
        optimizer: Optimizers | None = None,
        look_ahead: Length | None = None,
        batch_norm: BatchNormSetting = "local",
        report: bool = False,
    ) -> None:
        self.pace = Pace(reports=report)
        if report:
            weakref.finalize(self, self.pace.end)  # also at exit
        self.norms = AllRanksNorm(batch_norm)
        self.look_ahead = make_look_ahead(optimizer, look_ahead)
        self.low_rank = Reducer()
        self.factors = LowRank(PowerSGD())
        self._rollback: RollbackWatch | None = None
        self._discards = DiscardWatch()
        self.masked = MaskedParameters()
        self.fine_names: set[str] = set()  # of the parameters that need a fine codec in this step
        self.hierarchical = hierarchical
        self.sites = parse_sites(group)
        if group is not None and self.sites is None:
            raise ValueError(
                "CompressionState: expected as group a 2-D DeviceMesh or a list of the ranks of each site, "
                f"got {group}; a process group is passed to DistributedDataParallel"
            )
        if isinstance(min_bytes, bool) or not isinstance(min_bytes, int) or min_bytes < 0:
            raise ValueError(f"CompressionState: expected min_bytes to be a count, got {min_bytes!r}")
        self._rules = rules if isinstance(rules, Rules) else Rules(rules)
        self._auto: Auto | None = None  # keeps its measurements if the codec changes
        self._feedback = feedback
        # This only holds the residuals. Its "int8" is never used, because every call passes its own codec.
        self.residuals = ErrorFeedback("int8", undo=undo)
        self.codec = codec
        self.min_bytes = min_bytes
        self.seed = seed
        self.step = 0
        self.module = ModuleRef()
        self.layout = Layout()
        self._rank = 0  # to which the residuals belong
        self._world = 0  # 0: there are no residuals yet
        self._unchecked_origin: SnapshotOrigin | None = None  # of a snapshot loaded before `bind`
        self.is_copy = False  # a copy, or from a pickle, that was not attached since
        self.is_closed = False
        self._totals = Totals()
        self._projected_nbytes = 0  # what factors have saved before their collectives
        self._by_shape = True  # False: residuals are in the memory order of their parameters
        self._in_step = False  # between the first and the last bucket of a step
        self.calls: list[Future[torch.Tensor]] = []  # of this step that change residuals
        self._nonfinite = NonFiniteCalls()  # whether a gradient of the last step was not finite
        self._nonfinite_factors = 0  # how often PowerSGD had met non-finite values before that step

    def settings(self) -> dict[str, str]:
        """Returns the settings that must be equal at all ranks, as texts."""
        codec = str(self._codec) if isinstance(self._codec, (PowerSGD, LowRankCodec)) else self._codec
        return {
            "codec": describe_codec(codec),
            "min_bytes": str(self.min_bytes),
            "hierarchical": str(self.hierarchical),
            "group": str(self.sites),
            "rules": str(self._rules),
            "look_ahead": str(0 if self.look_ahead is None else self.look_ahead.length),
            "batch_norm": self.norms.setting,
        }

    def __repr__(self) -> str:
        codec = str(self._codec) if isinstance(self._codec, (Codec, PowerSGD, LowRankCodec)) else self._codec
        return f"CompressionState({codec!r}; {self.step} steps)"

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles the constructor's arguments and a snapshot, without the DDP module."""
        options = {
            "codec": "auto" if self._codec is self._auto else self._codec,
            "rules": self._rules,
            "min_bytes": self.min_bytes,
            "feedback": self._feedback,
            "seed": self.seed,
            "undo": self.residuals.undo,
            "hierarchical": self.hierarchical,
            "group": self.sites,
            "batch_norm": self.norms.setting,
        }
        if self.pace.reports:
            options["report"] = True
        if self.look_ahead is not None:  # the copy follows no optimizer until it is attached
            options |= {"optimizer": (), "look_ahead": self.look_ahead.length}
        return _copied, (type(self), options, unpack_snapshot(self.state_dict()))

    @property
    def codec(self) -> Any:
        """The codec, policy or PowerSGD settings of parameters without a rule."""
        return self._codec

    @codec.setter
    def codec(self, codec: Algorithm) -> None:
        algorithm = codec
        if isinstance(codec, str) and codec == "auto":
            if self._auto is None:
                self._auto = Auto()
            algorithm = self._auto
        elif isinstance(codec, str):
            algorithm = parse_algorithm(codec)
        check_algorithm(algorithm, self._feedback)
        if isinstance(algorithm, LowRankCodec):
            require_look_ahead(self.look_ahead, algorithm)
            self.residuals.undo = False  # it needs no copy to skip a step that is not finite
        self._codec = algorithm

    @property
    def group(self) -> dist.ProcessGroup | None:
        """The group of the hook's messages. The script's own collectives must not queue behind late ones."""
        group = self.module.group
        if group is None or group.size() == 1 or not may_be_late(self._codec):
            return group
        if self.sites is not None or uses_nccl(group, self.module.device):
            return group  # sites have connections of their own, and so have the late parts beside NCCL
        return get_twin(group)

    def find_rule(self, name: str) -> Codec | None:
        """Returns the codec that ``rules`` give a parameter, if any."""
        return self._rules.find(name)

    def codec_of(self, name: str, ndim: int) -> Codec | Policy:
        """Returns the codec or policy of a parameter that is not sent as factors."""
        sends_factors = isinstance(self.codec, (PowerSGD, LowRankCodec))
        default: Codec | Policy = UNCOMPRESSED if sends_factors else self.codec
        default, has_rule = for_tensor(default, name)
        if has_rule:  # the rules of a `PerLayer` policy come first
            return default
        if name in self.fine_names:
            default = refine(self.codec if sends_factors else default)
        return self._rules.choose(name, ndim, default)

    def keeps_residual(self, codec: Codec | Policy) -> bool:
        """Returns whether the encoding errors of ``codec``, or of a policy, are kept as residuals."""
        if not isinstance(codec, Codec):
            return self._feedback is not False
        return codec.wants_feedback if self._feedback is None else self._feedback and codec.bounded

    def bind(self, ddp: DistributedDataParallel) -> None:
        """Binds the state to ``ddp``, whose first step will use the buckets of the state's last step."""
        self.check_loaded(ddp)
        if self._in_step:
            self._abandon_step()
        self._unchecked_origin = None
        self.is_copy = False
        self.module.bind(ddp)
        self.norms.bind(ddp)
        self.masked.bind(ddp.process_group)
        self._discards.bind(
            named_parameters(ddp), () if self.look_ahead is None else self.look_ahead.optimizers
        )
        self._discards.hook_parameters()
        if self.look_ahead is not None:
            self.look_ahead.bind(named_parameters(ddp))
            if self._rollback is not None:
                self._rollback.close()
            self._rollback = RollbackWatch(ddp.module, named_parameters(ddp))
        self._reorder_old_residuals(named_parameters(ddp))
        for pattern in self._rules.find_unused(self.module.sizes):
            example_name = next(iter(self.module.sizes), "")
            warnings.warn(
                f"CompressionState: no parameter fits the rule {pattern!r}; names are those of "
                f"model.named_parameters(), such as {example_name!r}",
                stacklevel=3,
            )
        self.layout.expect(self.layout.buckets)

    def close(self) -> None:
        """Undoes `attach`; all ranks call it between the same steps.

        The optimizers and the layers are as before, and gradients travel uncompressed. DDP cannot remove a
        hook, so that stays, and does what DDP does without one. `stats` and `state_dict` keep working.
        """
        self.is_closed = True
        self.pace.end()
        self.norms.close()
        self._discards.close()
        if self.look_ahead is not None:
            self.look_ahead.close()
        if self._rollback is not None:
            self._rollback.close()

    def _abandon_step(self) -> None:
        """Undoes a step whose backward pass raised an error, after which DDP needs a new module."""
        for call in self.calls:
            with suppress(RuntimeError):  # that error, or a consequence
                call.wait()
        self.low_rank.abandon_step()
        if not isinstance(self._codec, LowRankCodec):  # its residuals change only when a bucket completes
            self.forget_step()
        self.factors.abandon()
        self.layout.abandon()
        self._in_step = False

    def _reorder_old_residuals(self, parameters: Mapping[str, torch.Tensor]) -> None:
        if parameters and not self._by_shape:
            self._by_shape = True
            order_by_shape(self.residuals, parameters)

    def check_loaded(self, ddp: DistributedDataParallel) -> None:
        """Raises ValueError if the sites or a loaded snapshot do not fit the model, or its group."""
        members = dist.get_process_group_ranks(ddp.process_group)
        if self.sites is not None and sorted(chain.from_iterable(self.sites)) != sorted(members):
            raise ValueError(
                f"CompressionState: expected sites of the DDP module's ranks {members}, got {self.sites}"
            )
        if self._unchecked_origin is None:
            return
        rank, world = rank_and_world(ddp.process_group)
        rank_states = self._unchecked_origin.rank_states
        # Without a module, `load_state_dict` took this rank's part by the default group. DDP may use another.
        if rank_states is not None and self._unchecked_origin.rank_and_world != (rank, world):
            self._load(reshard(rank_states, rank, world), rank_states)
        sizes = {name: param.numel() for name, param in named_parameters(ddp).items()}
        self._unchecked_origin.check(sizes)
        if self._unchecked_origin.rank_and_world not in (None, (rank, world)):
            self._load(_adopt(unpack_snapshot(self.state_dict()), ddp.process_group), rank_states=None)

    def begin(self, device: torch.device) -> None:
        """Begins the reduction of a bucket on ``device``.

        Raises ValueError if the residuals belong to another world size.
        """
        if self._in_step:
            return
        group = self.module.group
        world = dist.get_world_size(group)
        if self._world not in (0, world):
            raise ValueError(
                f"CompressionState: its residuals are one rank's of {self._world}, the group has {world}; "
                "load_state_dict(dance.ddp.reshard(the snapshots of all ranks, rank, world))"
            )
        self._rank = dist.get_rank(group)
        self._world = world
        self._in_step = True
        self.norms.start_round(self.step, group, device)
        self._forget_nonfinite_step()
        if self._rollback is not None:
            self._drop_residuals(self._rollback.begin_pass())
        if _is_in_backward() and world > 1:  # a rank that waits in DDP's `join` has no pass of its own
            self._follow_discards()
        self._follow_masks()
        if world > 1 and self._codec != UNCOMPRESSED:
            self.masked.begin_pass(self.module.list_parameters(), checks_weights=self.step == 0)
        if self.look_ahead is not None:
            self.look_ahead.note_pass(self.low_rank.find_bits(self._codec))
        # Backward passes that accumulate into the same gradients are forgotten together.
        if not self._discards.is_accumulating:
            self.residuals.begin_step()
            self.factors.begin_step()

    def _follow_discards(self) -> None:
        """Takes the gradients that the script has cleared without a step out of the residuals."""
        names = self._discards.begin_pass(was_finite=self.low_rank.was_finite)
        if self.residuals.undo and self._discards.last_names and names >= self._discards.last_names:
            self._restore_residuals(applied=0.0)
        else:
            self._drop_residuals(names)

    def _follow_masks(self) -> None:
        """Chooses the parameters with a fine codec. Masked ones keep no residual, since masks may change."""
        self._drop_residuals(self.masked.names)
        fine_names = self.masked.names | self._discards.habitual
        if fine_names != self.fine_names:
            self.fine_names = fine_names
            self.module.forget_parts()

    def _drop_residuals(self, names: Collection[str]) -> None:
        self.low_rank.drop_late(set(names) - self.fine_names)
        for name in filter(self.residuals.has_residual, names):
            self.residuals.residual(name).zero_()

    def forget_step(self, applied: float = 0.0) -> None:
        """Restores the residuals from before the last step.

        Call it on all ranks, before the next backward pass. Steps with non-finite gradients, and those that a
        torch optimizer has skipped, are forgotten automatically.

        Args:
            applied: The fraction of the step that was applied: max_norm / norm for a clipped one.
        """
        if not self._world:
            return  # before the first step
        if self.residuals.undo:
            self._discards.forget()
        self._restore_residuals(applied)

    def _restore_residuals(self, applied: float) -> None:
        self.low_rank.drop_late(self.module.sizes)
        self.residuals.forget_step(applied)
        if applied == 0.0:
            self.factors.forget_step()
        self._nonfinite.clear()

    def _forget_nonfinite_step(self) -> None:
        """Undoes the last step if it had a non-finite gradient: a GradScaler has skipped it."""
        previous_count = self._nonfinite_factors
        self._nonfinite_factors = self.factors.count_nonfinite()
        if self._nonfinite or self._nonfinite_factors > previous_count:
            self.forget_step()
            self._discards.forget()

    def residual(self, name: str, like: torch.Tensor) -> torch.Tensor:
        """Returns the residual of ``name``, not a copy; zeros in the shape of ``like`` if it is new."""
        residual: torch.Tensor = self.residuals.get_or_create(name, like)
        if residual.device != like.device:
            residual = residual.to(like.device)
            self.residuals.put("residual", name, residual)
        self.residuals.save([name], residual)  # for `forget_step`
        return residual

    def count(self, work: Work) -> None:
        """Adds the statistics of a completed collective; may be called on any thread."""
        if not isinstance(self._codec, LowRankCodec):  # forgetting its step would drop all residuals
            self._nonfinite.add(work.stats())
        self.low_rank.rate.add_call(work.stats())
        self._totals.add(work.stats(), failed=work.exception() is not None)

    def count_low_rank(self, work: Work, raw_bytes: int) -> None:
        """Adds a collective of factors, which took the place of ``raw_bytes`` of gradients."""
        self._totals.add(work.stats(), failed=False)
        self._projected_nbytes += raw_bytes - work.stats().raw_bytes

    def end_step(self) -> None:
        """Ends a step, after its last bucket."""
        if (work := self.norms.end_step()) is not None:
            self._totals.add(work.stats(), failed=False)
        self.masked.end_pass(self.module.group)
        if _is_in_backward():
            _run_after_ddp(lambda: self._discards.note_averaged(self.module.list_with_gradients()))
        self.step += 1
        self._in_step = False
        self.calls.clear()
        self.layout.end_step()

    def stats(self) -> dict[str, Any]:
        """Returns the totals of this rank, as `dance.distributed.stats` does, and the number of steps.

        With "lowrank", ``bits`` is the present number of bits per parameter, and ``outliers`` counts the
        earlier steps whose gradient was too large to enter the residuals in full. With its option ``wait``,
        that entry is the present share of the directions that a step waits for. With ``report``,
        ``compute_s`` and ``wait_s`` are the seconds of all steps, and ``speedup`` is the examples per second
        relative to this machine alone. ``progress`` is ``speedup`` after the estimated price of "lowrank".
        """
        totals = {"steps": self.step, **self._totals.read()}
        totals["raw_bytes"] += self._projected_nbytes
        totals["nonfinite"] += self.factors.count_nonfinite()
        if isinstance(self._codec, LowRankCodec):
            totals |= self.low_rank.describe_setting(self._codec)
            totals["outliers"] = self.low_rank.num_outliers
        totals |= self.pace.stats()
        return totals | link_stats(group=None)  # rate, round trip and loss of the links to other machines

    def rescale(self, factor: float) -> None:
        """Multiplies all residuals by ``factor``, for a loss scale that has changed (torch.amp)."""
        self._forget_nonfinite_step()
        if factor == 1.0 and isinstance(self._codec, LowRankCodec):
            return
        self.low_rank.rescale(factor)
        self.residuals.rescale(factor)

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot of this rank, with copies of the residuals on the CPU. Every rank saves its own,
        or all call `full_state_dict`.

        It holds the state of a policy, including that of "auto", but not the codec: residuals fit any.
        """
        self._forget_nonfinite_step()
        self.low_rank.read_last_step()
        self.low_rank.settle()
        policy_state = None
        if hasattr(self._codec, "state_dict"):
            policy_state = (self._codec.state_dict(),)  # checkpoint libraries do not flatten a tuple
        snapshot: RankSnapshot = {
            "step": self.step,
            "rank": self._rank,
            "world": self._world,
            "residuals": cast(FeedbackSnapshot, unwrap_snapshot(self.residuals.make_snapshot(copy_to_host))),
            "by_shape": self._by_shape,
            "factors": self.factors.state_dict(),
            "layout": self.layout.buckets,
            "policy": policy_state,
        }
        # Without these entries, a new state can be the target of any save of torch.distributed.checkpoint.
        if self.look_ahead is not None and self.step > 0:
            snapshot["low_rank"] = (self.low_rank.state_dict(),)
            snapshot["look_ahead"] = (self.look_ahead.state_dict(),)
        if (norm_state := self.norms.state_dict()) is not None and self.step > 0:
            snapshot["batch_norm"] = (norm_state,)
        if (discards := self._discards.state_dict(was_finite=self.low_rank.was_finite)) is not None:
            snapshot["discards"] = (discards,)
        if self.masked.names:
            snapshot["masked"] = tuple(sorted(self.masked.names))
        return wrap_snapshot(dict(snapshot))  # packed for torch.distributed.checkpoint

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a snapshot of this rank, or of all ranks (`full_state_dict`), and copies its tensors.

        The run resumes bit-exactly. With the snapshot of another rank, this rank logs a warning and starts
        with zero residuals. The state of a policy is dropped if there is none now.

        Raises ValueError, with nothing changed, if the snapshot is of another model, has lost residuals, or
        is of another world size (see `reshard`), unless all ranks load that of rank 0. Without a DDP module
        to compare with, `attach` raises it later.
        """
        rank_states = state.get("ranks") if isinstance(state, Mapping) else None
        group = self.module.group if self.module.is_bound else None
        if rank_states is not None:
            state = reshard(rank_states, *rank_and_world(group))
        self._load(state, rank_states)

    def _load(self, state: Mapping[str, Any], rank_states: RankStates | None) -> None:
        """Loads the snapshot of one rank; ``rank_states`` are those of all, if it came from them."""
        snapshot = unpack_snapshot(state)
        origin = SnapshotOrigin.from_snapshot(snapshot, rank_states)
        if self.module.is_bound:
            origin.check(self.module.sizes)
            snapshot = _adopt(snapshot, self.module.group)

        self.norms.load_state_dict(*snapshot.get("batch_norm", ()))
        self.residuals.load_state_dict(snapshot["residuals"])
        self._unchecked_origin = None if self.module.is_bound else origin
        self._by_shape = snapshot["by_shape"]
        self._reorder_old_residuals(self.module.parameters())
        self.factors.load_state_dict(snapshot["factors"])
        self.residuals.begin_step()  # `forget_step` must not go back before the snapshot
        self.factors.begin_step()
        self.low_rank = Reducer(*snapshot.get("low_rank", ()))
        if self.look_ahead is not None:
            self.look_ahead.load_state_dict(*snapshot.get("look_ahead", ()))
        if self._rollback is not None:
            self._rollback.trust_residuals()
        self._discards.load_state_dict(*snapshot.get("discards", ()))
        self.masked.names = set(snapshot.get("masked", ()))

        policy_state = snapshot["policy"]
        if policy_state is not None and hasattr(self._codec, "load_state_dict"):
            self._codec.load_state_dict(*policy_state)
        self.layout.expect(snapshot["layout"])
        self.step = snapshot["step"]
        self._rank = snapshot["rank"]
        self._world = snapshot["world"]

    def _state_group(self) -> dist.ProcessGroup | None:
        """Returns the group over which `full_state_dict` gathers the snapshots."""
        return self.module.group


def _is_in_backward() -> bool:
    return torch._C._current_graph_task_id() != -1


def _run_after_ddp(callback: Callable[[], None]) -> None:
    """Calls ``callback`` at the end of this backward pass, after DDP's own callback has written gradients."""
    queue = torch.autograd.Variable._execution_engine.queue_callback
    queue(partial(queue, callback))


def _adopt(snapshot: RankSnapshot, group: dist.ProcessGroup | None) -> RankSnapshot:
    """Returns ``snapshot`` for this rank of ``group``."""
    rank, world = rank_and_world(group)
    if world not in (1, snapshot["world"]):
        saved_place = (snapshot["rank"], snapshot["world"])
        share_refusal(get_store(group), saved_place, (rank, world), "CompressionState", "dance.ddp.reshard")
    return adopt_snapshot(snapshot, rank, world)


def _copied(
    state_class: type[CompressionState], options: Mapping[str, Any], snapshot: Mapping[str, Any]
) -> CompressionState:
    """Rebuilds a state from its pickle, which refers to this function by name."""
    state = state_class(**convert_options(options))
    state.load_state_dict(snapshot)
    state.is_copy = True
    return state
