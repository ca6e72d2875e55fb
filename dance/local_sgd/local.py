"""`LocalSGD`: the public class, a facade over the parts that the package's docstring lists.

After H inner steps each rank sends its pseudo-gradient theta_start - theta, compressed. The mean over all
ranks is the gradient of an outer optimizer, whose step every rank takes from theta_start. That is one
message per H steps instead of one per step, and a codec makes it smaller.

`Rounds` runs the loop. With ``members`` a `LocalReplica` wraps it, and recovers from lost nodes. The loop is
*idle* if a round has just ended and no message is pending.
"""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from operator import attrgetter
from typing import Any, Literal

import torch
import torch.distributed as dist

from dance.base.snapshot import HasRankState
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.groups.model_tensors import Parameters
from dance.distributed.groups.settings_check import describe_codec
from dance.distributed.members import Members
from dance.distributed.transports.hierarchy import GroupLike, parse_sites
from dance.errors import PeerError
from dance.local_sgd import arguments, pickles, replica, snapshot
from dance.local_sgd.auto import TunedRounds, make_tuner
from dance.local_sgd.choice import list_candidates
from dance.local_sgd.emergency import GRACE_S
from dance.local_sgd.learning_rate import RateScale
from dance.local_sgd.limits import Limits
from dance.local_sgd.loops import make_rounds
from dance.local_sgd.model import TrackedModel
from dance.local_sgd.outer import averaging
from dance.local_sgd.placement import Placement
from dance.local_sgd.rounds import Rounds
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shards import check_shards
from dance.local_sgd.shared_model import Options, SharedModel
from dance.local_sgd.sites import check_replicas, find_placement
from dance.local_sgd.stats import collect_stats


class _ForwardedAttribute[T]:
    """A descriptor that forwards an attribute of `LocalSGD` to one of its parts.

    With ``every = _ForwardedAttribute("schedule")``, ``self.every`` is ``self._rounds.schedule.every``.
    """

    def __init__(self, part: str) -> None:
        self._get_part = attrgetter(f"_rounds.{part}")

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, local: LocalSGD | None, owner: type | None = None) -> T:
        if local is None:  # accessed on the class
            return self  # type: ignore[return-value]
        value: T = getattr(self._get_part(local), self._name)
        return value

    def __set__(self, local: LocalSGD, value: T) -> None:
        setattr(self._get_part(local), self._name, value)


