"""The state of the DDP hook between steps: residuals and PowerSGD factors by parameter name, and counts."""

from __future__ import annotations

import reprlib
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, TypeAlias, TypedDict, cast

import torch
import torch.distributed as dist
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from dance.base.snapshot import HasRankState, check_place, rank_and_world, resharded, restored, with_whole
from dance.codecs import CODECS, Codec, Like
from dance.codecs import codec as to_codec
from dance.codecs import feedback as error_feedback
from dance.codecs.base import unknown_codec
from dance.codecs.feedback import ErrorFeedback
from dance.ddp.buckets import Layout, strides_in_bucket
from dance.ddp.parameters import AccumulationDetector, ModuleRef, Rules, named_parameters
from dance.ddp.powersgd import LowRank
from dance.ddp.powersgd_settings import PowerSGD
from dance.distributed import CallStats, Work
from dance.distributed.call_stats import NonFiniteCalls
from dance.distributed.connections import link_stats
from dance.distributed.hierarchy import GroupLike, sites_of
from dance.distributed.settings_check import codec_in_words
from dance.distributed.totals import Totals
from dance.policy import Auto, Policy

NONE = to_codec("none")


# A codec (text or value), "auto" or another policy, or PowerSGD (text or settings).
Algorithm: TypeAlias = "Like | PowerSGD | Any"
_RankStates: TypeAlias = Sequence[Mapping[str, Any]]  # the snapshots of all ranks, in order


class _RankSnapshot(TypedDict):
    """The entries of `CompressionState.state_dict`.

    `with_whole` packs them for checkpoint libraries, and `restored` unpacks them.
    """

    step: int
    rank: int
    world: int  # 0: saved before the first step
    residuals: Mapping[str, Any]  # the snapshot of `ErrorFeedback`
    by_shape: bool  # version 0.1.0 lacks it
    factors: Mapping[str, Any]  # the snapshot of `LowRank`
    layout: list[list[str]]  # the names of the parameters in each bucket
    policy: tuple[Mapping[str, Any]] | Mapping[str, Any] | None


