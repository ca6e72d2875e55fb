"""`PrivateWorld`: the default process group of a script that has formed none.

torch needs a default group beside those of dance, and libraries use whichever they find: torchmetrics gathers
the features of each image over it. So this one has no connections. It passes sums, barriers and messages to
named ranks on to its `carrier`, a gloo group of all ranks, and refuses every gather.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from dance.distributed.groups.torch_internals import is_registered
from dance.errors import PeerError

BACKEND = "dance_gan"
_OWN_GROUP = (
    "call torch.distributed.init_process_group before attach, or pass members=Members.from_env() to go on "
    "without lost sites"
)


def _pass_on(name: str) -> Callable[..., Any]:
    def call(world: PrivateWorld, *args: object, **kwargs: object) -> object:
        return getattr(world.require_carrier(), name)(*args, **kwargs)

    return call


def _refuse(_world: PrivateWorld, *_args: object, **_kwargs: object) -> NoReturn:
    raise ValueError(
        "attach: this gather would send a site's values to other sites, over a process group that the script "
        "has not formed; metrics libraries gather the features of each image so. Pass sync_on_compute=False "
        f"to torchmetrics, or use gan.evaluate. To gather on purpose, {_OWN_GROUP}"
    )


class PrivateWorld(dist.ProcessGroup):
    """It shows the launcher's rank and number of ranks."""

    def __init__(self, rank: int, size: int, name: str) -> None:
        super().__init__(rank, size)
        self.carrier: dist.ProcessGroup | None = None
        self._name = name

    def require_carrier(self) -> dist.ProcessGroup:
        if self.carrier is None or self.carrier.size() != self.size():
            raise PeerError(
                f"attach: a collective of the script needs all {self.size()} ranks, but some are away; use "
                "gan.evaluate or gan.ask, which leave them out"
            )
        return self.carrier

    @property
    def _device_types(self) -> list[torch.device]:
        # While torch builds a group that has devices, it may look for their native backends.
        return [torch.device("cpu")] if is_registered(self) else []

    def getBackendName(self) -> str:  # noqa: N802
        return BACKEND

    def getGroupName(self) -> str:  # noqa: N802
        return self._name

    def getGroupDesc(self) -> str:  # noqa: N802
        return BACKEND

    allreduce = _pass_on("allreduce")
    allreduce_coalesced = _pass_on("allreduce_coalesced")
    reduce = _pass_on("reduce")
    barrier = _pass_on("barrier")
    broadcast = _pass_on("broadcast")
    scatter = _pass_on("scatter")
    send = _pass_on("send")
    recv = _pass_on("recv")
    recv_anysource = _pass_on("recv_anysource")

    # The names of one operation differ between the versions of torch.
    allgather = allgather_coalesced = gather = _refuse
    _allgather_base = all_gather_single = _refuse
    allgather_into_tensor_coalesced = all_gather_single_coalesced = _refuse
    alltoall = alltoall_base = all_to_all_single = _refuse


class MembersWorld(PrivateWorld):
    """The world of a fault-tolerant run. Each new group replaces its carrier, and its store is local."""

    def new_group(self, *_args: object, **_kwargs: object) -> NoReturn:
        raise ValueError(f"attach: the script has no process group to divide; {_OWN_GROUP}")


def init_world(world_type: type[PrivateWorld], **arguments: Any) -> PrivateWorld:
    """Makes a new world the default group. The ``arguments`` are those of `init_process_group`."""
    if not hasattr(dist.Backend, BACKEND.upper()):
        dist.Backend.register_backend(BACKEND, _create_world, extended_api=True, devices=["cpu", "cuda"])
    dist.init_process_group(BACKEND, pg_options=world_type, **arguments)
    world = dist.group.WORLD
    assert isinstance(world, world_type)
    return world


def _create_world(options: Any, world_type: type[PrivateWorld] | None) -> PrivateWorld:
    if world_type is None:
        raise ValueError(
            'attach: the script has no process group to divide; pass backend="gloo" to new_group'
        )
    return world_type(options.group_rank, options.group_size, options.group_id)


def find_script_group() -> dist.ProcessGroup | None:
    """Returns the group over which the script's collectives travel, if there is one."""
    world = dist.group.WORLD
    return world.carrier if isinstance(world, PrivateWorld) else world


def follow_group(group: dist.ProcessGroup) -> None:
    """Makes a new ``group`` of a fault-tolerant run the carrier, unless the script has its own world."""
    if isinstance(dist.group.WORLD, MembersWorld):
        dist.group.WORLD.carrier = group


def end_members_world() -> None:
    """Destroys the world of a fault-tolerant run that has ended."""
    if isinstance(dist.group.WORLD, MembersWorld):
        dist.destroy_process_group()
