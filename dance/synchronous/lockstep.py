"""`Lockstep`: makes every optimizer of a script step on the mean gradient of all ranks.

Its owner marks the steps of the script: `meet`, then `begin_step`, the script's code, and `end_step`. Within
a step, each group of gradients is averaged when the script first reads it, or else when its optimizer steps.
"""

from __future__ import annotations

import logging
import warnings
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import TypedDict

import torch
from torch import Tensor
from torch.optim import Optimizer

from dance.distributed.members import Group
from dance.distributed.recovery import Recovery
from dance.lowrank.rollback import RollbackWatch
from dance.plan import direct_nbytes
from dance.step_hooks import register_inner_pre_hook
from dance.synchronous.catch_up import Tail
from dance.synchronous.gradient_watch import GradientWatch
from dance.synchronous.journal import RoundEntry, describe_step
from dance.synchronous.riders import find_deviants, make_fingerprint_table
from dance.synchronous.rounds import Round
from dance.synchronous.team import Team
from dance.synchronous.training_state import MethodSnapshot, TrainingState, describe_rates, list_params

_LOG = logging.getLogger("dance.synchronous")
SHARE_EVERY = 10  # steps between two rounds with riders; the first steps all have one
_MAX_SHARING_ROUNDS = 3
_MAX_DEVIATIONS = 3  # checks in a row that find different weights
_WATCHED_ROUNDS = 64
_MIN_STEPS_PER_ROUND = 0.6
_Arguments = tuple[tuple[object, ...], dict[str, object]]


class LockstepState(TypedDict):
    """The state of one rank, without its networks and optimizers."""

    method: MethodSnapshot
    residuals: dict[str, Tensor]


