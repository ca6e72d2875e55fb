"""`Worker`: one rank of a run with DDP's contract. All ranks of a machine make the same calls."""

from __future__ import annotations

import copy
import logging
import math
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, TypedDict, cast

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from dance.base.patching import PatchSet
from dance.distributed.members import Members, World
from dance.lowrank.look_ahead import LookAhead
from dance.pace.report import Pace
from dance.synchronous.compression import GradientCodec
from dance.synchronous.ddp.agreement import check_signatures
from dance.synchronous.ddp.averaging import Averaging, Report
from dance.synchronous.ddp.backward import BackwardWatch
from dance.synchronous.ddp.collectives import ScriptCollectives
from dance.synchronous.ddp.division import Division, DivisionState
from dance.synchronous.ddp.models import Models, ModelState
from dance.synchronous.ddp.own_reader import OwnReader
from dance.synchronous.ddp.places import Reading
from dance.synchronous.ddp.reader import SharedReader
from dance.synchronous.ddp.step import Step
from dance.synchronous.lockstep import LockstepState
from dance.synchronous.loop import Loop, Quorum
from dance.synchronous.state_transfer import give_state, take_state
from dance.synchronous.training_state import Snapshot, list_params

_LOG = logging.getLogger("dance.synchronous")
_ADVICE = (
    ". Decide by values from run.mean or dist.all_reduce, call these at all ranks, and leave out a batch "
    "with run.skip_batch(). Under run.enumerate all ranks need equally many batches"
)
type Reader = SharedReader | OwnReader[Any]


class WorkerState(TypedDict):
    """What a checkpoint has of a node, beside the script's objects. Only a delegate has a ``lockstep``."""

    node: int
    data: DivisionState
    lockstep: LockstepState | None


