"""The process groups of `attach`: a fixed one, or one that is formed anew when ranks are lost or return.

A run is fault tolerant if it has `Members`. After a change `Recovery` rebuilds a replica, which here is the
G-Node, a site, or the rounds of the data parallel layout.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TypedDict, cast

import torch.distributed as dist
from torch.distributed.rendezvous import rendezvous

from dance.base.rendezvous import host_store
from dance.base.site_names import is_invited
from dance.distributed.groups import lifetime
from dance.distributed.groups.freeing import free_in_background
from dance.distributed.groups.meters import add_carrier
from dance.distributed.groups.settings_check import check_same
from dance.distributed.groups.sockets import NETWORK
from dance.distributed.groups.torch_internals import (
    PrefixStore,
    Store,
    batch_address_reads,
    default_group,
    get_store,
)
from dance.distributed.members import Group, Meeting, Members, Notes, agree_on_interface
from dance.distributed.recovery import AbortError, Replica, Roster
from dance.errors import PeerError
from dance.gan.attached.base.role import MAIN_RANK, Progress
from dance.gan.attached.base.rules import Options
from dance.gan.attached.cluster.attendance import Attendance
from dance.gan.attached.cluster.private_world import (
    MembersWorld,
    PrivateWorld,
    end_members_world,
    find_script_group,
    init_world,
)
from dance.gan.attached.cluster.recovery import GanRecovery

_HEARTBEAT_MARGIN = 2.0  # a heartbeat may take this many times as long as the last message
_PATIENT_SILENCE_S = 60.0  # an excused site holds up nobody, whereas dropping it and taking it back does


class RunStatus(TypedDict):
    """The progress that a rank reports to a new group. A restarted rank 0 takes it from the sites."""

    round: int  # the step, under the name that `Recovery` reads
    epoch: int
    until_step: int | None  # None between epochs


def find_run_status(roster: Roster) -> RunStatus:
    """Returns the status of rank 0, or if that was restarted, of the most advanced site."""
    statuses = cast(Mapping[int, RunStatus], roster.statuses)
    if MAIN_RANK in statuses:
        return statuses[MAIN_RANK]
    return max(
        statuses.values(), key=lambda status: (status["epoch"], status["round"], status["until_step"] or 0)
    )


class Cluster:
    """The group of a rank. It repeats work that a lost site has interrupted."""

    def __init__(
        self, members: Members | None, settings: Mapping[str, object], options: Options, progress: Progress
    ) -> None:
        self.node = get_rank(members)
        self.start_step = 0
        """The step at which the ranks have agreed to resume."""
        self.recovery: GanRecovery | None = None
        self.attendance = Attendance(main_has_data=options.main_has_data)
        self._options = options
        self._progress = progress
        self._fixed_group: Group | None = None
        if members is not None:
            self.recovery = GanRecovery(members, settings, options, self._get_step, self.attendance)

    def _get_step(self) -> int:
        return max(self.start_step, self._progress.step)

    @property
    def main_has_data(self) -> bool:
        """Whether rank 0 is known to be a site."""
        return self.attendance.main_has_data

    def admit_main(self) -> None:
        """Notes that rank 0 is a site."""
        self.attendance.main_has_data = True
        if self.recovery is not None and self.node == MAIN_RANK:
            self.recovery.needs_site = False

    def hand_over(self, replica: Replica, progress: Progress) -> None:
        """Continues with the ``replica`` and the ``progress`` of a rank 0 that has become a site."""
        self._progress = progress
        if self.recovery is not None:
            self.recovery.replica = replica

    def make_first_roster(self, joined: Sequence[int]) -> Roster:
        """Returns the roster of a run that starts in this group, where ``joined`` lack trained networks."""
        return Roster(group=self.group, statuses={}, joined=tuple(joined), settings={})

    @property
    def group(self) -> Group:
        """The current group."""
        if self.recovery is not None:
            return self.recovery.roster.group
        assert self._fixed_group is not None
        return self._fixed_group

    @property
    def has_missed_end(self) -> bool:
        """Whether the others have ended the run without this rank."""
        return self.recovery is not None and self.recovery.has_missed_end

    def check_min_nodes(self, num_sites: int) -> None:
        """Raises ValueError if ``num_sites`` are too few for the run."""
        if num_sites < self._options.min_nodes:
            raise ValueError(
                f"attach: min_nodes is {self._options.min_nodes}, but the run has only {num_sites} sites; "
                "start more, or lower that number"
            )

    def form_fixed_group(self, settings: Mapping[str, object]) -> Group:
        """Connects all ranks of a run without members. Raises ValueError if they differ in ``settings``."""
        self.check_min_nodes(dist.get_world_size())
        self._options.graphs.check_size(dist.get_world_size())
        nodes = tuple(range(dist.get_world_size()))
        message_group = new_gloo_group()
        is_emulated = NETWORK.make_backend is not None
        check_same("attach", {**settings, "links": "emulated" if is_emulated else "None"}, message_group)
        script_group = find_script_group() or default_group()
        if is_emulated:
            destroy_group(message_group)
            message_group = _connect_group(get_store(script_group))
        add_carrier(default_group(), message_group, nodes)
        self._fixed_group = Group(
            generation=0, nodes=nodes, process_group=script_group, second_group=message_group
        )
        self.attendance.record_group(0, self._fixed_group.nodes)
        return self._fixed_group

    def start(self, replica: Replica) -> None:
        """Gives the first group to ``replica``."""
        if self.recovery is None:
            replica.rebuild(self.make_first_roster(self.group.nodes))
        else:
            self.recovery.attach(replica)

    def run[T](self, work: Callable[[], T]) -> T:
        """Returns the result of ``work``, which is repeated if a lost site interrupts it."""
        if self.recovery is None:
            return work()
        return self.recovery.run(work)

    def end_run(self, last_work: Callable[[], None]) -> None:
        """Does ``last_work`` for the ranks that can still be reached, and ends the run."""
        recovery = self.recovery
        if recovery is not None:
            recovery.needs_site = False
            recovery.check = partial(_check_contact, recovery.members)
        with suppress(PeerError):
            self.run(last_work)
        if recovery is not None:
            recovery.members.end_run(resumable=True)

    def record_checkpoint(self, step: int) -> None:
        """Notes that this rank has the generator of ``step`` on disk, so that a restart waits for it."""
        if self.recovery is not None:
            self.recovery.record_checkpoint(step)

    def allow_heartbeat_delay(self, wait_s: float) -> None:
        """Extends the timeout of heartbeats after a message took ``wait_s``, since they share its link."""
        least_s = 0.0 if self._options.patience_s is None else _PATIENT_SILENCE_S
        if self.recovery is not None:
            self.recovery.members.allow(max(_HEARTBEAT_MARGIN * wait_s, least_s))

    def check_membership(self) -> None:
        """Raises PeerError if a node is lost or asks to join."""
        if self.recovery is not None and self.recovery.changed():
            raise PeerError("attach: the nodes have changed")

    def close(self, *, finished: bool) -> None:
        """Leaves the group. The run stays resumable, since only the script knows its number of epochs."""
        if self.recovery is not None:
            if not finished:
                self.recovery.announce_hub(has_quit=True)
            self.recovery.members.close(finished=finished, resumable=True)
            end_members_world()
        elif self._fixed_group is not None:
            destroy_group(self._fixed_group.message_group)
            self._fixed_group = None


def _check_contact(members: Members) -> None:
    if members.is_cut_off() or len(members.alive()) == 1:
        raise AbortError("attach: no site is left")


def runs_alone(members: Members | None) -> bool:
    """Returns whether this process is the only rank of the run."""
    return members is None and (not dist.is_initialized() or dist.get_world_size() == 1)


def get_rank(members: Members | None) -> int:
    """Returns the rank that this process was started with, which stays the same when others are lost."""
    return dist.get_rank() if members is None else members.node


def init_default_group() -> None:
    """Makes a `PrivateWorld` from torchrun's variables."""
    # In a run that sites enter with `dance join`, a tunnel leads to the store.
    if is_invited():
        world = init_world(PrivateWorld)
    else:
        server = None
        if os.environ["RANK"] == "0" and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != str(True):
            # torch would listen on all interfaces, but shares this store.
            server = host_store(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
        store, rank, world_size = next(rendezvous("env://"))
        del server
        group_store = PrefixStore("default_pg", store)  # as torch does with a store that it has opened itself
        world = init_world(PrivateWorld, store=group_store, rank=rank, world_size=world_size)
    world.carrier = new_gloo_group()


def init_members() -> Members:
    """Returns the members of the environment, whose groups stay behind a `MembersWorld`."""
    members = Members.from_env()
    world_size = max(int(os.environ["WORLD_SIZE"]), members.node + 1)
    init_world(MembersWorld, store=dist.HashStore(), rank=members.node, world_size=world_size)  # type: ignore[attr-defined]
    return members


@batch_address_reads()
def new_gloo_group() -> dist.ProcessGroup:
    """Returns a gloo group of all ranks, on the interface that leads to the others. Every rank calls it."""
    world = default_group()
    if isinstance(world, MembersWorld):  # that of an earlier `attach`, which is still open
        return _connect_group(get_store(world.require_carrier()))
    if not is_invited():
        agree_on_interface(get_store(), dist.get_rank(), dist.get_world_size())
    group = dist.new_group(backend="gloo")
    assert isinstance(group, dist.ProcessGroup)
    return group


def _connect_group(store: Store) -> dist.ProcessGroup:
    """Returns a gloo group of all ranks whose connections dance has made itself."""
    world = default_group()
    name = f"dance/gan/{store.add(f'dance/gan/groups/{world.rank()}', 1)}"
    timeout = dist.default_pg_timeout
    return lifetime.make_group(
        store, name, range(world.size()), world.rank(), connect_s=timeout.total_seconds(), timeout=timeout
    )


def destroy_group(group: dist.ProcessGroup) -> None:
    """Frees a group that `attach` has made, unless the script has destroyed all groups."""
    if dist.is_initialized():
        with suppress(ValueError):
            dist.destroy_process_group(group)
        free_in_background(group)


def check_main_is_present(roster: Roster, *, may_restart: bool) -> None:
    """Raises AbortError if the G-Node is lost, or was restarted without the generator of a running run."""
    has_begun = any(status["round"] for status in roster.statuses.values())
    was_restarted = has_begun and MAIN_RANK not in roster.statuses  # a new process has no status yet
    if MAIN_RANK not in roster.nodes or (was_restarted and not may_restart):
        raise AbortError(
            "attach: the G-Node (rank 0) was lost, and the generator with it; start all ranks again, and "
            "resume with checkpoints=FOLDER or gan.load_state_dict"
        )


def open_notes(rank: int, members: Members | None) -> Notes:
    """Returns the store in which ranks leave notes for each other. Each rank calls it once in `attach`."""
    if members is not None:
        return members.notes(lasting=True)
    store = get_store(find_script_group())
    attach_count = store.add(f"dance/gan/count/{rank}", 1)
    own_store = PrefixStore(f"dance/gan/{attach_count}", store)  # apart from other calls of `attach`
    return Notes(Meeting(own_store, dist.default_pg_timeout.total_seconds()))
