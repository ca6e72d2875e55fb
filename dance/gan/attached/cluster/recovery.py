"""`GanRecovery`: the `Recovery` of both layouts, which keeps a rank from before a restart out of the new run.

A rank that was dropped may wake up after the others have restarted from their checkpoints. Their rounds are
then no longer comparable, so the ranks compare the steps of the GAN. It also ends a run that has fewer than
``min_nodes`` sites left.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, replace

import torch

from dance.distributed.groups.settings_check import gather_directly
from dance.distributed.members import Group, Members
from dance.distributed.recovery import AbortError, Recovery, Replica, Roster
from dance.errors import PeerError, RunEndedError
from dance.gan.attached.base.role import LOG, MAIN_RANK
from dance.gan.attached.base.rules import Options
from dance.gan.attached.cluster.attendance import Attendance
from dance.gan.attached.cluster.private_world import follow_group
from dance.gan.noise.sectors import Sectors

_WAIT_S = 600.0  # for sites to start, for one to return if none is left, and for a restarted rank 0
_POLL_S = 0.2
_HAS_LEFT = "it has left"  # the reason of `Members.lost` for a node that has closed
_HUB_NOTE = "gan/hub"


class GanRecovery(Recovery):
    """Regroups the ranks of `attach`. ``get_step`` returns the step of this rank's networks.

    It is its own `Replica`: it extends the status of the attached ``replica``, and checks each new group.
    """

    replica: Replica

    def __init__(
        self,
        members: Members,
        settings: Mapping[str, object],
        options: Options,
        get_step: Callable[[], int],
        attendance: Attendance,
    ) -> None:
        leader = MAIN_RANK if options.is_model_parallel else None
        self._return_s = options.wait_s or _WAIT_S
        super().__init__(
            members, "attach", settings, wait_s=self._return_s, leader=leader, report=LOG.warning
        )
        self.needs_site = members.node == MAIN_RANK and not options.main_has_data
        """Whether this rank has no data, and so waits for a site if all are lost."""
        self.has_missed_end = False
        self.sectors = Sectors()
        """Those of the role, whose weights show which ranks have data."""
        self._options = options
        self._get_step = get_step
        self._attendance = attendance
        self._shortage: AbortError | None = None
        self._has_saved = False

    def enter(self, *, min_nodes: int | None = None) -> Roster:
        """Waits for the first group, which has at least ``min_nodes`` sites."""
        num_sites = self._options.min_nodes
        if num_sites > 1:
            may_only_serve = (
                not self._attendance.main_has_data and len(self.members.progress.nodes) > num_sites
            )
            min_nodes = num_sites + may_only_serve
        self.announce_hub(has_quit=False)
        roster = super().enter(min_nodes=min_nodes)
        self._learn_of_main(roster)
        return roster

    def _learn_of_main(self, roster: Roster) -> None:
        for status in roster.statuses.values():
            self._attendance.main_has_data |= status["attendance"]["main_has_data"]

    def announce_hub(self, *, has_quit: bool) -> None:
        """Lets rank 0 leave a note, by which the sites tell whether it can and will return."""
        if self._options.outlives_hub and self.members.node == MAIN_RANK and not self.members.is_cut_off():
            with suppress(RuntimeError):  # without a store the sites cannot wait
                # A start with the wrong folder must not end the sites' wait.
                self._has_saved |= "saved" in self._read_hub_note()
                words = ["quit" if has_quit else "running", "saved" if self._has_saved else "unsaved"]
                self.members.notes().set(_HUB_NOTE, " ".join(words))

    def _read_hub_note(self) -> list[str]:
        return (self.members.notes().get(_HUB_NOTE) or "").split()

    def record_checkpoint(self, step: int) -> None:
        self.members.record_checkpoint(step)
        if step > 0 and not self._has_saved:
            self._has_saved = True
            self.announce_hub(has_quit=False)

    def attach(self, replica: Replica, *, begun: bool = False) -> None:
        self._attendance.record_group(self._get_step(), self.roster.nodes)
        self.replica = replica
        super().attach(self, begun=begun)

    def rebuild(self, roster: Roster) -> None:
        self.replica.rebuild(self._check_roster(roster))

    def run[T](self, work: Callable[[], T]) -> T:
        self._raise_shortage()
        return super().run(work)

    def recover(self, error: Exception | None = None) -> None:
        self._raise_shortage()
        super().recover(error)

    def _raise_shortage(self) -> None:
        if self._shortage is not None:
            raise self._shortage

    def _regroup(self, min_nodes: int) -> Group:
        if self.needs_site and not self._may_stay_alone() and self._options.min_nodes == 1:
            min_nodes = max(min_nodes, 2)
        try:
            group = super()._regroup(min_nodes)
        except RunEndedError:
            self.has_missed_end = True
            raise
        follow_group(group.process_group)
        return group

    def _may_stay_alone(self) -> bool:
        """Data parallel sites may stop early, and a rank without data then passes through its last epochs."""
        reasons = set((self.members.lost() or self._lost).values())
        return not self._options.is_model_parallel and reasons == {_HAS_LEFT}

    def status(self) -> Mapping[str, object]:
        status = self.replica.status()
        weights = self.sectors.weights
        has_data = self.members.node in weights if weights else not self.needs_site
        attendance = asdict(self._attendance)
        return {**status, "gan_step": self._get_step(), "has_data": has_data, "attendance": attendance}

    def _check_roster(self, roster: Roster) -> Roster:
        """Raises AbortError unless this rank may continue in a new group; returns the roster for it."""
        node = self.members.node
        self._learn_of_main(roster)
        if node in roster.statuses:  # a new process has made its checks in `agree_on_start`
            self._check_history(roster)
        if self._options.outlives_hub:
            self._await_hub(roster)
        self._check_sites(roster)
        self._attendance.adopt_longest(roster.statuses[peer]["attendance"] for peer in roster.current)
        run_step = max((status["gan_step"] for status in roster.statuses.values()), default=0)
        self._attendance.record_group(run_step, roster.nodes)
        if roster.current and not self._options.is_model_parallel:
            # A restart counts rounds anew, so a dropped rank could seem to have the newest model.
            return replace(roster, statuses={node: roster.statuses[node] for node in roster.current})
        return roster

    def check_restart(self, roster: Roster, saved_step: int) -> None:
        """Raises ValueError at a rank 0 that would give a run in progress an untrained generator."""
        is_hub = self._options.outlives_hub and self.members.node == MAIN_RANK
        if is_hub and saved_step == 0 and self._needs_checkpoint(roster):
            run_step = max(status["gan_step"] for status in roster.statuses.values())
            raise ValueError(
                f"attach: the sites are at step {run_step}, but rank 0 has no checkpoint, and only it saves "
                "the generator; give rank 0 its folder, or start all ranks anew with empty ones"
            )

    def _needs_checkpoint(self, roster: Roster) -> bool:
        """No script can save before its first update, so sites that await rank 0 do without that one."""
        dispensable_steps = 1 if self._options.await_hub else 0
        return any(status["gan_step"] > dispensable_steps for status in roster.statuses.values())

    def _await_hub(self, roster: Roster) -> None:
        """Waits a while in a group without rank 0. Raises PeerError when the nodes change."""
        if MAIN_RANK in roster.nodes:
            return
        words = self._read_hub_note()
        if "unsaved" in words and self._needs_checkpoint(roster):
            LOG.warning("dance.gan: rank 0 is gone before its first checkpoint, so it cannot return")
            return
        if "quit" in words and not self._options.await_hub:
            LOG.warning(
                "dance.gan: the script of rank 0 has ended; with await_hub=True the sites wait for it"
            )
            return
        LOG.warning(
            f"dance.gan: rank 0 is gone; this site waits {self._return_s / 60:g} minutes for it to restart "
            "from its checkpoint"
        )
        deadline_s = time.monotonic() + self._return_s
        while time.monotonic() < deadline_s:
            if self.changed():
                raise PeerError("attach: the nodes have changed")
            time.sleep(_POLL_S)

    def _check_history(self, roster: Roster) -> None:
        step = roster.statuses[self.members.node]["gan_step"]
        run_step = max((roster.statuses[node]["gan_step"] for node in roster.current), default=step)
        if is_overtaken(roster, step) or step > run_step + self._options.max_lead_steps + 1:
            raise AbortError(
                f"attach: the run was restarted from checkpoints while rank {self.members.node} was at step "
                f"{step}; start this rank again"
            )

    def _check_sites(self, roster: Roster) -> None:
        """Ends the run at all ranks of ``roster`` if it has too few sites. The loop then saves."""
        min_nodes = self._options.min_nodes
        sites = [node for node in roster.nodes if roster.statuses.get(node, {}).get("has_data", True)]
        if min_nodes == 1 or len(sites) >= min_nodes or (not sites and self._may_stay_alone()):
            return
        self._shortage = AbortError(
            f"attach: the run stops at step {self._get_step()}, because min_nodes is "
            f"{min_nodes}, and only the sites {sites} are left; start all ranks again, and they resume from "
            "their checkpoints"
        )
        self._raise_shortage()


def is_overtaken(roster: Roster, step: int) -> bool:
    """Returns whether restarted ranks have newer checkpoints than the models of those that stayed alive.

    All ranks of a group call it, with the ``step`` of their networks.
    """
    if not roster.group.is_start or len(roster.statuses) in (0, len(roster.nodes)):
        return False
    steps = gather_directly(roster.group.message_group, torch.tensor([step], device="cpu"))
    return bool(steps.max() > max(status["gan_step"] for status in roster.statuses.values()))