class Worker:
    """Its owner calls `join` before anything else.

    Attributes:
        weight: This rank's share in the mean; None counts the examples from the reader.
        reader: That of the present step.
        nodes: Those that train now.
        last_nodes: Those whose gradients the last step has used; none if the others took it without this one.
    """

    def __init__(
        self,
        models: Models,
        optimizers: Sequence[Optimizer],
        members: Members,
        codec: GradientCodec,
        look_ahead: LookAhead,
        quorum: Quorum,
        *,
        equal_buffers: bool,
    ) -> None:
        self.members = members
        self.models = models
        self.machine = members.machine
        self.weight: float | None = None
        self.reader: Reader | None = None
        self.nodes: tuple[int, ...] = (members.node,)
        self.last_nodes: tuple[int, ...] = ()
        self._num_tokens = 0
        self.division = Division()
        groups = models.params if self.machine.is_delegate else {}
        pace = Pace(reports=self.machine.is_delegate)
        self.state = ModelState(
            models.root, optimizers, groups, codec=codec, look_ahead=look_ahead, pace=pace, advice=_ADVICE
        )
        self.state.objects["dance_data"] = self.division
        self.state.objects["dance_progress"] = members.progress
        self._patches = PatchSet()
        self._step: Step | None = None
        self._needs_state = True  # whether the delegate must give its state to its ranks
        self._has_warned = False
        self._has_steps_without_round = False
        for optimizer in optimizers:  # before the hooks that need the mean
            hook = torch.compiler.disable(partial(self._before_update, self._list_groups(optimizer)))  # type: ignore[no-untyped-call]
            self._patches.on_undo(optimizer.register_step_pre_hook(hook).remove)
        self._loop: Loop | None = None
        if self.machine.is_delegate:
            self._loop = Loop(self.state, members, quorum, equal_buffers=equal_buffers)
        else:
            self.state.start_look_ahead()
            self._patches.on_undo(look_ahead.close)
        self._averaging = Averaging(self.state, self.machine, self._loop)
        self.collectives = ScriptCollectives(members, self._loop, self.state.pace.clock)
        self.watch = BackwardWatch(models.called, models.params, self._after_backward)
        self._patches.on_undo(self.watch.close)
        self._model_params = set(models.root.parameters())
        if isinstance(dist.group.WORLD, World):
            self._patches.set(dist.group.WORLD, "collectives", self.collectives)
            self._patches.set(dist.group.WORLD.board, "on_stall", self.collectives.follow_regrouping)
            self._patches.set(dist.group.WORLD.board, "time_wait", self.collectives.time_wait)
        members.progress.count_wait()
        self.machine.connect(next(iter(self.state.params.values())).device)

    def _list_groups(self, optimizer: Optimizer) -> list[str]:
        own_params = set(list_params(optimizer))
        return [name for name, params in self.models.params.items() if not own_params.isdisjoint(params)]

    def join(self) -> None:
        """Takes the weights of the others, although the script may yet load a checkpoint."""
        if self._loop is not None:
            self._loop.join()
        self._follow_delegate(gives_state=True)

    # ------------------------------------------------------------------------------------------------- steps

    @property
    def has_started(self) -> bool:
        return self.collectives.has_started

    @property
    def is_in_step(self) -> bool:
        return self._step is not None

    @property
    def total_tokens(self) -> int:
        """The sum of the tokens that the ranks of the last round have told."""
        return round(sum(report.num_tokens for report in self._averaging.reports.values()))

    @property
    def steps_done(self) -> int:
        """The steps that a checkpoint would have now."""
        step = self._step
        if step is None:
            return self.state.step
        return self.state.step + (self.has_updated if step.needs_update else bool(step.averaged_groups))

    @property
    def has_just_joined(self) -> bool:
        """Whether the others wait for this node's first step. Only a delegate knows."""
        return self._loop is not None and self._loop.team.has_just_joined

    @property
    def has_used_gradients(self) -> bool:
        """Whether an optimizer has stepped on a mean, or a GradScaler has reason to skip it."""
        step = self._step
        return (
            step is not None
            and bool(step.averaged_groups)
            and (step.has_update or not self._averaging.is_finite)
        )

    @property
    def has_updated(self) -> bool:
        """Like `has_used_gradients`, but after an overflow a step goes on until the GradScaler acts."""
        step = self._step
        if step is None or not self.has_used_gradients:
            return False
        scale = step.overflowed_scale
        return step.has_update or scale is None or scale != self.state.read_loss_scale()

    def meet(self, total: float = math.inf) -> None:
        """Lets nodes leave and join, between two steps. The step and the epoch may jump.

        Below ``total`` steps it also waits while too few nodes are left.
        """
        self.end_accumulation()
        self.members.progress.count_wait()
        gives_state = self._needs_state
        self._needs_state = False
        if self._loop is not None:
            self.state.epoch = self.division.epoch
            if gives_state:
                self._loop.team.finish_late()
            gives_state |= self._loop.assemble(total)
        self.collectives.has_started = True
        self._follow_delegate(gives_state=gives_state)
        self.members.progress.end_meeting(self.nodes)

    def begin_step(self, total: float, reader: SharedReader | None = None) -> bool:
        """Begins the run's step, if that is below ``total``. If not, all ranks end with equal tensors."""
        self.meet(total)
        while self.state.step >= total:
            if self.equalize(total):
                return False
            self.meet(total)
        self.open_step(reader)
        return True

    def equalize(self, total: float) -> bool:
        """Ends a loop of ``total`` steps, just after `meet`. Returns False if this node must meet again."""
        is_done = bool(self.machine.tell(self._loop is not None and self._loop.equalize(total)))
        if is_done:
            self._follow_delegate(gives_state=True)
        return is_done

    def open_step(self, reader: Reader | None) -> None:
        """Begins a step, just after `meet`. With a ``reader`` it uses that one's batches."""
        self.reader = reader
        self.division.ending_stage = None
        if isinstance(reader, SharedReader):
            reader.begin_step(self.division, self.nodes)
        if self._loop is not None:
            self._loop.begin_step()
        self._step = Step(needs_update=isinstance(reader, OwnReader))
        self.members.progress.open_step()

    def release_reader(self) -> None:
        """Keeps the present step open beyond its epoch, until `end_accumulation`."""
        self.reader = None

    def end_accumulation(self) -> None:
        """Ends a step that a loop over the rank's own loader has left open."""
        if self._step is not None and self._step.needs_update:
            self.end_step()

    def tell_tokens(self, num_tokens: int) -> None:
        """Makes the rounds of this step tell the others how many tokens this rank has."""
        self._num_tokens = num_tokens

    def catch_skipped_step(self) -> None:
        """Takes part in the rounds of a step that the script has left without any backward pass."""
        step = self._step
        if step is None or step.averaged_groups:
            return
        if step.passed_groups:
            self._has_steps_without_round = True
        elif not self._has_steps_without_round:
            self.average_missed()

    def average_missed(self) -> None:
        """Takes part in the rounds of this step, if it has had none."""
        if self._step is not None and not self._step.averaged_groups:
            self._average_missed(self._list_trained_groups())

    def end_step(self) -> None:
        """It sends nothing."""
        step = self._step
        reader = self.reader
        is_void = step is not None and step.needs_update and not self.has_updated
        self._step = None
        self.reader = None
        if step is None:
            return
        if self._loop is not None:
            self._loop.end_step()
        if is_void:
            return
        reports = self._averaging.reports if step.averaged_groups else {}
        earlier_nodes = self.last_nodes
        compared_reports = reports
        if isinstance(reader, SharedReader):
            earlier_nodes = tuple(self.division.places[reader.sources[self.members.node].name].readers)
            compared_reports = {node: reports[node] for node in reader.select_sharers(reports)}
        self.last_nodes = tuple(reports)
        self.state.step += 1
        self.state.steps_by_node.update(self.last_nodes)
        if reader is not None and reports:
            check_signatures(compared_reports, self.members.node, earlier_nodes, reader.describe_mismatch())
            _advance(self.division, reader, reports)

    def _follow_delegate(self, *, gives_state: bool) -> None:
        """Tells the other ranks of the machine who is present, and gives them the tensors that they lack."""
        nodes = () if self._loop is None else self._loop.team.nodes
        self.nodes, gives_state = self.machine.tell((nodes, gives_state))
        if not gives_state or self.machine.size == 1:
            return
        most_nbytes = self.state.bound_nbytes()
        if self._loop is None:
            snapshot = take_state(self.machine.group, 0, lambda _: self.state.snapshot(), most_nbytes)
            self.state.load(cast(Snapshot, snapshot))
            return
        delegate_snapshot = self.state.snapshot()
        delegate_snapshot["method"]["averagers"] = {}
        give_state(self.machine.group, range(1, self.machine.size), delegate_snapshot, None, most_nbytes)

    # --------------------------------------------------------------------------------------------- gradients

    def skip_batch(self, model: nn.Module | None = None) -> None:
        """Stands in for a backward pass through ``model``, or through all models."""
        step = self._require_step("skip_batch()")
        self.watch.reset()
        names = self._list_trained_groups()
        if model is not None:
            params = set(model.parameters())
            names = [name for name in names if not params.isdisjoint(self.models.params[name])]
        for name in filter(self.watch.would_sync, names):
            self._average(step, name)

    def _list_trained_groups(self) -> list[str]:
        return [
            name
            for name, params in self.models.params.items()
            if any(param.requires_grad for param in params)
        ]

    def _require_step(self, action: str) -> Step:
        if self._step is None:
            raise ValueError(
                f"attach: {action} is outside of a step, where the other machines cannot take part. Train in "
                "a loop over run.enumerate(loader), run.batches(loader) or run.steps(total), which nothing "
                "may read ahead of, and put any other pass under run.no_sync()"
            )
        return self._step

    def _after_backward(self, is_synced_by_group: Mapping[str, bool]) -> None:
        if self._step is None and not any(is_synced_by_group.values()):
            return
        step = self._require_step("a backward pass")
        step.passed_groups.update(is_synced_by_group)
        if isinstance(self.reader, SharedReader):
            step.count_batch(self.reader.reading.num_read, self.reader.num_examples)
        for name, is_synced in is_synced_by_group.items():
            if is_synced:
                self._average(step, name)

    def _before_update(
        self,
        names: Sequence[str],
        optimizer: Optimizer,
        args: Sequence[object],
        kwargs: Mapping[str, object],
    ) -> None:
        if self.state.is_replaying or (self._step is None and _only_makes_state(optimizer)):
            return
        step = self._require_step("optimizer.step()")
        step.has_update = True
        has_closure = any(map(callable, (*args[1:], kwargs.get("closure"))))
        if not has_closure:
            self._average_missed([name for name in names if name not in step.averaged_groups])

    def _average_missed(self, names: Sequence[str]) -> None:
        """Averages later than the others may have clipped or stepped, so this node then takes their state."""
        assert self._step is not None
        if names and not self._has_warned:
            self._has_warned = True
            _LOG.warning(
                "dance: no backward pass of step %d has averaged the gradients here, so node %d may have to "
                "copy the state of another. To leave out a batch, call run.skip_batch() in place of "
                "backward(), and go on with the step",
                self.state.step,
                self.members.node,
            )
        for name in names:
            self._average(self._step, name, is_missed=True)

    def _average(self, step: Step, name: str, *, is_missed: bool = False) -> None:
        params = self.models.params[name]
        is_own = [param in self._model_params or param in self.watch.trained_params for param in params]
        has_grads = [own and param.grad is not None for param, own in zip(params, is_own, strict=True)]
        weight = self.weight or step.num_examples or 1.0
        if name not in step.passed_groups and not (is_missed and step.has_update and any(has_grads)):
            weight = 0.0
            for param, has_grad in zip(params, has_grads, strict=True):
                if has_grad:
                    param.grad = None
            has_grads = [False] * len(params)
        reading = Reading() if self.reader is None else self.reader.reading
        report = Report(weight, *reading, num_missed=is_missed, num_tokens=self._num_tokens)
        self.members.progress.count_wait()
        self._averaging.average(name, params, has_grads, report)
        step.averaged_groups.add(name)
        if not self._averaging.is_finite:
            step.overflowed_scale = self.state.read_loss_scale()
        self._read_reports(self._averaging.reports)
        self.members.progress.nodes = self.nodes

    def _read_reports(self, reports: Mapping[int, Report]) -> None:
        if not reports:
            self.nodes = (self.members.node,)
            return
        self.nodes = tuple(reports)
        if isinstance(self.reader, SharedReader):
            self.reader.add_nodes(reports)
        late_nodes = [node for node, report in reports.items() if report.num_missed]
        is_late = self.members.node in late_nodes
        self._needs_state |= is_late and self.machine.size > 1
        if self._loop is not None and 0 < len(late_nodes) < len(reports):
            self._loop.team.request_repair(is_deviant=is_late)

    # ------------------------------------------------------------------------------------------------- state

    def stats(self) -> dict[str, object]:
        figures = {} if self._loop is None else self._loop.stats()
        return {"steps": self.state.step, "nodes": self.nodes, **figures}

    def state_dict(self) -> WorkerState:
        """Returns the state after `steps_done`."""
        division = copy.deepcopy(self.division)
        if self.reader is not None and self.steps_done > self.state.step and self._averaging.reports:
            _advance(division, self.reader, self._averaging.reports)
        lockstep = None if self._loop is None else self._loop.state_dict()
        if lockstep is not None and self.steps_done > self.state.step:
            lockstep["method"]["step"] = self.steps_done
            steps_by_node = self.state.steps_by_node + Counter(self._averaging.reports.keys())
            lockstep["method"]["steps_by_node"] = dict(steps_by_node)
        return WorkerState(node=self.members.node, data=division.state_dict(), lockstep=lockstep)

    def load_state_dict(self, saved: WorkerState) -> None:
        """Loads any node's state, but not the residuals of another. A node that has joined ignores it."""
        lockstep_state = saved["lockstep"]
        if self._loop is None:
            return
        if lockstep_state is None:
            raise ValueError(
                "attach: this state is of a further rank of a machine, and has no gradients; save that of "
                "the rank with LOCAL_RANK 0"
            )
        saved_groups = list(lockstep_state["method"]["averagers"])
        if saved_groups != list(self.models.params):
            raise ValueError(
                f"attach: this state has the gradients of {saved_groups}, but the run those of "
                f"{list(self.models.params)}; pass the same models to the attach function that has saved it"
            )
        if self._loop.team.has_joined:
            self._loop.team.refuse_newer_step(lockstep_state["method"]["step"], self.state.step)
            return
        if saved["node"] != self.members.node:
            lockstep_state = {**lockstep_state, "residuals": {}}
        self._loop.load_state_dict(lockstep_state)
        self.division.load_state_dict(saved["data"])
        self.members.record_checkpoint(self.state.step)

    def report_pace(self) -> None:
        self.state.pace.end()

    def close(self) -> None:
        self.reader = None
        self._patches.undo()
        self.members.progress.close(finished=sys.exc_info()[1] is None)
        if self._loop is not None:
            self._loop.leave(finished=sys.exc_info()[1] is None)
        self.machine.close()


def _only_makes_state(optimizer: Optimizer) -> bool:
    """Checkpoint libraries make an optimizer's state by a step at the rate 0."""
    has_rate = any(group.get("lr") != 0 for group in optimizer.param_groups)
    return not has_rate or all(param.grad is None for param in list_params(optimizer))


def _advance(division: Division, reader: Reader, reports: Mapping[int, Report]) -> None:
    if isinstance(reader, OwnReader):
        division.index = reader.index + 1
        return
    readings = {
        node: Reading(int(report.num_read), int(report.appetite), int(report.epoch_size))
        for node, report in reports.items()
    }
    division.advance({node: reader.sources[node] for node in reports}, readings)
