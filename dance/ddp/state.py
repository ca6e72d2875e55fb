"""`CompressionState`: the mean of a DDP module's gradients, with the rules, PowerSGD's factors and BatchNorm.

In each backward pass the hook calls `begin` for every bucket, and `end_step` after the last. The state does
not refer to its module, because the module owns it.
"""

from __future__ import annotations

import os
import warnings
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from dance.base.snapshot import rank_and_world, wrap_snapshot
from dance.codecs import Codec, Like
from dance.ddp.algorithm import UNCOMPRESSED, Algorithm, check_algorithm, parse_algorithm
from dance.ddp.all_ranks_norm import AllRanksNorm, BatchNormSetting
from dance.ddp.buckets import Bucket
from dance.ddp.layout import Layout
from dance.ddp.masks import Suspects
from dance.ddp.migration import convert_options, order_by_shape
from dance.ddp.overlap import submit_bucket
from dance.ddp.parameters import Rules, make_budget, named_parameters
from dance.ddp.powersgd import LowRank
from dance.ddp.powersgd_settings import PowerSGD
from dance.ddp.snapshot import adopt_snapshot, check_model, reshard, unpack_snapshot
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.groups.settings_check import uses_nccl
from dance.distributed.groups.twins import get_twin
from dance.distributed.transports.hierarchy import GroupLike, hierarchies, parse_sites
from dance.gradients.group_mean import GroupMean
from dance.lowrank.look_ahead import Length, Optimizers
from dance.lowrank.peers import Peers
from dance.lowrank.precision import refine
from dance.lowrank.settings import LowRankCodec, may_be_late
from dance.policy import Auto, Policy
from dance.policy.per_layer import for_tensor