class CompressionState(HasRankState):
    """The state of `compress_hook` for one DDP module; arguments must be equal on all ranks.

    Each rank contributes gradient / world size, so the sum of all residuals is the outstanding update at any
    world size. A copy or pickle of a state is a snapshot that is not attached to a module.

    Args:
        codec: The codec, policy or `PowerSGD` of parameters without a rule. It may be changed between steps.
        rules: Codecs by pattern of parameter names; the first match wins, and a pattern without one warns.
            Vectors without a rule use bf16, unless ``codec`` sends as many bytes.
        start_step: Number of initial steps that are not compressed.
        min_bytes: Smaller buckets are not compressed.
        feedback: Whether to use error feedback. None: for codecs with bounded residuals.
        seed: Seed of the run, for stochastic codecs.
        undo: False saves 4 bytes per parameter, but `forget_step` then drops all residuals.
        residual_dtype: "bfloat16" halves the memory of residuals. It suits dense codecs, but not PowerSGD.
        hierarchical: Reduce exactly within each site, and compress only between sites.
        group: The sites, one in each row, as a 2-D `DeviceMesh` or as lists of the module's ranks. By default
            they are the machines of torchrun.

    Example:
        >>> ddp.register_comm_hook(dance.ddp.CompressionState("int8"), dance.ddp.compress_hook)
    """

    def __init__(
        self,
        codec: Algorithm = "auto",
        *,
        rules: Mapping[str, Like] | None = None,
        start_step: int = 0,
        min_bytes: int = 65536,
        feedback: bool | None = None,
        seed: int = 0,
        undo: bool = True,
        residual_dtype: str = "float32",
        hierarchical: bool = True,
        group: GroupLike = None,
    ) -> None:
        self.hierarchical = hierarchical
        self.sites = sites_of(group)
        if group is not None and self.sites is None:
            raise ValueError(
                "CompressionState: expected as group a 2-D DeviceMesh or a list of the ranks of each site, "
                f"got {group}; a process group is passed to DistributedDataParallel"
            )
        for name, value in (("start_step", start_step), ("min_bytes", min_bytes)):
            if isinstance(value, bool) or not isinstance(value, int) or value < 0:
                raise ValueError(f"CompressionState: expected {name} to be a count, got {value!r}")
        self._rules = rules if isinstance(rules, Rules) else Rules(rules)
        self._auto: Auto | None = None  # keeps its measurements if the codec changes
        self._feedback = feedback
        # Only holds residuals: every call passes its own codec.
        self.residuals = ErrorFeedback("int8", undo=undo, residual_dtype=residual_dtype)
        self.codec = codec
        self.start_step = start_step
        self.min_bytes = min_bytes
        self.seed = seed
        self.step = 0
        self.module = ModuleRef()
        self.layout = Layout()
        self._rank = self._world = 0  # of the residuals; world 0: there are none yet
        self._unchecked_origin: _SnapshotOrigin | None = None  # of a snapshot loaded before `bind`
        self.is_copy = False  # a copy, or from a pickle, that was not attached since
        self._totals = Totals()
        self._by_shape = True  # False: residuals are in the memory order of their parameters
        self._accumulation = AccumulationDetector(self.module.count_missing_gradients)
        self._in_step = False  # between the first and the last bucket of a step
        self.calls: list[Future[torch.Tensor]] = []  # of this step that change residuals
        self._nonfinite = NonFiniteCalls()  # whether a gradient of the last step was not finite
        self._nonfinite_factors = 0.0  # count of `LowRank.stats` before the last step

    def settings(self) -> dict[str, str]:
        """Returns the settings that must be equal at all ranks, as texts."""
        codec = str(self._codec) if isinstance(self._codec, PowerSGD) else self._codec
        return {
            "codec": codec_in_words(codec),
            "start_step": str(self.start_step),
            "min_bytes": str(self.min_bytes),
            "hierarchical": str(self.hierarchical),
            "group": str(self.sites),
            "rules": str(self._rules),
        }

    def __repr__(self) -> str:
        codec = str(self._codec) if isinstance(self._codec, (Codec, PowerSGD)) else self._codec
        return f"CompressionState({codec!r}; {self.step} steps)"

    def __reduce__(self) -> tuple[Any, ...]:
        options = {
            "codec": "auto" if self._codec is self._auto else self._codec,
            "rules": self._rules,
            "start_step": self.start_step,
            "min_bytes": self.min_bytes,
            "feedback": self._feedback,
            "seed": self.seed,
            "undo": self.residuals.undo,
            "residual_dtype": self.residuals.residual_dtype,
            "hierarchical": self.hierarchical,
            "group": self.sites,
        }
        snapshot = restored(self.state_dict())
        # On the CPU, because copies that only average a model never use them.
        residuals = {name: residual.cpu() for name, residual in snapshot["residuals"]["residuals"].items()}
        snapshot["residuals"] = {**snapshot["residuals"], "residuals": residuals}
        return _copied, (type(self), options, snapshot)

    @cached_property
    def factors(self) -> LowRank:
        """The state of PowerSGD, which is made by its first use."""
        return LowRank(PowerSGD())

    def has_factors(self) -> bool:
        return "factors" in vars(self)

    @property
    def codec(self) -> Any:
        """The codec, policy or PowerSGD settings of parameters without a rule."""
        return self._codec

    @codec.setter
    def codec(self, codec: Algorithm) -> None:
        algorithm = codec
        if isinstance(codec, str) and codec == "auto":
            self._auto = self._auto or Auto()
            algorithm = self._auto
        elif isinstance(codec, str):
            algorithm = _parse_algorithm(codec)
        elif not isinstance(codec, (Codec, PowerSGD)) and not hasattr(codec, "choose"):
            raise ValueError(
                "CompressionState: expected a codec, a policy or PowerSGD, "
                f"got {type(codec).__name__} {reprlib.repr(codec)}; "
                'pass a text such as "auto", "int8" or "powersgd:rank=4"'
            )
        if self._feedback and isinstance(algorithm, Codec) and not algorithm.bounded:
            raise ValueError(f"CompressionState: {algorithm} leaves residuals unbounded; pass feedback=None")
        if self._feedback is False and isinstance(algorithm, PowerSGD):
            raise ValueError(
                "CompressionState: PowerSGD does not converge without feedback; pass feedback=None"
            )
        if isinstance(algorithm, PowerSGD) and self.residuals.residual_dtype != "float32":
            raise ValueError(
                f"CompressionState: PowerSGD needs float32 residuals, got {self.residuals.residual_dtype}; "
                "leave residual_dtype out"
            )
        self._codec = algorithm

    def codec_of(self, name: str, ndim: int) -> Codec | Policy:
        """Returns the codec or policy of a parameter; with PowerSGD, for the case that it is not factored."""
        default: Codec | Policy = NONE if isinstance(self.codec, PowerSGD) else self.codec
        if hasattr(default, "for_tensor"):
            default, has_rule = default.for_tensor(name)
            if has_rule:  # the rules of a `PerLayer` policy come first
                return default
        return self._rules.choose(name, ndim, default)

    def keeps_residual(self, codec: Codec | Policy) -> bool:
        """Returns whether the encoding errors of ``codec``, or of a policy, are kept as residuals."""
        bounded = codec.bounded if isinstance(codec, Codec) else True
        return bounded and self._feedback is not False

    def bind(self, ddp: DistributedDataParallel) -> None:
        """Binds the state to ``ddp``. Its first step is grouped as the last step was."""
        self.check_loaded(ddp)
        if self._in_step:
            self._abandon_step()
        self._unchecked_origin = None
        self.is_copy = False
        self.module.bind(ddp)
        self._order_by_shape(named_parameters(ddp))
        for pattern in self._rules.unused(self.module.sizes):
            warnings.warn(
                f"CompressionState: no parameter fits the rule {pattern!r}; names are those of "
                f"model.named_parameters(), such as {next(iter(self.module.sizes), '')!r}",
                stacklevel=3,
            )
        self.layout.expect(self.layout.buckets)

    serve = bind  # name of version 0.1

    def _abandon_step(self) -> None:
        """Undoes a step whose backward pass raised an error, after which DDP needs a new module."""
        for call in self.calls:
            with suppress(RuntimeError):  # that error, or a consequence
                call.wait()
        self.forget_step()
        self.factors.abandon()
        self.layout.abandon()
        self._in_step = False

    def _order_by_shape(self, parameters: Mapping[str, torch.Tensor]) -> None:
        """Reorders residuals of version 0.1.0, which had the order of parameters in memory."""
        if self._by_shape or not parameters:
            return
        self._by_shape = True
        snapshot = self.residuals.state_dict()
        for name, residual in snapshot["residuals"].items():
            if strides := strides_in_bucket([parameters[name]]).get(0):
                flat = residual.view(-1)
                flat.copy_(flat.as_strided(parameters[name].shape, strides).reshape(-1))
        self.residuals.load_state_dict(snapshot)

    def names_of(self, parameters: Sequence[torch.Tensor]) -> list[str]:
        """Returns the names of ``parameters``; if they are new, finds and binds their DDP module."""
        if not self.module.has(parameters):
            self.bind(self.module.find_owner(self, parameters[0]))
        return self.module.names_of(parameters)

    def check_loaded(self, ddp: DistributedDataParallel) -> None:
        """Raises ValueError if the sites or a loaded snapshot do not fit the model, or its group."""
        members = dist.get_process_group_ranks(ddp.process_group)
        if self.sites is not None and sorted(sum(self.sites, ())) != sorted(members):
            raise ValueError(
                f"CompressionState: expected sites of the DDP module's ranks {members}, got {self.sites}"
            )
        if self._unchecked_origin is None:
            return
        place = rank_and_world(ddp.process_group)
        ranks = self._unchecked_origin.ranks
        if ranks is not None and self._unchecked_origin.place != place:  # the group is not the default one
            self._load(reshard(ranks, *place), ranks)
        sizes = {name: param.numel() for name, param in named_parameters(ddp).items()}
        self._unchecked_origin.check(place, sizes)

    def begin(self, parameter: torch.Tensor | None = None) -> None:
        """Begins the reduction of a bucket that has ``parameter``; without one, gradients count as cleared.

        Raises ValueError if the residuals belong to another world size.
        """
        group = self.module.group
        world = dist.get_world_size(group)
        if self._world not in (0, world):
            raise ValueError(
                f"CompressionState: its residuals are one rank's of {self._world}, the group has {world}; "
                "load_state_dict(dance.ddp.reshard(the snapshots of all ranks, rank, world))"
            )
        self._rank = dist.get_rank(group)
        self._world = world
        if not self._in_step:
            self._in_step = True
            self._forget_nonfinite_step()
            if parameter is None or self._accumulation.starts_cleared(parameter):
                self.residuals.begin_step()
                if self.has_factors():
                    self.factors.begin_step()

    def forget_step(self, applied: float = 0.0) -> None:
        """Restores the residuals from before the last step.

        Call it on all ranks, before the next backward pass, when you skip the optimizer step. Steps with
        non-finite gradients are forgotten automatically.

        Args:
            applied: The fraction of the step that was applied: max_norm / norm for a clipped one.
        """
        if not self._world:
            return  # before the first step
        self.residuals.forget_step(applied)
        if applied == 0.0:
            self.factors.forget_step()
        self._nonfinite.clear()

    def _forget_nonfinite_step(self) -> None:
        """Undoes the last step if it had a non-finite gradient: a GradScaler has skipped it."""
        previous_count = self._nonfinite_factors
        if self.has_factors():
            self._nonfinite_factors = self.factors.stats()["nonfinite"]
        if self._nonfinite or self._nonfinite_factors > previous_count:
            self.forget_step()

    def residual(self, name: str, like: torch.Tensor) -> torch.Tensor:
        """Returns the residual of ``name``, not a copy; zeros in the shape of ``like`` if it is new."""
        residual: torch.Tensor = self.residuals.get_or_create(name, like)
        if residual.device != like.device:
            residual = residual.to(like.device)
            self.residuals.put("residual", name, residual)
        self.residuals.save([name], residual)
        return residual

    def count(self, work: Work) -> None:
        """Adds the statistics of a completed collective; may be called on any thread."""
        self._nonfinite.add(work.stats())
        self._totals.add(work.stats(), failed=work.exception() is not None)

    def end_step(self) -> None:
        """Ends a step, after its last bucket."""
        self.step += 1
        self._in_step = False
        self.calls.clear()
        self._accumulation.end_step()
        self.layout.end_step()

    def count_factored(self, numel: int, dtype: str) -> None:
        """Adds a call for ``numel`` elements that are sent as `factors`, which count bytes and seconds."""
        call = CallStats(collective="all_reduce", algorithm="powersgd", world=self._world, numel=numel)
        call.codec = str(self._codec)
        call.raw_bytes = self.factors.ring_nbytes(numel, dtype)
        self._totals.add(call, failed=False)

    def stats(self) -> dict[str, Any]:
        """Returns the totals of this rank, as `dance.distributed.stats` does, and the number of steps."""
        totals = {"steps": self.step, **self._totals.read()}
        for name, value in self.factors.stats().items():
            totals[name] += value
        return totals | link_stats(None)

    def rescale(self, factor: float) -> None:
        """Multiplies all residuals by ``factor``, for a loss scale that has changed (torch.amp)."""
        self._forget_nonfinite_step()
        snapshot = self.residuals.state_dict()
        for residual in snapshot["residuals"].values():
            residual.mul_(factor)
        self.residuals.load_state_dict(snapshot)

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot of this rank, with copies of the tensors. Every rank saves its own, or all call
        `full_state_dict`.

        It holds the state of a policy, including that of "auto", but not the codec: residuals fit any.
        """
        self._forget_nonfinite_step()
        policy_state = None
        if hasattr(self._codec, "state_dict"):
            policy_state = (self._codec.state_dict(),)  # a tuple stays whole (`with_whole`)
        snapshot: _RankSnapshot = {
            "step": self.step,
            "rank": self._rank,
            "world": self._world,
            "residuals": restored(self.residuals.state_dict()),
            "by_shape": self._by_shape,
            "factors": self.factors.state_dict(),
            "layout": self.layout.buckets,
            "policy": policy_state,
        }
        return with_whole(dict(snapshot))

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a snapshot of this rank, or of all ranks (`full_state_dict`), and copies its tensors.

        The run resumes bit-exactly. Raises ValueError, with nothing changed, if the snapshot is of another
        model, rank or world size (see `reshard`), or has lost residuals; without a DDP module to compare
        with, `attach` raises it later. The state of a policy is dropped if there is none now.
        """
        ranks = state.get("ranks") if isinstance(state, Mapping) else None
        group = self.module.group if self.module.is_bound else None
        if ranks is not None:
            state = reshard(ranks, *rank_and_world(group))
        self._load(state, ranks)

    def _load(self, state: Mapping[str, Any], ranks: _RankStates | None) -> None:
        """Loads the snapshot of one rank; ``ranks`` are those of all, if it came from them."""
        if not isinstance(state, Mapping) or "residuals" not in restored(state):
            raise ValueError("CompressionState: expected what state_dict or reshard gave")
        snapshot = cast(_RankSnapshot, restored(state))
        origin = _SnapshotOrigin.from_snapshot(snapshot, ranks)
        if self.module.is_bound:
            origin.check(rank_and_world(self.module.group), self.module.sizes)

        self.residuals.load_state_dict(snapshot["residuals"])
        self._unchecked_origin = None if self.module.is_bound else origin
        self._by_shape = snapshot.get("by_shape", False)
        self._order_by_shape(self.module.parameters())
        self.factors.load_state_dict(snapshot["factors"])
        self.residuals.begin_step()  # `forget_step` must not go back before the snapshot
        self.factors.begin_step()

        policy_state = snapshot["policy"]
        if policy_state is not None and hasattr(self._codec, "load_state_dict"):
            if isinstance(policy_state, tuple):  # earlier versions stored it bare
                policy_state = policy_state[0]
            self._codec.load_state_dict(policy_state)
        self.layout.expect(snapshot["layout"])
        self.step = snapshot["step"]
        self._rank = snapshot["rank"]
        self._world = snapshot["world"]

    def _state_group(self) -> dist.ProcessGroup | None:
        return self.module.group


