"""`Averaging`: takes the mean of a group's gradients within each machine, and then in a round."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from typing import TypedDict

import torch
from torch import Tensor

from dance.distributed.members import Machine
from dance.pace.report import Share
from dance.pace.report import Team as Participants
from dance.synchronous.lockstep import Lockstep
from dance.synchronous.rounds import Round, make_table, read_table
from dance.synchronous.training_state import TrainingState


@dataclass(frozen=True)
class Report:
    """What a rank tells its machine, and a machine the others, along with its gradients.

    Attributes:
        weight: Its share in the mean.
        num_read, appetite, epoch_size, signature: See `Reading`.
        num_missed: The ranks whose scripts will not apply this mean as the others do.
        num_tokens: Those that a trainer has counted in this step.
        compute_s: The mean time of a step without communication.
    """

    weight: float
    num_read: float
    appetite: float
    epoch_size: float
    signature: float
    num_missed: float
    num_tokens: float
    compute_s: float = 0.0


class _Result(TypedDict):
    """What a delegate tells its ranks after a round."""

    reports: dict[int, list[float]]
    bits: float | None
    is_finite: bool
    positions: list[int]  # of the parameters that have a mean gradient
    buffers: list[str]  # that it has averaged


class Averaging:
    """The collectives of one rank for a backward pass. Only the delegate has a ``lockstep``.

    Attributes:
        reports: Of the nodes of the last round; none if the others have gone on without this one.
        is_finite: Whether the mean of that round is.
    """

    def __init__(self, state: TrainingState, machine: Machine, lockstep: Lockstep | None) -> None:
        self.reports: dict[int, Report] = {}
        self.is_finite = True
        self.pace = state.pace
        self._state = state
        self._machine = machine
        self._lockstep = lockstep
        self._timed_step: int | None = None

    @torch.no_grad()
    def average(self, name: str, params: Sequence[Tensor], has_grads: Sequence[bool], report: Report) -> None:
        """Gives ``params``, which form the group ``name``, their mean gradient at all ranks."""
        if self._timed_step != self._state.step:
            self._timed_step = self._state.step
            self.pace.begin_step()
        stall = self.pace.clock.begin_stall(params[0].device)
        has_grads, report = self._add_up_machine(params, has_grads, report)
        result = None
        if self._lockstep is not None:
            grads = [
                param.grad if has_grad else None for param, has_grad in zip(params, has_grads, strict=True)
            ]
            result = self._run_round(self._lockstep, name, grads, report)
        self._share(self._machine.tell(result), params)
        stall.lap()

    def _add_up_machine(
        self, params: Sequence[Tensor], has_grads: Sequence[bool], own_report: Report
    ) -> tuple[Sequence[bool], Report]:
        """Gives the delegate the mean of its ranks' gradients. Returns which exist, and their report."""
        if self._machine.size == 1:
            return has_grads, own_report
        fields = astuple(own_report)
        rows = self._machine.gather(torch.tensor([*fields, *has_grads], dtype=torch.float64, device="cpu"))
        reports = [Report(*row) for row in rows[:, : len(fields)].tolist()]
        any_has_grads = rows[:, len(fields) :].any(0).tolist()
        weight = sum(report.weight for report in reports)
        grads = _fill_gradients(
            [param for param, has_grad in zip(params, any_has_grads, strict=True) if has_grad]
        )
        if grads:
            torch._foreach_mul_(grads, own_report.weight / weight)
            self._machine.add_up(grads)
        if len({report.signature for report in reports}) > 1:
            raise ValueError(
                "attach: the ranks of this machine have different examples, or are at different batches. "
                "run.batches needs the same dataset and sampler at all ranks. run.enumerate(loader) takes "
                "any, but needs equally many batches; leave one out with run.skip_batch()"
            )
        return any_has_grads, Report(
            weight=weight,
            num_read=max(report.num_read for report in reports),
            appetite=min(report.appetite for report in reports),
            epoch_size=own_report.epoch_size,
            signature=own_report.signature,
            num_missed=sum(report.num_missed for report in reports),
            num_tokens=sum(report.num_tokens for report in reports),
        )

    def _run_round(
        self, lockstep: Lockstep, name: str, grads: Sequence[Tensor | None], report: Report
    ) -> _Result:
        """Averages with the other machines. A node that they have dropped keeps its own gradients."""
        mean = self._state.means[name]
        clock = self.pace.clock
        report = replace(report, compute_s=clock.totals.compute_s / max(clock.totals.steps, 1))
        row = torch.tensor(astuple(report), dtype=torch.float64, device="cpu")
        table = torch.empty(0)

        def add_report(round_: Round) -> None:
            nonlocal table
            table = make_table(row, round_.nodes.index(lockstep.team.node), len(round_.nodes))
            round_.carry("reports", table)

        round_ = lockstep.average(name, grads, report.weight, add_report)
        if round_ is None:
            positions = [position for position, grad in enumerate(grads) if grad is not None]
            return _Result(reports={}, bits=None, is_finite=True, positions=positions, buffers=[])
        rows = dict(zip(round_.nodes, read_table(table, len(round_.nodes)).tolist(), strict=True))
        participants = self._describe_participants(round_, _parse_reports(rows), lockstep.team.node)
        is_late = round_.setting is not None and round_.setting.is_late
        self.pace.observe(participants, is_late=is_late, worth=round_.worth)
        names = mean.averaged_params
        return _Result(
            reports=rows,
            bits=round_.bits,
            is_finite=not (round_.has_nonfinite_sums or round_.stats.found_nonfinite()),
            positions=[position for position, key in enumerate(mean.params) if key in names],
            buffers=list(self._state.changing.names) if self._state.shared_step == self._state.step else [],
        )

    def _describe_participants(
        self, round_: Round, reports: Mapping[int, Report], own_node: int
    ) -> Participants | None:
        """Returns what the line about the pace says of the machines of a round; None for a single one."""
        if len(round_.nodes) == 1:
            return None
        if round_.link is None:  # a recorded round has measured nothing
            return self.pace.team
        return Participants(
            size=len(reports),
            member="machine",
            is_speaker=True,
            shares={
                node: Share(examples=report.weight, compute_s=report.compute_s)
                for node, report in reports.items()
            },
            node=own_node,
        )

    def _share(self, result: _Result, params: Sequence[Tensor]) -> None:
        """Gives the other ranks of the machine what the round has changed at its delegate."""
        self.reports = _parse_reports(result["reports"])
        self.is_finite = result["is_finite"]
        if self._machine.size == 1:
            return
        self._machine.broadcast(_fill_gradients([params[position] for position in result["positions"]]))
        if result["buffers"]:
            tensors = self._state.list_tensors()
            self._machine.broadcast([tensors[name].data for name in result["buffers"]])
        if self._lockstep is None and self.reports:
            self._state.look_ahead.note_pass(result["bits"])


def _parse_reports(rows: Mapping[int, Sequence[float]]) -> dict[int, Report]:
    return {node: Report(*row) for node, row in rows.items()}


def _fill_gradients(params: Sequence[Tensor]) -> list[Tensor]:
    """Returns the gradients of ``params``; those that had none get zeros."""
    grads = []
    for param in params:
        if param.grad is None:
            param.grad = torch.zeros_like(param)
        grads.append(param.grad)
    return grads
