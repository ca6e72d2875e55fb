"""Serves torch's store on a socket that is already bound."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch.distributed import TCPStore  # type: ignore[attr-defined]


def serve_store(listener: socket.socket) -> TCPStore:
    """Returns a store that takes over ``listener``. One that torch binds would listen on all interfaces."""
    import torch
    from torch.distributed import TCPStore  # type: ignore[attr-defined]  # public, but not in the stubs

    address, port = listener.getsockname()[:2]
    return TCPStore(
        address,
        port,
        is_master=True,
        wait_for_workers=False,
        master_listen_fd=listener.detach(),
        use_libuv=torch.__version__ >= "2.8",  # before that, only the older server takes a socket
    )