class CompressionState(GroupMean):
    """The state of the hook for one DDP module, which `attach` makes. Arguments must be equal on all ranks.

    Each rank contributes gradient / world size, so the sum of all residuals is the outstanding update at any
    world size. A copy or pickle of a state is a snapshot that is not attached to a module.

    Routine clipping, and a GradScaler's skipped steps and changes of scale, need nothing. Report any other
    loss scale with `rescale`. Loading other weights with ``load_state_dict`` drops their residuals, unless
    you load this state too. After a rollback that writes to the parameters directly, or loads a TorchScript
    module, call `forget_step`. A residual of 30 times the usual size is dropped as a spike; after many
    gradients near zero, that also hits the first large ones.

    If a script clears averaged gradients without an optimizer step, no part of them reaches a later step.
    After two discards within 32 passes, those parameters travel in "int8" until 32 passes have had none. To
    keep a coarser codec, run such passes under ``no_sync()``. Discards are found by the steps of a torch
    optimizer that has the model's own parameters, so call `forget_step` if you update weights by hand.

    A coarse codec spreads its error over a whole tensor. So a gradient travels in "int8" without feedback if
    a hook zeroes some of its elements at all ranks, or if the forward pass masks weights that were zeroed
    before the first step. A codec from ``rules`` is kept, and so is a dense one of 8 bits or more. FSDP2
    changes the codec of a whole sharded module, and a run with ``members`` that of a whole model. Under
    ``torch.nn.utils.prune`` the weight keeps its zeros, but the unused elements of ``weight_orig`` drift.

    A copy of the DDP module has the residuals, and sends uncompressed gradients until it is attached:

        average = torch.optim.swa_utils.AveragedModel(ddp)
        second = copy.deepcopy(ddp)
        dance.ddp.attach(second, codec="int8")

    These are the limits:

    - Sparse, float64 and complex gradients are not compressed.
    - With "topk" or "dgc" on N >= 3 ranks, the ratio is multiplied by N / (2 (N - 1)), so that a rank sends
      about as much as it would to a single peer.
    - DDP cannot continue after an error in the hook. Wrap the model again, and keep the residuals with
      ``dance.ddp.attach(new, state=state)``.
    - The hook cannot be combined with DDP's own mixed precision, or with optimizers that step during the
      backward pass.
    - With ``find_unused_parameters``, a parameter that no rank used in a step loses its residual, except
      under "lowrank". Freeze it, or give it the codec "none".
    - A resume is bit-exact only from the second step on. A rank that loads the state of another also gets its
      offsets of BatchNorm, and learns its own again.
    - A GradScaler is found when it first steps. So if it skips the first step after a resume, the loaded
      residuals miss that change of scale, unless you call `rescale`. Several scalers need that call, too.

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
        batch_norm: With "all-nodes" or "all-ranks", BatchNorm sees all ranks' batches (`dance.batch_norm`).
        report: Print after some steps, and at the end, how long a step computes and waits, and how much the
            other machines add. `stats` then has these figures too.
    """

    suspects: Suspects  # from `bind` on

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
        self._auto: Auto | None = None  # keeps its measurements if the codec changes
        super().__init__(
            codec,
            feedback=feedback,
            min_bytes=min_bytes,
            seed=seed,
            undo=undo,
            hierarchical=hierarchical,
            optimizer=optimizer,
            look_ahead=look_ahead,
            report=report,
        )
        self.sites = parse_sites(group)
        if group is not None and self.sites is None:
            raise ValueError(
                "CompressionState: expected as group a 2-D DeviceMesh or a list of the ranks of each site, "
                f"got {group}; a process group is passed to DistributedDataParallel"
            )
        self.norms = AllRanksNorm(batch_norm)
        self.factors = LowRank(PowerSGD())
        self.layout = Layout()
        self.buckets: dict[tuple[int, ...], Bucket] = {}  # by the ids of their parameters
        self.calls: list[Future[torch.Tensor]] = []  # of this step that change residuals
        self.step = 0
        self.world = 0  # to which the residuals belong; 0: there are none yet
        self.is_copy = False  # a copy, or from a pickle, that was not attached since
        self._rank = 0
        self._rules = rules if isinstance(rules, Rules) else Rules(rules)
        self._ddp_group: weakref.ref[dist.ProcessGroup] | None = None
        self._device = torch.device("cpu")  # of the first parameter
        self._names: dict[int, str] = {}  # by id, since DDP hands its hook tensors without names
        # After a load without a module: the snapshots of all ranks, or none if it had only one.
        self._unchecked: Sequence[Mapping[str, Any]] | None = None
        self._by_shape = True  # False: residuals are in the memory order of their parameters
        self._in_step = False  # between the first and the last bucket of a step
        self._nonfinite_factors = 0  # how often PowerSGD had met non-finite values before the last step

    def _resolve(self, codec: Algorithm) -> Any:
        if isinstance(codec, str) and codec == "auto":
            self._auto = self._auto or Auto()
            return self._auto
        algorithm = parse_algorithm(codec) if isinstance(codec, str) else codec
        check_algorithm(algorithm, self._feedback)
        return super()._resolve(algorithm)

    def describe_codec(self) -> str:
        return str(self.codec) if isinstance(self.codec, PowerSGD) else super().describe_codec()

    def settings(self) -> dict[str, str]:
        own_settings = {"group": str(self.sites), "rules": str(self._rules), "batch_norm": self.norms.setting}
        return super().settings() | own_settings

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
    def ddp_group(self) -> dist.ProcessGroup | None:
        """Is held weakly, or a callback on gloo's thread could end the group, which joins that thread."""
        group = None if self._ddp_group is None else self._ddp_group()
        if group is None and self._ddp_group is not None:
            raise ValueError("the process group is gone; do not destroy it while it is in use")
        return group

    @property
    def group(self) -> dist.ProcessGroup | None:
        """The group of the hook's messages. The script's own collectives must not queue behind late ones."""
        group = self.ddp_group
        if group is None or group.size() == 1 or not may_be_late(self._codec):
            return group
        if self.sites is not None or uses_nccl(group, self._device):
            return group  # sites have connections of their own, and so have the late parts beside NCCL
        return get_twin(group)

    @property
    def uses_low_rank(self) -> bool:
        return isinstance(self.codec, LowRankCodec) and dist.get_world_size(self.ddp_group) > 1

    def connect(self) -> Peers:
        """Returns the channel of "lowrank" and PowerSGD."""
        group, _ = get_group_and_state(self.group)
        return self.make_peers(group, self._device, partial(submit_bucket, sites=self.sites))

    def names_of(self, params: Sequence[torch.Tensor]) -> list[str]:
        """Returns the names of ``params``. Raises ValueError unless they are those of the module."""
        if any(id(param) not in self._names for param in params):
            raise ValueError(
                "CompressionState: a gradient came from another module than the one that this state serves; "
                "call dance.ddp.attach for each DDP module, and give each a state of its own"
            )
        return [self._names[id(param)] for param in params]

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

    def check_loaded(self, ddp: DistributedDataParallel) -> None:
        """Raises ValueError if the sites or a loaded snapshot do not fit the model, or its group."""
        group = ddp.process_group
        members = dist.get_process_group_ranks(group)
        if self.sites is not None and sorted(chain.from_iterable(self.sites)) != sorted(members):
            raise ValueError(
                f"CompressionState: expected sites of the DDP module's ranks {members}, got {self.sites}"
            )
        if self._unchecked is None:
            return
        # Without a module, `load_state_dict` took this rank's part by the default group. DDP may use another.
        if self._unchecked and (self._rank, self.world) != rank_and_world(group):
            self._load({"ranks": self._unchecked}, group, named_parameters(ddp))
        else:
            self._load(self.state_dict(), group, named_parameters(ddp))

    def bind(self, ddp: DistributedDataParallel) -> None:
        """Binds the state to ``ddp``, whose first step will use the buckets of the state's last step."""
        if self._in_step:
            self._abandon_step()
        params = named_parameters(ddp)
        self.is_copy = False
        self.buckets = {}
        self.budget = make_budget(ddp)
        self._ddp_group = weakref.ref(ddp.process_group)
        self._device = next(ddp.parameters()).device
        self._names = {id(param): name for name, param in params.items()}
        self.norms.bind(ddp)
        self.suspects = Suspects(ddp.process_group)
        self.follow(ddp.module, params)
        self.discards.hook_parameters()
        for pattern in self._rules.find_unused(params):
            warnings.warn(
                f"CompressionState: no parameter fits the rule {pattern!r}; names are those of "
                f"model.named_parameters(), such as {next(iter(params), '')!r}",
                stacklevel=3,
            )
        self.layout.expect(self.layout.buckets)

    def close(self) -> None:
        """Undoes `attach`; all ranks call it between the same steps.

        The optimizers and the layers are as before, and gradients travel uncompressed. DDP cannot remove a
        hook, so that stays, and does what DDP does without one. `stats` and `state_dict` keep working.
        """
        super().close()
        self.norms.close()

    # ------------------------------------------------------------------------------------------------- steps

    def begin(self, device: torch.device) -> None:
        """Begins the reduction of a bucket on ``device``.

        Raises ValueError if the residuals belong to another world size.
        """
        if self._in_step:
            return
        rank, world = rank_and_world(self.ddp_group)
        if self.world not in (0, world):
            raise ValueError(
                f"CompressionState: its residuals are one rank's of {self.world}, the group has {world}; "
                "load_state_dict(dance.ddp.reshard(the snapshots of all ranks, rank, world))"
            )
        self._rank = rank
        self.world = world
        self._in_step = True
        self.norms.start_round(self.step, self.ddp_group, device)
        self.begin_pass(self.read_loss_scale(), has_gradients=_is_in_backward() and world > 1)

    def inspect(self, bucket: Bucket, buffer: torch.Tensor) -> None:
        """Looks for masks among the gradients in ``buffer``, before that is reduced."""
        if self.world == 1:
            return

        def read_grad(name: str) -> torch.Tensor:
            grad = self.params[name].grad
            return bucket.get_view(name, buffer) if grad is None else grad

        params = {name: self.params[name] for name in bucket.names if name not in self.masked}
        if names := self.find_suspects(params, read_grad):
            views = {name: bucket.get_view(name, buffer) for name in names}
            self.suspects.add(bucket.names[0], views, self.ddp_group)

    def end_step(self, device: torch.device) -> None:
        """Ends a step, after its last bucket."""
        if (work := self.norms.end_step()) is not None:
            self.count_bytes(work)
        self.masked.update(self.suspects.end_pass(self.ddp_group, device))
        if _is_in_backward():
            _run_after_ddp(self._note_gradients)
        else:  # the rank waits in DDP's `join`
            self.end_pass((), self.bits)
        self.step += 1
        self._in_step = False
        self.calls.clear()
        self.layout.end_step()

    def _note_gradients(self) -> None:
        self.end_pass([name for name, param in self.params.items() if param.grad is not None], self.bits)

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

    def _has_spoiled_residuals(self) -> bool:
        previous_count = self._nonfinite_factors
        self._nonfinite_factors = self.factors.count_nonfinite()
        return super()._has_spoiled_residuals() or self._nonfinite_factors > previous_count

    def _begin_step(self) -> None:
        super()._begin_step()
        self.factors.begin_step()

    def _restore(self, applied: float) -> None:
        super()._restore(applied)
        if applied == 0.0:
            self.factors.forget_step()

    def _count_members(self) -> tuple[float, str]:
        group = self.group
        if group is None or group.size() == 1:
            return 1, ""
        site_sizes = [hierarchy.size for hierarchy in hierarchies(group)]
        if self.sites is not None:
            site_sizes = [len(site) for site in self.sites if dist.get_rank() in site]
        has_machines = bool(site_sizes) or os.environ.get("LOCAL_WORLD_SIZE") == "1"
        return group.size() / max(site_sizes, default=1), "machine" if has_machines else "rank"

    def stats(self) -> dict[str, Any]:
        totals = {"steps": self.step, **super().stats()}
        totals["nonfinite"] += self.factors.count_nonfinite()
        return totals

    # ---------------------------------------------------------------------------------------------- snapshot

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot of this rank, with copies of the residuals on the CPU. Every rank saves its own,
        or all call `full_state_dict`.

        It holds the state of a policy, including that of "auto", but not the codec: residuals fit any.
        """
        snapshot: dict[str, Any] = {
            **self.save(),
            "step": self.step,
            "rank": self._rank,
            "world": self.world,
            "by_shape": self._by_shape,
            "factors": self.factors.state_dict(),
            "layout": self.layout.buckets,
            "policy": (self._codec.state_dict(),) if hasattr(self._codec, "state_dict") else None,
        }
        if (norm_state := self.norms.state_dict()) is not None and self.step > 0:
            snapshot["batch_norm"] = (norm_state,)
        return wrap_snapshot(snapshot)  # packed for torch.distributed.checkpoint

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a snapshot of this rank, or of all ranks (`full_state_dict`), and copies its tensors.

        The run resumes bit-exactly. With the snapshot of another rank, this rank logs a warning and starts
        with zero residuals. The state of a policy is dropped if there is none now.

        Raises ValueError, with nothing changed, if the snapshot is of another model, has lost residuals, or
        is of another world size (see `reshard`), unless all ranks load that of rank 0. Without a DDP module
        to compare with, `attach` raises it later.
        """
        self._load(state, self.ddp_group, self.params)

    def _load(
        self, state: Mapping[str, Any], group: dist.ProcessGroup | None, params: Mapping[str, torch.Tensor]
    ) -> None:
        """Loads ``state`` for this rank of ``group``, and for a module if there are ``params``."""
        rank_states = state.get("ranks", ()) if isinstance(state, Mapping) else ()
        snapshot = unpack_snapshot(reshard(rank_states, *rank_and_world(group)) if rank_states else state)
        if params:
            check_model(snapshot, params)
            snapshot = adopt_snapshot(snapshot, group)

        self.norms.load_state_dict(*snapshot.get("batch_norm", ()))
        self.load(snapshot)
        self.factors.load_state_dict(snapshot["factors"])
        if params and not snapshot["by_shape"]:
            order_by_shape(self.residuals, params)
        if snapshot["policy"] is not None and hasattr(self._codec, "load_state_dict"):
            self._codec.load_state_dict(*snapshot["policy"])
        self.layout.expect(snapshot["layout"])
        self.checked_names = set(chain.from_iterable(snapshot["layout"]))
        self.step = snapshot["step"]
        self.world = snapshot["world"]
        self._rank = snapshot["rank"]
        self._by_shape = bool(params) or snapshot["by_shape"]
        self._unchecked = None if params else rank_states

    def _state_group(self) -> dist.ProcessGroup | None:
        """Returns the group over which `full_state_dict` gathers the snapshots."""
        return self.ddp_group


def _is_in_backward() -> bool:
    return torch._C._current_graph_task_id() != -1


def _run_after_ddp(callback: Callable[[], None]) -> None:
    """Calls ``callback`` at the end of this backward pass, after DDP's own callback has written gradients."""
    queue = torch.autograd.Variable._execution_engine.queue_callback
    queue(partial(queue, callback))


def _copied(
    state_class: type[CompressionState], options: Mapping[str, Any], snapshot: Mapping[str, Any]
) -> CompressionState:
    """Rebuilds a state from its pickle, which refers to this function by name."""
    state = state_class(**convert_options(options))
    state.load_state_dict(snapshot)
    state.is_copy = True
    return state
