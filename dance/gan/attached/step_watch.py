"""`StepWatch`: what happens before any optimizer of the process steps."""

from __future__ import annotations

from weakref import WeakSet

from torch.optim import Optimizer

from dance.gan.attached.base.role import Role
from dance.gan.attached.diagnostics.habits import warn_trains_alone
from dance.gan.attached.diagnostics.report import Report
from dance.gan.attached.loop import Loop


class StepWatch:
    """With ``warns_on_early_step``, a step before the first epoch suggests that the script has no epochs."""

    def __init__(self, role: Role, loop: Loop, *, warns_on_early_step: bool) -> None:
        self.report: Report | None = None
        self.has_stepped = False  # in this epoch
        self._role = role
        self._loop = loop
        self._warns_on_early_step = warns_on_early_step
        self._unknown_optimizers = WeakSet[Optimizer]()  # that the role has dealt with

    def begin_epoch(self) -> None:
        self._warns_on_early_step = False
        self.has_stepped = False

    def before_step(self, optimizer: Optimizer, *_: object) -> None:
        """Logs, saves and warns when that is due. Torch calls this hook before any optimizer steps."""
        if optimizer not in self._role.models.optimizers:
            is_new = self._loop.in_body and optimizer not in self._unknown_optimizers
            if is_new and self._has_unshared_parameters(optimizer):
                self._role.handle_unknown_optimizer(optimizer)
                self._unknown_optimizers.add(optimizer)
            return
        self.has_stepped = True
        # Rank 0 steps its optimizer even if it has no data, and so never runs the body of the loop.
        if self.report is not None:
            self.report.log_if_due()
        if not self._role.takes_data:
            self._loop.save_if_due()
        if self._warns_on_early_step:
            self._warns_on_early_step = False
            warn_trains_alone()

    def _has_unshared_parameters(self, optimizer: Optimizer) -> bool:
        """Returns whether ``optimizer`` trains a parameter that this rank does not exchange with others."""
        shared_ids = {id(parameter) for parameter in self._role.models.trained_parameters()}
        for group in optimizer.param_groups:
            if any(id(parameter) not in shared_ids for parameter in group["params"]):
                return True
        return False