def _copied(
    state_class: type[CompressionState], options: Mapping[str, Any], snapshot: Mapping[str, Any]
) -> CompressionState:
    """Rebuilds a state from its pickle, which refers to this function by name."""
    state = state_class(**options)
    state.load_state_dict(snapshot)
    state.is_copy = True
    return state


def _parse_algorithm(text: str) -> Codec | PowerSGD:
    name = text.partition(":")[0].strip()
    if name == "powersgd":
        return PowerSGD.parse(text)
    examples = {codec_class.name: codec_class.examples[0] for codec_class in CODECS}
    examples |= {PowerSGD.name: PowerSGD.examples[0], "auto": "auto"}
    if name not in examples:
        raise unknown_codec(text, examples)
    return to_codec(text)


@dataclass
class _SnapshotOrigin:
    """The rank, world size and parameters of a loaded snapshot, to be compared with those of a DDP module."""

    place: tuple[int, int] | None  # None: saved before the first step
    sizes: dict[str, int | None]  # elements by name; None: unknown
    ranks: _RankStates | None  # if it was taken from those

    @classmethod
    def from_snapshot(cls, snapshot: _RankSnapshot, ranks: _RankStates | None) -> _SnapshotOrigin:
        sizes: dict[str, int | None] = {}
        for names in snapshot["layout"]:
            sizes.update(dict.fromkeys(names))
        sizes.update(dict.fromkeys(snapshot["factors"]["factors"]))
        for name, residual in snapshot["residuals"]["residuals"].items():
            sizes[name] = residual.numel()
        place = (snapshot["rank"], snapshot["world"]) if snapshot["world"] else None
        return cls(place, sizes, ranks)

    def check(self, place: tuple[int, int], sizes: Mapping[str, int]) -> None:
        """Raises ValueError if ``place`` (rank and world size) or the parameters differ from the saved."""
        if self.place is not None:
            check_place(self.place, place, "CompressionState", "dance.ddp.reshard")
        for name, numel in self.sizes.items():
            size = sizes.get(name)
            if size is None or numel not in (None, size):
                problem = "is no parameter here" if size is None else f"has {numel} elements, here {size}"
                raise ValueError(
                    f"CompressionState: the snapshot is of another model: its {name!r} {problem}; load it "
                    "around the model that it was saved with"
                )


def reshard(states: Sequence[Mapping[str, Any]], rank: int, world: int) -> dict[str, Any]:
    """Converts `CompressionState` snapshots to another world size, preserving the sum of the residuals.

    Args:
        states: The snapshots of all former ranks, in order.
        rank: The new rank.
        world: The new world size.

    Returns:
        The snapshot for ``rank``.

    Example:
        >>> state.load_state_dict(dance.ddp.reshard(states, dist.get_rank(), dist.get_world_size()))
    """
    return resharded(states, rank, world, "residuals", error_feedback.reshard)
