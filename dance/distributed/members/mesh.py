"""`Mesh`: the connections between the nodes of one generation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta

import torch.distributed as dist

from dance.base.site_names import NEW_GROUP_RANKS
from dance.distributed.groups import lifetime
from dance.distributed.groups.backends import connect_backends
from dance.distributed.groups.meters import add_carrier
from dance.distributed.groups.sockets import keep_alive
from dance.distributed.groups.torch_internals import PrefixStore, Store, default_group, list_gloo_groups
from dance.distributed.members.generation import Generation
from dance.distributed.members.interface import choose_interface
from dance.distributed.members.watch import Watch, announce_close


@dataclass(frozen=True, kw_only=True)
class Mesh:
    """The script's process group, the one for dance's messages, and the watch over the peers."""

    process_group: dist.ProcessGroup
    message_group: dist.ProcessGroup
    watch: Watch

    def interrupt(self) -> None:
        """Makes the operations of both groups fail, and of the script's subgroups. Any thread may call it."""
        groups = [self.message_group, self.process_group]
        if self.process_group is dist.group.WORLD:  # all groups end with it
            groups = list_gloo_groups()
        for group in groups:
            lifetime.interrupt(group)

    def destroy_groups(self) -> None:
        """Frees both groups. The watch goes on until `close`."""
        self.interrupt()
        lifetime.destroy(self.message_group)
        lifetime.destroy(self.process_group)

    def close(self) -> None:
        self.watch.close()


def connect(
    store: Store,
    generation: Generation,
    node: int,
    *,
    addresses: Sequence[str],
    on_closed: Callable[[int], None],
    connect_s: float,
    timeout: timedelta,
    is_cancelled: Callable[[], bool],
) -> Mesh:
    """Connects ``node`` to the other nodes of ``generation``.

    Raises RuntimeError if one does not come within ``connect_s``, or once ``is_cancelled`` returns True.
    """
    nodes = generation.nodes
    choose_interface(addresses)
    NEW_GROUP_RANKS.set(nodes)  # tells dance's hooks in the creation of groups the node of each rank
    mesh_store = PrefixStore(f"mesh/{generation.number}", store)
    with ExitStack() as cleanup:
        cleanup.callback(announce_close, mesh_store, node)
        watch_backend, *backends = connect_backends(
            mesh_store,
            3,
            nodes.index(node),
            len(nodes),
            connect_s=connect_s,
            timeout=timeout,
            is_cancelled=is_cancelled,
        )
        groups = []
        for purpose, backend in zip(("members", "messages"), backends, strict=True):
            name = f"dance/{purpose}/{generation.number}"
            group = lifetime.register_group(backend, store, name, nodes, node, timeout=timeout)
            cleanup.callback(lifetime.destroy, group)
            groups.append(group)
        watch = Watch(watch_backend.gloo, mesh_store, nodes, node, on_closed)
        cleanup.pop_all()
    keep_alive()  # firewalls drop idle connections
    process_group, message_group = groups
    add_carrier(process_group, message_group, range(len(nodes)))
    if process_group is not default_group():  # the script has made that, and its ranks are the nodes
        add_carrier(default_group(), message_group, nodes)
    return Mesh(process_group=process_group, message_group=message_group, watch=watch)
