"""The process groups of `attach`: a fixed one, or one that is formed anew when ranks are lost or return.

A run is fault tolerant if it has `Members`, which tracks the live ranks (nodes) by heartbeats. After a change
`Recovery` forms a new group, and passes its `Roster` (the nodes and their progress) to the ``rebuild`` method
of a `Replica`. Here that replica is the G-Node, rank 0 with the generator, or a site, a rank with data.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TypedDict, TypeVar

import torch.distributed as dist
from torch.distributed.rendezvous import rendezvous

from dance.base.site_names import is_invited
from dance.distributed.members import Group, Members, agree_on_interface
from dance.distributed.recovery import AbortError, Recovery, Replica, Roster
from dance.distributed.torch_internals import PrefixStore, defer_destructor, get_store
from dance.errors import PeerError
from dance.gan.attached.role import LOG, MAIN_RANK

_WAIT_S = 600.0  # for sites to start, and for one to return if none is left
_HEARTBEAT_MARGIN = 2.0  # a heartbeat may take this many times as long as the last message
_T = TypeVar("_T")


class SiteStatus(TypedDict):
    """The progress that a site reports when a new group forms."""

    round: int  # the step, under the name that `Recovery` reads


class MainStatus(SiteStatus):
    """The progress that rank 0 reports; sites that join take their epoch from it."""

    epoch: int


class Cluster:
    """Connects a rank of the model parallel layout, and repeats work that a lost site has interrupted."""

    def __init__(self, members: Members | None, settings: Mapping[str, object]) -> None:
        self.node = get_rank(members)
        self._group: dist.ProcessGroup | None = None  # without members
        self._recovery = None
        if members is not None:
            # A G-Node without data needs a site. Any other site that is left alone has lost the G-Node.
            min_nodes = 2 if self.node == MAIN_RANK and not settings["main_has_data"] else 1
            self._recovery = Recovery(
                members, "attach", settings, least=min_nodes, wait_s=_WAIT_S, report=LOG.warning
            )

    def start(self, replica: Replica) -> None:
        """Forms the first group, and gives it to ``replica``."""
        if self._recovery is not None:
            self._recovery.enter()  # waits for the first group
            self._recovery.attach(replica)  # calls its ``rebuild``
            return
        nodes = tuple(range(dist.get_world_size()))
        self._group = new_gloo_group()
        group = Group(generation=0, nodes=nodes, process_group=self._group)
        replica.rebuild(Roster(group=group, statuses={}, joined=nodes, settings={}))

    def run(self, work: Callable[[], _T]) -> _T:
        """Returns the result of ``work``, which is repeated if a lost site interrupts it."""
        if self._recovery is None:
            return work()
        return self._recovery.run(work)

    def allow_heartbeat_delay(self, wait_s: float) -> None:
        """Extends the timeout of heartbeats after a message took ``wait_s``, since they share its link."""
        if self._recovery is not None:
            self._recovery.members.allow(_HEARTBEAT_MARGIN * wait_s)

    def check_membership(self) -> None:
        """Raises PeerError if a node is lost or asks to join."""
        if self._recovery is not None and self._recovery.changed():
            raise PeerError("attach: the nodes have changed")

    def close(self) -> None:
        if self._recovery is not None:
            self._recovery.members.close()
        destroy_group(self._group)
        self._group = None


def connect_from_environment() -> Members | None:
    """Connects to the ranks that a launcher has named in the environment, unless the script has done so.

    Returns:
        The members of a fault-tolerant run, or None if this process uses the default group or runs alone.
    """
    if dist.is_initialized() or int(os.environ.get("WORLD_SIZE", "1")) <= 1:
        return None
    if dist.is_torchelastic_launched():  # torchrun ends all ranks when one fails
        init_default_group()
        return None
    return Members.from_env()


def runs_alone(members: Members | None) -> bool:
    """Returns whether this process is the only rank of the run."""
    if members is not None:
        return False
    return not dist.is_initialized() or dist.get_world_size() == 1


def get_rank(members: Members | None) -> int:
    """Returns the rank that this process was started with, which stays the same when others are lost."""
    return dist.get_rank() if members is None else members.node


def init_default_group() -> None:
    """Forms the default group from torchrun's variables, on the interface that leads to the other ranks."""
    # In a run that sites enter with `dance join`, a tunnel gives gloo its address.
    if is_invited():
        dist.init_process_group("gloo")
        return
    store, rank, world_size = next(rendezvous("env://"))
    agree_on_interface(store, rank, world_size)
    group_store = PrefixStore("default_pg", store)  # as torch does with a store that it has opened itself
    dist.init_process_group("gloo", store=group_store, rank=rank, world_size=world_size)


def new_gloo_group() -> dist.ProcessGroup:
    """Returns a gloo group of all ranks, on the interface that leads to the others. Every rank calls it."""
    if not is_invited():
        agree_on_interface(get_store(), dist.get_rank(), dist.get_world_size())
    group: dist.ProcessGroup = dist.new_group(backend="gloo")
    return group


def destroy_group(group: dist.ProcessGroup | None) -> None:
    """Frees a group that `attach` has made, unless the script has destroyed all groups."""
    if group is not None and dist.is_initialized():
        with suppress(ValueError):
            dist.destroy_process_group(group)
        defer_destructor(group)


def check_main_is_present(roster: Roster) -> None:
    """Raises AbortError if the G-Node is lost, or was restarted without the generator of a running run."""
    has_begun = any(status["round"] for status in roster.statuses.values())
    was_restarted = has_begun and MAIN_RANK not in roster.statuses  # a new process has no status yet
    if MAIN_RANK not in roster.nodes or was_restarted:
        raise AbortError(
            "attach: the G-Node (rank 0) was lost, and the generator with it; start all ranks again, and "
            "resume with checkpoints=FOLDER or gan.load_state_dict"
        )
