"""The process group of the model parallel layout: a fixed one, or one that follows lost and new sites."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TypeVar

import torch.distributed as dist
from torch.distributed.rendezvous import rendezvous

from dance.base.site_names import is_invited
from dance.distributed.members import Group, Members, agree_on_interface
from dance.distributed.recovery import AbortError, Recovery, Replica, Roster
from dance.distributed.torch_internals import PrefixStore, store_of
from dance.errors import PeerError
from dance.gan.attached.role import LOG, MAIN

_WAIT_S = 600.0  # for sites to start, and for one to return if none is left
_T = TypeVar("_T")


class Network:
    """Gives a replica its groups, and repeats work that a lost site has interrupted."""

    def __init__(self, members: Members | None, settings: Mapping[str, object]) -> None:
        self.node = dist.get_rank() if members is None else members.node
        self._group: dist.ProcessGroup | None = None  # without members
        self._recovery = None
        if members is not None:
            # A G-Node without data needs a site. Any other site that is left alone has lost the G-Node.
            least = 2 if self.node == MAIN and not settings["main_has_data"] else 1
            self._recovery = Recovery(
                members, "attach", settings, least=least, wait_s=_WAIT_S, report=LOG.warning
            )

    def start(self, replica: Replica) -> None:
        """Forms the first group, and gives it to ``replica``."""
        if self._recovery is not None:
            self._recovery.enter()
            self._recovery.attach(replica)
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

    def allow(self, waited_s: float) -> None:
        """Lets heartbeats be as late as the last message was: they share its link."""
        if self._recovery is not None:
            self._recovery.members.allow(2.0 * waited_s)

    def check(self) -> None:
        """Raises PeerError if a node is lost or asks to join."""
        if self._recovery is not None and self._recovery.changed():
            raise PeerError("attach: the nodes have changed")

    def close(self) -> None:
        if self._recovery is not None:
            self._recovery.members.close()
        release(self._group)
        self._group = None


def init_default_group() -> None:
    """Forms the default group from torchrun's variables, on the interface that leads to the other ranks."""
    if is_invited():  # the tunnel of `dance join` gives gloo its address
        dist.init_process_group("gloo")
        return
    store, rank, world_size = next(rendezvous("env://"))
    agree_on_interface(store, rank, world_size)
    group_store = PrefixStore("default_pg", store)  # as torch does with a store that it has opened itself
    dist.init_process_group("gloo", store=group_store, rank=rank, world_size=world_size)


def new_gloo_group() -> dist.ProcessGroup:
    """Returns a gloo group of all ranks, on the interface that leads to the others. Every rank calls it."""
    if not is_invited():
        agree_on_interface(store_of(), dist.get_rank(), dist.get_world_size())
    group: dist.ProcessGroup = dist.new_group(backend="gloo")
    return group


def release(group: dist.ProcessGroup | None) -> None:
    """Frees a group that `attach` has made, unless the script has destroyed all groups."""
    if group is not None and dist.is_initialized():
        with suppress(ValueError):
            dist.destroy_process_group(group)


def check_main(roster: Roster) -> None:
    """Raises AbortError if the G-Node is lost, or was restarted without the generator of a running run."""
    has_begun = any(status["round"] for status in roster.statuses.values())
    if MAIN not in roster.nodes or (has_begun and MAIN not in roster.statuses):
        raise AbortError(
            "attach: the G-Node (rank 0) was lost, and the generator with it; start all ranks again, and "
            "resume with checkpoints=FOLDER or gan.load_state_dict"
        )
