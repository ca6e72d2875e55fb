"""`GanRecovery`: the `Recovery` of both layouts, which keeps a rank from before a restart out of the new run.

A rank that was dropped may wake up after the others have restarted from their checkpoints. Their rounds are
then no longer comparable, so the ranks compare the steps of the GAN.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

import torch

from dance.distributed.members import Group, Members
from dance.distributed.recovery import AbortError, Recovery, Replica, Roster
from dance.distributed.settings_check import gather_directly
from dance.errors import RunEndedError
from dance.gan.attached.arguments import Options
from dance.gan.attached.role import LOG, MAIN_RANK

_WAIT_S = 600.0  # for sites to start, and for one to return if none is left
_HAS_LEFT = "it has left"  # the reason of `Members.lost` for a node that has closed


class GanRecovery(Recovery):
    """Regroups the ranks of `attach`. ``get_step`` returns the step of this rank's networks."""

    def __init__(
        self, members: Members, settings: Mapping[str, object], options: Options, get_step: Callable[[], int]
    ) -> None:
        leader = MAIN_RANK if options.is_model_parallel else None
        super().__init__(members, "attach", settings, wait_s=_WAIT_S, leader=leader, report=LOG.warning)
        self.needs_site = members.node == MAIN_RANK and not options.main_has_data
        """Whether this rank has no data, and so waits for a site if all are lost."""
        self.has_missed_end = False
        self._options = options
        self._get_step = get_step

    def attach(self, replica: Replica, *, begun: bool = False) -> None:
        super().attach(
            _CheckedReplica(replica, self.members.node, self._options, self._get_step), begun=begun
        )

    def _regroup(self, min_nodes: int) -> Group:
        # Data parallel sites may stop early, and a rank without data then passes through its last epochs.
        may_stay_alone = not self._options.is_model_parallel and set(self.members.lost().values()) == {
            _HAS_LEFT
        }
        if self.needs_site and not may_stay_alone:
            min_nodes = 2
        try:
            return super()._regroup(min_nodes)
        except RunEndedError:
            self.has_missed_end = True
            raise


def is_overtaken(roster: Roster, step: int) -> bool:
    """Returns whether restarted ranks have newer checkpoints than the models of those that stayed alive.

    All ranks of a group call it, with the ``step`` of their networks.
    """
    if not roster.group.is_start or len(roster.statuses) in (0, len(roster.nodes)):
        return False
    steps = gather_directly(roster.group.message_group, torch.tensor([step], device="cpu"))
    return bool(steps.max() > max(status["gan_step"] for status in roster.statuses.values()))


class _CheckedReplica:
    """Lets ``replica`` continue only in the history that it belongs to."""

    def __init__(self, replica: Replica, node: int, options: Options, get_step: Callable[[], int]) -> None:
        self._replica = replica
        self._node = node
        self._options = options
        self._get_step = get_step

    def status(self) -> Mapping[str, object]:
        return {**self._replica.status(), "gan_step": self._get_step()}

    def rebuild(self, roster: Roster) -> None:
        if self._node in roster.statuses:  # a new process has made its checks in `agree_on_start`
            self._check_history(roster)
        if roster.current and not self._options.is_model_parallel:
            # A restart counts rounds anew, so a dropped rank could seem to have the newest model.
            roster = replace(roster, statuses={node: roster.statuses[node] for node in roster.current})
        self._replica.rebuild(roster)

    def _check_history(self, roster: Roster) -> None:
        step = roster.statuses[self._node]["gan_step"]
        run_step = max((roster.statuses[node]["gan_step"] for node in roster.current), default=step)
        if is_overtaken(roster, step) or step > run_step + self._options.max_lead_steps + 1:
            raise AbortError(
                f"attach: the run was restarted from checkpoints while rank {self._node} was at step {step}; "
                "start this rank again"
            )
