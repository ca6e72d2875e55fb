"""Backup stores, one in each process, so that a run survives the loss of the process that hosts its store."""

from __future__ import annotations

import socket
from collections.abc import Collection
from datetime import timedelta

from dance.base.rendezvous import serve_store
from dance.distributed.groups.torch_internals import PrefixStore, Store, TCPStore
from dance.distributed.members.arrivals import find_local_address
from dance.errors import PeerError


class SpareStores:
    """The stores of ``nodes`` in their order; the first is ``store``, which ``host`` runs in its process.

    All nodes create it together, and all surviving nodes must call `next`.
    """

    def __init__(self, store: Store, node: int, nodes: Collection[int], host: int) -> None:
        self.host = host
        """The node whose process runs the current store."""
        root = store
        while isinstance(root, PrefixStore):
            root = root.underlying_store
        # Listen on the interface that leads to the store, or on loopback if there is no such address.
        address = find_local_address(root) or "127.0.0.1"
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        listener = socket.create_server((address, 0), family=family)
        port = listener.getsockname()[1]
        self._server = serve_store(listener)
        store.set(f"spare/{node}", f"{address} {port}")
        self._endpoints: dict[int, tuple[str, int]] = {}
        for peer in sorted(set(nodes) - {host}):
            peer_address, peer_port = store.get(f"spare/{peer}").decode().split()
            self._endpoints[peer] = (peer_address, int(peer_port))

    def next(self, lost: Collection[int], timeout_s: float) -> Store:
        """Returns the store of the first node that answers and is not ``lost``. Raises PeerError if none."""
        for node in list(self._endpoints):
            address, port = self._endpoints.pop(node)
            if node in lost:
                continue
            try:
                timeout = timedelta(seconds=timeout_s)
                store = TCPStore(address, port, is_master=False, wait_for_workers=False, timeout=timeout)
            except RuntimeError:
                continue
            self.host = node
            return store
        raise PeerError("members: no store is left to meet at")
