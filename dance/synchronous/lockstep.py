"""`Lockstep`: the rounds of a node, by which every optimizer of its script steps on the mean gradient.

Its owner marks the steps of the script: `meet`, then `begin_step`, the script's code, and `end_step`. Within
a step it calls `average` for each group of gradients.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import NotRequired, TypedDict

import torch
from torch import Tensor
from torch.optim import Optimizer

from dance.distributed.members import Group
from dance.distributed.recovery import Recovery
from dance.lowrank.discards import DiscardSnapshot
from dance.step_hooks import register_inner_pre_hook
from dance.synchronous.catch_up import Tail
from dance.synchronous.compression import LateMessage
from dance.synchronous.journal import LateEntry, RoundEntry, describe_step, sample_gradients
from dance.synchronous.riders import find_deviants, make_fingerprint_table
from dance.synchronous.rounds import Round
from dance.synchronous.team import Team
from dance.synchronous.training_state import MethodSnapshot, TrainingState, describe_rates, list_params

_LOG = logging.getLogger("dance.synchronous")
SHARE_EVERY = 10  # steps between two rounds with riders; the first steps all have one
_LEAST_WEIGHT = 2.0**-20  # of the buffers of a node that skips its batch, since all nodes may
_MAX_SHARING_ROUNDS = 3
_MAX_DEVIATIONS = 3  # checks in a row that find different weights
_Arguments = tuple[tuple[object, ...], dict[str, object]]


class LockstepState(TypedDict):
    """The state of one rank, without its networks and optimizers."""

    method: MethodSnapshot
    residuals: dict[str, Tensor]
    discards: NotRequired[dict[str, DiscardSnapshot]]  # by group


class Lockstep:
    """Averages gradients and buffers, and keeps the journal for nodes that catch up.

    Attributes:
        in_step: Whether gradients are averaged now.
    """

    def __init__(self, state: TrainingState) -> None:
        self.state = state
        self._weight = 1.0  # the latest, by which the riders are averaged too
        self.in_step = False
        self._team: Team | None = None
        for mean in self.state.means.values():
            mean.watch(state.model, mean.params, state.optimizers)
            mean.discards.hook_parameters()
        self._averaged_groups: set[str] = set()  # in this step
        self._samples: dict[str, Tensor] = {}  # of their mean gradients, while a journal is kept
        self._num_deviations = 0
        self._sizes = [len(list_params(optimizer)) for optimizer in state.optimizers]
        self._handles = []
        for index, optimizer in enumerate(state.optimizers):
            hook = torch.compiler.disable(partial(self._before_step, index))  # type: ignore[no-untyped-call]
            self._handles.append(register_inner_pre_hook(optimizer, hook))
        state.start_look_ahead()  # its hooks come second, and so see the mean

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
            for mean in self.state.means.values():
                mean.trust_residuals()

    def begin_step(self) -> None:
        self.team.begin_step()
        self.in_step = True

    def end_step(self) -> None:
        self.in_step = False
        self._averaged_groups.clear()
        self._samples = {}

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

    def _run(
        self, name: str, work: Callable[[Round], None], *, shares: bool, is_routine: bool = False
    ) -> Round | None:
        state = self.state
        label = f"{name} in step {state.step}"
        if state.rates_text:
            label += f", after learning rates of {state.rates_text}"
        if shares:
            work = partial(self._run_with_riders, work)
        return self.team.run(label, work, is_routine=is_routine)

    def _run_with_riders(self, work: Callable[[Round], None], round_: Round) -> None:
        state = self.state
        weight = torch.ones(1, dtype=torch.float32, device="cpu")
        summaries = [rider.summarize().cpu().nan_to_num(0.0, 0.0, 0.0) for rider in state.riders]
        sums = torch.cat([weight, *summaries]).mul_(self._weight or _LEAST_WEIGHT)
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
            f"nn.Embedding does with max_norm{self.state.advice}"
        )
        if self._num_deviations >= _MAX_DEVIATIONS and is_deviant:
            raise ValueError(f"attach: {cause}")
        _LOG.warning("dance: %s. They now take the state of another rank", cause)
        self.team.request_repair(is_deviant=is_deviant)

    def average(
        self,
        name: str,
        grads: Sequence[Tensor | None],
        weight: float,
        add_cargo: Callable[[Round], None] = lambda _: None,
    ) -> Round | None:
        """Gives the parameters of a group the mean of ``grads``, of which this node has the share ``weight``.

        Returns the last round that this has taken, or None at a dropped node.
        """
        state = self.state
        mean = state.means[name]
        self._weight = weight
        self.team.finish_late()
        mean.begin_pass(state.read_loss_scale())
        is_routine = name not in self._averaged_groups
        self._averaged_groups.add(name)

        def send(round_: Round) -> None:
            add_cargo(round_)
            mean.average(grads, weight, round_)

        while True:
            round_ = self._run(
                f"the gradients of {name}", send, shares=self._are_riders_due(), is_routine=is_routine
            )
            if round_ is None:
                return None
            self._record(name, round_)
            if late := mean.take_late():
                label = f"the late gradients of {name} in step {state.step}"
                self.team.start_late(label, late.request, partial(self._end_late, name, late))
            if mean.is_complete:
                mean.end_pass(mean.used_names, round_.bits)
                return round_
            grads = [param.grad if key in mean.used_names else None for key, param in mean.params.items()]

    def _are_riders_due(self) -> bool:
        """A step that only accumulates has no round, so the riders take the next one."""
        state = self.state
        if any(name in state.changing.kept_names for name in state.changing.names):
            return True
        is_due = state.step < SHARE_EVERY or state.step // SHARE_EVERY != state.shared_step // SHARE_EVERY
        return is_due and state.shared_step != state.step

    def _record(self, name: str, round_: Round) -> None:
        mean = self.state.means[name]
        feeder = self.team.feeder
        if feeder is not None and feeder.is_recording:
            entry = RoundEntry(
                group=name, number=round_.number, loss_scale=mean.loss_scale, outcome=round_.outcome
            )
            feeder.record(entry)
            self._samples |= sample_gradients(mean.averaged_params)

    def _end_late(self, name: str, late: LateMessage, round_: Round | None) -> None:
        if round_ is not None:
            late.accept(round_)
        feeder = self.team.feeder
        if feeder is not None and feeder.is_recording:
            feeder.record(LateEntry(late_group=name, outcome=None if round_ is None else round_.outcome))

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
        state = self.state
        state.rates_text = describe_rates([state.optimizers[index]])
        feeder = self.team.feeder
        if feeder is not None and feeder.is_recording:
            entry = describe_step(state, index, self._samples)
            if entry is not None:
                feeder.record(entry)

    # ------------------------------------------------------------------------------------------------- state

    def state_dict(self) -> LockstepState:
        if self._team is not None:
            self._team.finish_late()
        method = self.state.snapshot_method()  # first, since it deducts late messages from the residuals
        snapshot = LockstepState(method=method, residuals={})
        for group, mean in self.state.means.items():
            own = mean.save_own()
            for name, residual in own["residuals"]["residuals"].items():
                snapshot["residuals"][str(name)] = residual.view(mean.shapes[str(name)])
            if "discards" in own:
                snapshot.setdefault("discards", {})[group] = own["discards"][0]
        return snapshot

    def load_state_dict(self, snapshot: LockstepState) -> None:
        self.state.load_method(snapshot["method"])
        discards = snapshot.get("discards", {})
        for group, mean in self.state.means.items():
            mean.load_own({"discards": (discards[group],)} if group in discards else {})
            mean.load_residuals(snapshot["residuals"])

    def close(self) -> None:
        """Removes the hooks."""
        self.end_step()
        for mean in self.state.means.values():
            mean.close()
        for handle in self._handles:
            handle.remove()
        if self._team is not None:
            self._team.close()
