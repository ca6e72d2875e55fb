"""A TCPStore on loopback whose keys are kept in a file, as if it had outlived the nodes of a run."""

from __future__ import annotations

import json
import socket
from pathlib import Path

from torch.distributed import TCPStore

HOST = "127.0.0.1"


def open_store(path: Path | None = None) -> TCPStore:
    """Returns a server on a free port, with the keys that `save_store` has written to ``path``."""
    with socket.create_server((HOST, 0)) as listener:
        port = listener.getsockname()[1]
        descriptor = listener.detach()
    store = TCPStore(HOST, port, is_master=True, wait_for_workers=False, master_listen_fd=descriptor)
    if path is not None:
        for key, text in json.loads(path.read_text()).items():
            store.set(key, text.encode("latin-1"))
    return store


def save_store(store: TCPStore, path: Path) -> None:
    texts = {key: store.get(key).decode("latin-1") for key in sorted(store.list_keys())}
    path.write_text(json.dumps(texts, indent=0) + "\n")