class Lockstep:
    """The hooks of a script's parameters and optimizers.

    Attributes:
        weight: This rank's share in the mean, relative to those of the others.
        in_step: Whether gradients are averaged now.
        has_averaged: Whether the script has had its gradients in this step; a dropped node gets its own.
        step_nodes: The nodes whose gradients this step has used so far; none at a dropped node.
    """

    def __init__(self, state: TrainingState) -> None:
        self.state = state
        self.weight = 1.0
        self.in_step = False
        self.has_averaged = False
        self.step_nodes: tuple[int, ...] = ()
        self._team: Team | None = None
        self._watches = {
            name: GradientWatch(averager.params.values(), partial(self._average, name))
            for name, averager in state.averagers.items()
        }
        self._rollback = RollbackWatch(state.model, state.params)
        self._num_rounds: Counter[str] = Counter()  # by group
        self._num_steps: Counter[str] = Counter()  # that have used a new round
        self._rounds_at_step: dict[tuple[int, str], int] = {}  # by optimizer and group
        self._num_deviations = 0
        self._groups: list[list[str]] = []  # by optimizer
        self._sizes = [len(list_params(optimizer)) for optimizer in state.optimizers]
        self._handles = []
        for index, optimizer in enumerate(state.optimizers):
            own_params = set(list_params(optimizer))
            groups = [
                name for name, averager in state.averagers.items() if own_params & {*averager.params.values()}
            ]
            self._groups.append(groups)
            hook = torch.compiler.disable(partial(self._before_step, index))  # type: ignore[no-untyped-call]
            self._handles.append(register_inner_pre_hook(optimizer, hook))
        # Its hooks come second, and so see the mean.
        state.look_ahead.add_optimizers(list(state.optimizers))
        state.look_ahead.bind(state.params)
        for averager in state.averagers.values():
            averager.compression.follows_muon = state.look_ahead.follows_muon

    @property
    def team(self) -> Team:
        assert self._team is not None
        return self._team

    def connect(
        self, recovery: Recovery | None, group: Group | None = None, tail: Tail | None = None
    ) -> None:
        """Joins the nodes of a ``recovery`` that this node has entered, or those of a fixed ``group``."""
        self._team = Team(self.state, recovery, group, tail)
        if recovery is not None:
            recovery.attach(self._team)
        self._team.load_arrived()

    def meet(self) -> None:
        """Lets nodes leave and join. ``state.step`` moves on if this node has been away."""
        self.team.meet()
        if self.team.arrived is not None:
            self._rollback.trust_residuals()

    def begin_step(self) -> None:
        self.team.begin_step()
        self.in_step = True
        for name, watch in self._watches.items():
            watch.expected_params = self.state.averagers[name].active_params.values()
            watch.arm()

    def end_step(self) -> None:
        self.in_step = False
        self.state.steps_by_node.update(self.step_nodes)
        self.has_averaged = False
        self.step_nodes = ()
        for watch in self._watches.values():
            watch.disarm()

    # ------------------------------------------------------------------------------------------------ rounds

    def add_up(
        self, name: str, make_values: Callable[[Round], Tensor], *, shares: bool = False
    ) -> Tensor | None:
        """Returns the sum of small flat float32 tensors over the nodes; None if this node is away."""
        total = torch.empty(0)

        def send(round_: Round) -> None:
            nonlocal total
            total = make_values(round_).to("cpu", torch.float32, copy=True)
            round_.carry("values", total)
            round_.send()

        return None if self._run(name, send, shares=shares) is None else total

    def share_all(self) -> None:
        """Averages the riders, until no further tensors turn out to need that."""
        for _ in range(_MAX_SHARING_ROUNDS):
            sizes = [rider.numel for rider in self.state.riders]
            round_ = self._run("the averaging of buffers", lambda round_: round_.send(), shares=True)
            if round_ is None or all(
                rider.numel <= size for rider, size in zip(self.state.riders, sizes, strict=True)
            ):
                return

    def _run(self, name: str, work: Callable[[Round], None], *, shares: bool) -> Round | None:
        state = self.state
        label = f"{name} in step {state.step}"
        if state.rates_text:
            label += f", after learning rates of {state.rates_text}"
        return self.team.run(label, partial(self._run_with_riders, work) if shares else work)

    def _run_with_riders(self, work: Callable[[Round], None], round_: Round) -> None:
        state = self.state
        weight = torch.ones(1, dtype=torch.float32, device="cpu")
        summaries = [rider.summarize().cpu().nan_to_num(0.0, 0.0, 0.0) for rider in state.riders]
        sums = torch.cat([weight, *summaries]).mul_(self.weight)
        rank = round_.nodes.index(self.team.node)
        fingerprints = make_fingerprint_table(state.list_active().values(), rank, len(round_.nodes))
        untrained_before = state.changing.names
        round_.carry("riders", sums)
        round_.carry("fingerprints", fingerprints)
        work(round_)

        means = (sums[1:] / sums[0]).split_with_sizes([len(summary) for summary in summaries])
        for rider, mean in zip(state.riders, means, strict=True):
            rider.update(mean)
        if state.changing.names and not untrained_before:
            _LOG.info(
                "dance: these change without a gradient, and are averaged: %s",
                ", ".join(state.changing.names),
            )
        state.shared_step = state.step
        self._check_weights(find_deviants(fingerprints, round_.nodes))

    def _check_weights(self, deviants: list[int]) -> None:
        """Repairs weights that differ between nodes, and raises ValueError if that does not last."""
        if not deviants:
            self._num_deviations = 0
            return
        self._num_deviations += 1
        is_deviant = self.team.node in deviants
        cause = (
            f"the weights of ranks {deviants} differ from the others' in step {self.state.step}. Let all "
            "ranks load, clip and decay their weights alike. Pass all optimizers to attach, and register "
            "schedulers and the GradScaler. The forward pass must not change a trained parameter, as "
            "nn.Embedding does with max_norm"
        )
        if self._num_deviations >= _MAX_DEVIATIONS and is_deviant:
            raise ValueError(f"attach: {cause}")
        _LOG.warning("dance: %s. They now take the state of another rank", cause)
        self.team.request_repair(is_deviant=is_deviant)

    def _average(self, name: str) -> None:
        """Replaces the gradients of a group by their mean."""
        state = self.state
        averager = state.averagers[name]
        grads = self._watches[name].settle()
        self._drop_residuals(self._rollback.begin_pass())
        averager.follow_loss_scale(state.read_loss_scale())
        # A step that only accumulates has no round, so the riders take the next one.
        is_due = state.step < SHARE_EVERY or state.step // SHARE_EVERY != state.shared_step // SHARE_EVERY
        while True:
            send = partial(averager.average, grads, self.weight)
            round_ = self._run(
                f"the gradients of {name}", send, shares=is_due and state.shared_step != state.step
            )
            self.has_averaged = True
            if round_ is None:
                return
            self._record(name, round_)
            averager.write_gradients()
            if averager.is_complete:
                break
            grads = [param.grad for param in averager.params.values()]
        self.step_nodes = round_.nodes
        state.look_ahead.note_pass(round_.bits)
        self._num_rounds[name] += 1
        self._warn_about_unused_rounds(name)

    def _drop_residuals(self, names: set[str]) -> None:
        for averager in self.state.averagers.values():
            for name in names & averager.residuals.keys():
                averager.residuals[name].zero_()

    def _record(self, name: str, round_: Round) -> None:
        averager = self.state.averagers[name]
        nbytes = sum(averager.params[name].nbytes for name in averager.mean)
        self.team.traffic.raw_bytes += direct_nbytes("all_reduce", nbytes, len(round_.nodes))
        feeder = self.team.feeder
        if feeder is not None and round_.outcome is not None:
            entry = RoundEntry(
                group=name, number=round_.number, loss_scale=averager.loss_scale, outcome=round_.outcome
            )
            feeder.record(entry)

    def _warn_about_unused_rounds(self, name: str) -> None:
        is_wasteful = self._num_steps[name] < _MIN_STEPS_PER_ROUND * _WATCHED_ROUNDS
        if self._num_rounds[name] == _WATCHED_ROUNDS and is_wasteful:
            warnings.warn(
                f"attach: the gradients of {name} were read, and so averaged, {_WATCHED_ROUNDS} times for "
                f"{self._num_steps[name]} steps. That costs round trips, and with compression a part of "
                "discarded gradients arrives later. Clip and log only those of the optimizer that steps next",
                stacklevel=2,
            )

    # -------------------------------------------------------------------------------------------- optimizers

    def _before_step(
        self, index: int, optimizer: Optimizer, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> _Arguments | None:
        if not self.in_step:
            return None
        if len(list_params(optimizer)) != self._sizes[index]:
            raise ValueError(
                "attach: parameters were added to an optimizer after attach, and would not be averaged; "
                "add them earlier, since frozen ones cost nothing, or attach again"
            )
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            self._prepare_step(index)
            return None

        def run_closure() -> object:
            loss = closure()
            self._prepare_step(index)
            return loss

        if len(args) > 1:
            return (args[0], run_closure, *args[2:]), kwargs
        kwargs["closure"] = run_closure
        return args, kwargs

    def _prepare_step(self, index: int) -> None:
        """Averages the optimizer's gradients, unless reading them has. A rank without any takes part too."""
        state = self.state
        for name in self._groups[index]:
            has_no_round = self._rounds_at_step.get((index, name), 0) == self._num_rounds[name]
            if has_no_round or self._watches[name].has_new_gradients:
                self._average(name)
            self._rounds_at_step[index, name] = self._num_rounds[name]
            self._num_steps[name] += 1
        state.rates_text = describe_rates([state.optimizers[index]])
        feeder = self.team.feeder
        if feeder is not None and feeder.is_recording and (entry := describe_step(state, index)) is not None:
            feeder.record(entry)

    # ------------------------------------------------------------------------------------------------- state

    def state_dict(self) -> LockstepState:
        residuals: dict[str, Tensor] = {}
        for averager in self.state.averagers.values():
            residuals |= {name: values.to("cpu", copy=True) for name, values in averager.residuals.items()}
        return LockstepState(method=self.state.snapshot_method(), residuals=residuals)

    def load_state_dict(self, snapshot: LockstepState) -> None:
        self.state.load_method(snapshot["method"])
        for averager in self.state.averagers.values():
            averager.load_residuals(snapshot["residuals"])
        self._rollback.trust_residuals()

    def describe_codecs(self) -> Mapping[str, str]:
        """Returns the present codec of each group."""
        return {name: averager.compression.describe() for name, averager in self.state.averagers.items()}

    def close(self) -> None:
        """Removes the hooks."""
        self.end_step()
        for watch in self._watches.values():
            watch.close()
        self._rollback.close()
        self.state.look_ahead.close()
        for handle in self._handles:
            handle.remove()
        if self._team is not None:
            self._team.close()