class LocalSGD(HasRankState):
    """Averages a model over the ranks of ``group`` every ``every`` steps.

    The method is local SGD (Stich 2019) with error feedback. Between two distant ranks a part takes two round
    trips plus its bytes, and one more round trip for each further 4 MB. Below one bit per parameter there are
    sparse codecs, such as "topk:ratio=0.0625,values=sign" with 0.44 bits, and ``low_rank``. ``scale_lr`` also
    divides decoupled weight decay by its factor. A rank that is k times as fast as the slowest needs about k
    times ``delay`` extra steps; its change is divided by the steps that it took (FedNova, Wang et al. 2020).

    The ranks of each site can share one model, by FSDP2 or by DDP with ``mesh.get_group("within")``:

        mesh = init_device_mesh("cuda", (num_sites, 8), mesh_dim_names=("between", "within"))
        model = fully_shard(model, mesh=mesh["within"])

    Muon (Jordan et al. 2024; torch 2.9 or newer) suits the matrices of a transformer's blocks:

        lists = [each for each in model.modules() if isinstance(each, torch.nn.ModuleList)]
        inner = [*dict.fromkeys(p for each in lists for p in each.parameters() if p.ndim == 2)]
        others = [p for p in model.parameters() if all(p is not matrix for matrix in inner)]
        muon = torch.optim.Muon(inner, lr=4e-3, adjust_lr_fn="match_rms_adamw")
        optimizers = muon, torch.optim.AdamW(others, lr=4e-3)
        local = LocalSGD(model, every=5, delay=1, codec="eden:bits=1", scale_lr=optimizers)

    The shared weights and the residuals take 8 bytes per parameter on the model's device, and packets about
    1. A delay of a quarter of ``every`` adds 1 over gloo and 3 over NCCL, and `diloco` adds 4. Another outer
    optimizer than `OuterSGD`, or ``members``, adds 8.

    You may put a moving average into the model between two steps, and the trained weights back. If you call
    `sync` meanwhile or train on, as with a schedule-free optimizer, the ranks average those weights
    uncompressed. Swaps of less than 5 % of the tensors, swaps after every step, and small rollbacks without
    ``load_state_dict`` are taken for training. On a GPU, call `sync` after you write to ``.data``.

    Pruned weights stay zero. Under a coarse codec or ``low_rank``, a parameter travels in "int8" if it has a
    gradient hook or many zeros at all ranks, and once uncompressed when more of its weights become zero. The
    ranks agree on such masks anew after a resume, which then need not be bit-exact. Masks are not noticed in
    a sharded model, and on a GPU only by their hook or in the first round. There, and for rows that you
    freeze after ``backward()``, keep the default codec, and zero the pruned weights after `step`.

    These are the limits:

    - If the ranks' data differ, the old residuals that ``sync_codec`` sends can make the model worse.
    - `diloco` (Douillard et al. 2023) needs precise codecs, similar data and thousands of rounds. Only
      `OuterSGD` gives equal bits on different CPUs.
    - With a sparse codec under your own outer optimizer, the bytes grow with the number of ranks, and
      momentum can diverge.
    - DDP and ZeroRedundancyOptimizer are refused if they span the ranks that average, and so is a sharded
      model with ``members``.
    - A new or unfrozen layer is averaged uncompressed in its first round.
    - ``every="auto"`` was tuned only on small models, in a simulator.
    - A collective during an extra step, over NCCL or in another group, hangs until its timeout.
    - A save at only one rank, or in an exception or signal handler, does not resume exactly. With ``members``
      and your own files, call ``members.record_checkpoint(local.steps)`` after writing them, and load this
      object last, by `rejoin`.

    Example:
        >>> local = LocalSGD(model, every=5, delay=1, codec="eden:bits=1", scale_lr=optimizer)
        >>> for batch in data:
        ...     loss(model, batch).backward(); optimizer.step(); optimizer.zero_grad()
        ...     local.step()
        >>> local.sync()

    The constructor copies parameters and buffers from the group's rank 0, and sends only those that differ.
    After each `sync` the parameters are bit-identical at all ranks. Parameters and persistent floating-point
    buffers are sent only if they change; buffers are sent uncompressed. Layers may be frozen, unfrozen,
    replaced, wrapped and loaded at any time. To copy or pickle this object, do so together with the module.
    Parameters and buffers that DDP is told to ignore stay as they are at each rank.

    Args:
        parameters: A module, ``module.named_parameters()`` or a mapping of names to tensors, with equal names
            and shapes at all ranks. Trained ones are float32, float16, bfloat16 or complex64, on one device.
        every: Inner steps of a round. With "auto" the ranks choose the interval, and the delay
            unless you give one, from the measured link, step time and divergence.
        delay: Inner steps between sending and the outer step, so that no rank waits for the network. The
            model is sent in ``every // delay`` equal parts, one after another. Ranks then differ until
            `sync`.
        extra_steps: With a delay, the most steps that a rank trains on while a message is late, so that it
            does not wait for a slower rank or link. They are not counted (`is_late`), and a rank that takes
            more steps does not weigh more in the mean. Results then depend on timing.
        codec: A codec, its string, a policy or "auto", for the pseudo-gradients.
        scale_lr: The inner optimizer, or several. They then step with sqrt(N) times their learning rate, for
            N ranks or sites, so that the rate that is best for DDP needs no tuning. Schedulers and logs still
            see your rate, and SGD, which needs no factor, gets none. True: `add_optimizer` names them.
        low_rank: Send each matrix as two factors of this rank, in ``codec``, a dense one such as
            "eden:bits=2". Every rank sends its factors to all others, so this suits few ranks.
        sync_codec: The codec of `sync`, which then also sends the residuals in full. By default `sync` is an
            ordinary message.
        outer_optimizer: Makes a torch optimizer from a list of float32 tensors, such as `diloco`. The default
            is plain averaging; with topk or dgc its learning rate is above 1 and residuals decay.
        feedback: Whether encoding errors are added to the next pseudo-gradient, or the `ErrorFeedback` that
            does so. A round that is sent uncompressed drops them.
        low_memory: Keep 2 bytes per parameter instead of 8: the shared weights are bfloat16, and encoding
            errors stay in each rank's own weights. Ranks then differ until `sync`, which sends int8 or finer.
        group: The process group; None for the default one. Or the sites, one in each row, as a 2-D
            `DeviceMesh` or as lists of ranks.
        hierarchical: Send one model's bytes from each site, and make one automatic choice for all its ranks.
            A site is the ranks over which the model is sharded or wrapped in DDP, or else a row of ``group``
            or a machine of torchrun. All its ranks make a `LocalSGD`, also if ``group`` has one of each site.
        members: Replaces ``group`` for independently started nodes. Training continues when a node is lost; a
            restarted one copies the others' model and `steps`, so end the loop by `steps`. A node with
            non-finite weights is reset to the shared model, and leaves the third time in a row.
        min_nodes: With ``members``, the number of nodes below which the others wait for more.
        wait_s: With ``members``, the seconds that nodes wait for a new group; then `step` raises PeerError.
            They wait as long for the message of a node that is alive, and then regroup.
        lockstep: Raise ValueError if the ranks have taken different numbers of steps when they send.
        steps: With ``every="auto"``, the inner steps of the whole run.
        deadline: With ``every="auto"``, the end of the run: seconds from now, a timedelta, a datetime, or a
            string such as "18:00".
        budget: With ``every="auto"``, the bytes that a rank may send, startup included: a number, or a string
            such as "500 MB" or "2 GB per day".

    Attributes:
        bytes_sent: Bytes that this rank has sent: startup, packets and gloo's framing. With sites, only those
            sent to other sites.
        raw_bytes: Bytes that its messages would have taken uncompressed.
        every, delay, codec: May be set between steps, to the same values at all ranks.
        feedback, outer_optimizer: The objects that hold the residuals and take the outer steps.

    Raises:
        ValueError: For an invalid argument; at all ranks if they differ in settings, names or shapes.
    """

    every = _ForwardedAttribute[int]("schedule")
    delay = _ForwardedAttribute[int]("schedule")
    bytes_sent = _ForwardedAttribute[int]("shared.placement")
    raw_bytes = _ForwardedAttribute[int]("shared.placement")
    codec = _ForwardedAttribute[Any]("shared.options")
    sync_codec = _ForwardedAttribute[Any]("shared.options")
    feedback = _ForwardedAttribute[ErrorFeedback | None]("shared.options")
    outer_optimizer = _ForwardedAttribute[torch.optim.Optimizer]("shared")
    _scale: RateScale | None = None
    _checks_replicas = False  # in the first step, when it is known whether DDP reduces the gradients

    def __init__(
        self,
        parameters: Parameters,
        *,
        every: int | Literal["auto"],
        delay: int | None = None,
        extra_steps: int = 0,
        codec: str | Codec | Any = "int8",
        scale_lr: bool | torch.optim.Optimizer | Sequence[torch.optim.Optimizer] = False,
        low_rank: int | None = None,
        sync_codec: str | Codec | None = None,
        outer_optimizer: Callable[[list[torch.Tensor]], torch.optim.Optimizer] | None = None,
        feedback: bool | ErrorFeedback = True,
        low_memory: bool = False,
        group: GroupLike = None,
        hierarchical: bool = True,
        members: Members | None = None,
        min_nodes: int = 1,
        wait_s: float = 600.0,
        lockstep: bool = False,
        steps: int | None = None,
        deadline: float | str | datetime | timedelta | None = None,
        budget: float | str | None = None,
    ) -> None:
        limits = Limits.parse(steps, deadline, budget, time.time())
        arguments.check_arguments(every, delay, outer_optimizer, feedback, limits)
        arguments.check_extra_steps(extra_steps, every, delay)
        optimizers = arguments.list_optimizers(scale_lr)
        if low_memory:
            arguments.check_low_memory(outer_optimizer, feedback, has_members=members is not None)
        if low_rank is not None:
            arguments.check_low_rank(low_rank, every, arguments.as_codec(codec))
        arguments.check_nodes(group, members, min_nodes)

        model = TrackedModel.from_parameters(parameters)
        options = Options(
            codec=arguments.as_codec(codec),
            make_outer=outer_optimizer or averaging,
            has_default_outer=outer_optimizer is None,
            sync_codec=None if sync_codec is None else to_codec(sync_codec),
            low_rank=low_rank,
            feedback=feedback if isinstance(feedback, ErrorFeedback) else None,
            owns_feedback=feedback is True and not low_memory,
            low_memory=low_memory,
            folds_errors=feedback is True and low_memory,
            has_members=members is not None,
        )
        if options.owns_feedback:
            # With a policy any codec will do here, since residuals fit all that it may choose.
            feedback_codec = options.codec if isinstance(options.codec, Codec) else "int8"
            options.feedback = ErrorFeedback(feedback_codec)
        candidate_codecs = list_candidates(codec) if every == "auto" else ()

        # Ranks that differ in these would deadlock, or continue from different means.
        settings = {
            "every": every,
            "delay": delay,
            "codec": describe_codec(options.codec),
            "outer_optimizer": "given" if outer_optimizer else "left out",
            "feedback": str(bool(feedback)),
            "low_memory": str(low_memory),
            "sync_codec": str(options.sync_codec),
            "low_rank": low_rank,
            "scale_lr": str(bool(scale_lr)),
            "extra_steps": extra_steps,
            "steps": steps,
            "deadline": str(deadline is not None),
            "budget": budget,
        }

        # Meet the other ranks, and compare the settings and the models.
        recovery = None
        site_shares_model = False
        with model.inference_mode():
            if members is None:
                settings["hierarchical"] = str(hierarchical)
                settings["group"] = str(parse_sites(group))
                placement, site_shares_model = find_placement(
                    model, settings, group, hierarchical=hierarchical
                )
            else:
                recovery = replica.enter(members, model, settings, min_nodes=min_nodes, wait_s=wait_s)
                placement = Placement(model=model, group=recovery.roster.group.message_group)
                check_shards(model, placement.group)
            model.record_full_agreement()  # frozen parameters and buffers are sent only if they change later

        shared = SharedModel(placement, options, model.weights())
        self._checks_replicas = not site_shares_model

        schedule = Schedule(
            every=1 if every == "auto" else every,
            delay=delay or 0,
            extra_steps=extra_steps,
            lockstep=lockstep,
        )
        tuner = None
        if every == "auto":
            tuner = make_tuner(shared, candidate_codecs, delay, limits)
        self._rounds = make_rounds(schedule, shared, tuner)
        if isinstance(self._rounds, TunedRounds):
            self._rounds.apply_choice()  # sets the tuner's first interval, delay and codec

        self._replica: replica.LocalReplica | None = None
        if recovery is None:
            self._rounds.connect()
        else:
            self._replica = replica.LocalReplica(self._rounds, recovery, wait_s=wait_s)
            recovery.attach(self._replica)
        if scale_lr:
            self._scale = self._make_rate_scale(optimizers, site_shares_model=site_shares_model)

    def _make_rate_scale(
        self, optimizers: Sequence[torch.optim.Optimizer], *, site_shares_model: bool
    ) -> RateScale:
        """Returns the hooks of ``scale_lr``, for the number of models that are averaged."""
        if self._replica is not None:
            return RateScale(self._replica.size, optimizers)  # a function, since nodes leave and join
        placement = self._rounds.shared.placement
        return RateScale(placement.count_learners(site_shares_model=site_shares_model), optimizers)

    def _select_loop(self) -> Rounds | replica.LocalReplica:
        """Returns the object that takes steps and syncs."""
        return self._rounds if self._replica is None else self._replica

    def add_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Applies ``scale_lr`` to an inner optimizer, from its next step on; does nothing without it."""
        if self._scale is not None:
            arguments.list_optimizers([optimizer])  # raises ValueError if it is no optimizer
            self._scale.add(optimizer)

    def step(self) -> bool:
        """Counts an inner step, and sends and takes outer steps when they are due.

        Returns:
            True after every ``every`` steps, when a round ends; without a delay an outer step was then taken.

        Raises:
            NonFiniteError: At all ranks, if any rank's weights were not finite; nothing has changed.
            ValueError: At all ranks, if they were resumed from different rounds or hold different layers.
                With ``extra_steps``, also if a rank waits in a collective that this one cannot reach.
                In the first step, if DDP reduces the gradients over the same ranks.
        """
        if self._scale is not None and not self._scale.optimizers:
            raise ValueError(
                "local_sgd: scale_lr=True has no optimizer to scale; pass scale_lr=optimizer, or call "
                "add_optimizer before the first step"
            )
        if self._checks_replicas:
            check_replicas(self._rounds.shared.placement, is_tuned=isinstance(self._rounds, TunedRounds))
            self._checks_replicas = False
        with self._rounds.emergencies.communicating():
            has_round_ended = self._select_loop().step()
        self._rounds.swaps.after_step()
        return has_round_ended

    def sync(self) -> None:
        """Ends the round now and makes the model equal at all ranks; all ranks call it.

        Call it before you evaluate, export or save one model for all ranks, and at the end of training. It
        changes parameters and buffers in place. Weights that the program has swapped in since the latest step
        are averaged uncompressed. With ``members`` it returns only when all nodes that are present have the
        result.

        Raises:
            NonFiniteError: At all ranks, if any rank's weights are not finite; nothing has changed.
        """
        self._rounds.swaps.before_sync()
        with self._rounds.emergencies.communicating():
            self._select_loop().sync()
        self._rounds.swaps.after_sync()

    def has_swapped_weights(self) -> bool:
        """Returns whether the program has replaced this rank's weights since the latest step.

        It compares a sample of the weights that torch optimizers train, and sends nothing. If training then
        goes on from such weights, the next message averages them uncompressed.
        """
        return self._rounds.swaps.find_swap()

    @property
    def steps(self) -> int:
        """The inner steps of the run, without extra ones. Let it drive schedules and end the loop.

        With ``members`` it jumps to the step of the others when a node returns.
        """
        return self._read_schedule().steps

    @property
    def round(self) -> int:
        """The number of completed rounds."""
        return self._read_schedule().round

    def _read_schedule(self) -> Schedule:
        """Returns the counters of the run, and notes that the loop follows them."""
        if self._replica is not None:
            self._replica.hand_count.steps_since_read = 0
        return self._rounds.schedule

    @property
    def in_sync(self) -> bool:
        """Whether all ranks hold the same model, as after `sync`; the same at all ranks."""
        shared = self._rounds.shared
        weights_hold_errors = shared.options.folds_errors and shared.has_folded_errors
        return self._rounds.is_idle() and not weights_hold_errors

    @property
    def is_late(self) -> bool:
        """Whether the latest `step` was one of the ``extra_steps``, which other ranks may not take.

        Do not count such a step, and skip schedulers, checkpoints and collectives after it.
        """
        if self._replica is not None:
            self._replica.hand_count.reads_is_late = True
        return self._rounds.is_late()

    @property
    def done(self) -> bool:
        """Whether the run has reached its ``steps`` or its ``deadline``; the same at all ranks."""
        return self._rounds.is_done()

    def stats(self) -> dict[str, Any]:
        """Returns this rank's figures. It sends nothing, so any rank may call it at any time.

        Returns:
            ``steps`` and ``rounds`` so far; the present ``every``, ``delay`` and ``codec`` (a string; a
            policy's latest choice); ``bytes_sent``, and ``ddp_bytes``, which DDP would have sent in as many
            steps; ``wait_s``, the seconds spent on messages since the start or the resume, and their
            ``wait_share`` of that time. ``link_mbps`` and ``drift`` describe the latest round, and are None
            before it. The drift is the distance from this rank's weights to the new shared ones, divided by
            its own change: 0 if all ranks learn the same, and 0.7 for two with unrelated updates.
            ``lr_scale`` is the factor of ``scale_lr``. With ``extra_steps`` there are also the
            ``extra_steps`` that this process has taken, and its present ``weight`` in the mean. Between
            machines ``link_is_lower_bound``, ``round_trip_s`` and ``packet_loss`` are the kernel's figures.
        """
        rounds = self._rounds
        stats = collect_stats(self._read_schedule(), rounds.shared, rounds.costs)
        stats["lr_scale"] = 1.0
        if self._scale is not None and self._scale.optimizers:
            stats["lr_scale"] = max(self._scale.factor(optimizer) for optimizer in self._scale.optimizers)
        if rounds.schedule.extra_steps:
            stats["extra_steps"] = rounds.schedule.extra_steps_taken
            stats["weight"] = rounds.shared.weight
        return stats

    def forget_step(self, applied: float = 0.0) -> None:
        """Reverts the last outer step's change to the residuals, if your outer optimizer skipped that step.

        Call it after `sync` or `step`, at all ranks. After an inner step it does nothing, because inner steps
        change no residual. With a delay a skipped step is reverted automatically.

        Args:
            applied: The factor by which the pseudo-gradient was scaled, if it was clipped instead.
        """
        if self.feedback is None or not self._rounds.is_idle():
            return
        if self._rounds.shared.has_skipped_step or applied:
            self.feedback.forget_step(applied)

    @property
    def members(self) -> Members | None:
        """The ``members`` passed to the constructor."""
        return None if self._replica is None else self._replica.recovery.members

    @property
    def nodes(self) -> tuple[int, ...]:
        """The nodes that currently train together; without ``members`` the ranks of the group."""
        if self._replica is None:
            return tuple(range(dist.get_world_size(self._state_group())))
        return self._replica.recovery.roster.nodes

    def close(self, *, finished: bool | None = None) -> None:
        """Ends ``scale_lr``, and removes all hooks. With ``members`` it leaves the run, which continues.

        Args:
            finished: Whether this node has trained to the end, as for `Members.close`. If a round has just
                ended, it then stays until the others have that round too.
        """
        if self._scale is not None:
            self._scale.close()
            self._scale = None
        try:
            if self._replica is not None:
                self._replica.close(finished=finished)
        finally:
            self._rounds.swaps.close()
            self._rounds.shared.model.unwatch()

    def rejoin(self, state: Mapping[str, Any]) -> None:
        """Loads this node's snapshot; with ``members`` all nodes then resume from the newest model."""
        self.load_state_dict(state)
        if self._replica is not None:
            self._replica.finish_loading()

    def state_dict(self, *, timeout_s: float | None = None) -> dict[str, Any]:
        """Returns a snapshot of this rank: counters, start of the round, outer optimizer and residuals.

        Save the module, the inner optimizer and a policy separately. Residuals differ between ranks, so every
        rank saves its own snapshot, or all call `full_state_dict`.

        Args:
            timeout_s: How long to wait for a pending message, without which the resume is not exact. By
                default one second in an ``except`` block or a signal handler, and else until it arrives.
        """
        emergencies = self._rounds.emergencies
        if timeout_s is None and emergencies.is_emergency():
            timeout_s = GRACE_S
        message = self._rounds.pending
        is_missing = timeout_s is not None and message is not None and not message.arrives_within(timeout_s)
        # An exception has interrupted a message. With members, the replica reverts such a message.
        is_broken_off = emergencies.is_unfinished and self._replica is None
        if is_missing or is_broken_off:
            return snapshot.save(self._rounds, with_message=False)
        self._rounds.wait_for_senders()
        if self._replica is not None:
            self._replica.wait()
        try:
            return snapshot.save(self._rounds)
        except PeerError as error:  # as when a signal has stopped the ranks at different steps
            warnings.warn(f"local_sgd: a resume from this snapshot will not be exact: {error}", stacklevel=2)
            return snapshot.save(self._rounds, with_message=False)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a snapshot. With the states of module and inner optimizer, the run resumes bit for bit.

        Limits given to the constructor override those of the snapshot. The first message raises ValueError if
        ranks have loaded different rounds. With ``members``, the first step gives all nodes the newest model
        of any.

        Raises:
            ValueError: With nothing changed, for other parameters, for residuals of another rank or world
                size (see `reshard`), and for residuals without feedback. Also for a full state that was saved
                without `sync`, if the module has another rank's weights; the first step raises that if you
                load the module afterwards.
        """
        if self._replica is None:
            snapshot.load(self._rounds, state)
        else:
            self._replica.load(state)

    def _state_group(self) -> dist.ProcessGroup | None:
        """Returns the group whose snapshots `full_state_dict` gathers."""
        return self._rounds.shared.placement.user_group

    def __getstate__(self) -> dict[str, Any]:
        """Returns the attributes of this object and of its parts in one dictionary."""
        attributes = dict(vars(self))
        rounds = attributes.pop("_rounds")
        return pickles.flatten(rounds) | attributes

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        """Rebuilds the parts from a result of `__getstate__`."""
        self._rounds, attributes = pickles.rebuild(state)
        vars(self).update(attributes)
        self._replica = None  # a copy is no member of the run
