"""Gives the product's modules a simulated clock, threads, store and gloo. Their logic stays as it is."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from types import ModuleType, SimpleNamespace

import pytest

from . import synchronous
from .clock import Event, Lock, Thread
from .mesh import Meshes
from .store import PrefixStore, Server, TCPStore

_PACKAGES = ("dance.distributed.members.", "dance.distributed.recovery.", "dance.synchronous.")


def make_substitutes(server: Server, meshes: Meshes) -> dict[str, object]:
    """Returns the substitutes by the names under which the product imports the originals."""
    clock = server.network.clock
    return synchronous.make_substitutes() | {
        "time": clock,
        "threading": SimpleNamespace(
            Thread=partial(Thread, clock),
            Event=partial(Event, clock),
            Lock=partial(Lock, clock),
            current_thread=lambda: clock.thread,
        ),
        "atexit": SimpleNamespace(register=lambda function: None, unregister=lambda function: None),
        "TCPStore": TCPStore,
        "PrefixStore": PrefixStore,
        "socket": SimpleNamespace(create_connection=server.accept),
        "keep_alive": lambda: None,
        "tcp_sockets": lambda: (),
        "address_towards": lambda host, port: f"machine-{clock.thread.process.node}",
        "mesh": meshes,
        "GroupGather": lambda mesh, device: mesh.gather,
        "gather_across_versions": lambda greeting, gather: gather(greeting),
        "_LOG": logging.Logger("silent", logging.CRITICAL),
    }


@cache
def _list_modules() -> list[ModuleType]:
    return [module for name, module in sys.modules.items() if name.startswith(_PACKAGES)]


@contextmanager
def substitute(server: Server, meshes: Meshes) -> Iterator[None]:
    substitutes = make_substitutes(server, meshes)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TCPStore, "server", server, raising=False)
        for module in _list_modules():
            for name in substitutes.keys() & vars(module).keys():
                patch.setattr(module, name, substitutes[name])
        yield
