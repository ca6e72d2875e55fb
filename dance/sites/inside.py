"""Makes gloo use the tunnel. Each rank calls `install` when it imports torch (`dance.base.program`).

torch has no option for the address of gloo, so the constructor of its groups is wrapped in this process.
"""

from __future__ import annotations

import json
import logging
import os
import socket
import sys
import threading
import warnings
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial, wraps
from pathlib import Path
from types import TracebackType
from typing import Any

import torch
import torch.distributed as dist

from dance.base.launch import exit_with_parent
from dance.base.patching import FOR_PROCESS
from dance.base.site_names import (
    FOLDER_VARIABLE,
    NEW_GROUP_RANKS,
    PATH_ESTIMATE_FILE,
    SOCKET_FILE,
    add_site_names,
    get_rank_address,
    get_site_names,
)
from dance.base.tcp.connection import Address, tcp_sockets
from dance.base.tcp.meter import PathEstimate
from dance.base.tcp.stripes import CONNECT_S
from dance.base.write_text import hash_text
from dance.distributed.groups.sockets import NETWORK
from dance.distributed.groups.torch_internals import (
    PrefixStore,
    Store,
    gloo_options,
    intercept_new_groups,
    intercept_new_stores,
)
from dance.distributed.members import Members
from dance.errors import DanceError

_LOCK = threading.Lock()
_DIRECT = ("nccl", "xccl", "ucc")  # backends that connect by themselves, past the tunnel
_TIMEOUT = timedelta(minutes=30)  # torch's default


def tunnel_gloo(network: int, invited_rank: int) -> None:
    """Makes each gloo group listen on the address of ``invited_rank``, and mirror its peers' ports first."""
    gloo: Any = dist.ProcessGroupGloo
    original_init = gloo.__init__
    address = get_rank_address(network, invited_rank)

    @wraps(original_init)
    def init(
        self: Any,
        store: Store,
        rank: int,
        size: int,
        timeout: timedelta = _TIMEOUT,
        enable_reconfigure: bool = False,
    ) -> None:
        if enable_reconfigure:
            raise DanceError("an invited run cannot reconfigure a group; use dance's Members instead")
        with _LOCK:
            earlier_ports = _list_listening_ports(address)
            options, timeout = gloo_options(timeout, address)
            (port,) = _list_listening_ports(address) - earlier_ports

        def report(event: str) -> None:
            _report(event if _is_world_size(size) else "subgroup", timeout.total_seconds())

        report("forming")
        with _connect_to_tunnel() as tunnel:
            _ask_tunnel(tunnel, [invited_rank, port])
            store.set(f"port/{rank}", f"{invited_rank} {port}")
            listeners = _read_listeners(store, size, timeout)
            # A default group that is made again has the same keys; it must not find this one's values.
            fresh_store = PrefixStore(hash_text(str(listeners)), store)
            listeners[rank] = [invited_rank, port]
            _ask_tunnel(tunnel, listeners[:rank] + listeners[rank + 1 :])
            report("met")
            earlier_connections = _list_connections()
            original_init(self, fresh_store, rank, size, options)
            store.delete_key(f"port/{rank}")
            calling_sites = Counter(json.loads(_ask_tunnel(tunnel, None)))
        ranks = [peer for peer, _ in listeners]
        called_addresses = {remote for _, remote in _list_connections() - earlier_connections}
        later_addresses = {
            (get_rank_address(network, peer), port) for peer, port in listeners if peer > invited_rank
        }
        earlier_sites = Counter(get_site_names([peer for peer in ranks if peer < invited_rank]))
        _check_ranks(self, ranks, later_addresses <= called_addresses and calling_sites <= earlier_sites)
        report("formed")

    FOR_PROCESS.set(gloo, "__init__", init)


def _is_world_size(size: int) -> bool:
    return str(size) == os.environ["WORLD_SIZE"]


def _read_listeners(store: Store, size: int, timeout: timedelta) -> list[list[int]]:
    """Returns the invited rank and the port of each rank of a group."""
    keys = [f"port/{peer}" for peer in range(size)]
    store.wait(keys, timeout)
    return [list(map(int, record.split())) for record in store.multi_get(keys)]


def note_members() -> None:
    """Makes the ranks of each group known while it is formed; torch passes them to gloo only later."""
    world: list[int] = []  # the invited rank of each rank of the default group; none if they are unknown

    def create_group(
        original: Callable[..., object],
        size: int,
        rank: int,
        members: Sequence[int],
        backend: str,
        *args: object,
        **kwargs: object,
    ) -> object:
        if not dist.is_initialized():
            world[:] = NEW_GROUP_RANKS.get(range(size) if _is_world_size(size) else ())
        invited_ranks = NEW_GROUP_RANKS.get(world)
        if members:
            invited_ranks = [world[member] for member in members] if world else []
        token = NEW_GROUP_RANKS.set(invited_ranks)
        try:
            _check_backend(backend, invited_ranks)
            return original(size, rank, members, backend, *args, **kwargs)
        finally:
            NEW_GROUP_RANKS.reset(token)

    intercept_new_groups(create_group)


def report_members() -> None:
    """Tells the tunnel when the program creates `Members`, which can lose and admit sites."""
    FOR_PROCESS.before(Members, "__init__", partial(_report, "members"))


def meet_at_hub(store_port: int) -> None:
    """Makes all ranks meet at the hub's store, even if the program specifies another address."""

    def create_store(
        original: Callable[..., Store],
        host: str,
        port: int,
        rank: int,
        size: int,
        *args: object,
        **kwargs: object,
    ) -> Store:
        if _is_world_size(size):
            host = "127.0.0.1"
            port = store_port
        return original(host, port, rank, size, *args, **kwargs)

    intercept_new_stores(create_store)


def _check_ranks(group: Any, ranks: list[int], is_direct: bool) -> None:
    """Raises RuntimeError unless each rank is the one of its invitation, whatever the store says.

    The hub forwards the address of a rank to its authenticated site only, and names the site of each caller.
    So all connections are genuine if each later rank was called at its address, and no site has called more
    often than it has earlier ranks (``is_direct``). The number that a rank sends shows where gloo has put it.
    """
    rank = group.rank()
    expected = list(NEW_GROUP_RANKS.get(()) or ranks)
    announced_ranks = torch.full((len(ranks), 1), ranks[rank], dtype=torch.int64, device="cpu")
    peers = [peer for peer in range(len(ranks)) if peer != rank]
    works = [group.recv([announced_ranks[peer]], peer, 0) for peer in peers]
    works += [group.send([announced_ranks[rank]], peer, 0) for peer in peers]
    for work in works:
        work.wait()
    are_as_expected = announced_ranks.flatten().tolist() == ranks == expected
    are_distinct = len(set(ranks)) == len(ranks)
    if not (is_direct and are_as_expected and are_distinct):
        raise RuntimeError(
            f"a site has taken the rank of another in the group of nodes {expected}; each process must use "
            "the RANK that dance gives it"
        )


def _list_connections() -> set[tuple[Address, Address]]:
    connections = set()
    for sock in tcp_sockets():
        with suppress(OSError):  # a listener
            connections.add((sock.getsockname(), sock.getpeername()))
    return connections


def _list_listening_ports(address: str) -> set[int]:
    ports = set()
    for sock in tcp_sockets():
        if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            host, port, *_ = sock.getsockname()
            if host == address:
                ports.add(port)
    return ports


def _check_backend(backend: str, ranks: Sequence[int]) -> None:
    """Refuses a group of several sites that has only NCCL, and warns of one that has it beside gloo."""
    sites = list(dict.fromkeys(get_site_names(ranks)))
    if len(sites) < 2:
        return
    by_device = dist.distributed_c10d.BackendConfig(dist.Backend(backend)).get_device_backend_map()
    if foreign := {device: str(name) for device, name in by_device.items() if name in _DIRECT}:
        text = (
            f"a process group of {', '.join(sites)} would use {', '.join({*foreign.values()})} for tensors "
            f"on {', '.join(foreign)}, and hang: only gloo passes between sites. Use "
            'init_process_group("gloo"), or ddp_backend="gloo" with transformers; groups within one site '
            "may have any backend"
        )
        if len(foreign) == len(by_device):
            raise DanceError(text)
        warnings.warn(text, stacklevel=2)


def _connect_to_tunnel() -> socket.socket:
    tunnel = socket.socket(socket.AF_UNIX)
    tunnel.connect(str(Path(os.environ[FOLDER_VARIABLE], SOCKET_FILE)))
    return tunnel


def _report(event: str, timeout_s: float = 0.0) -> None:
    """Tells an event to `dance.sites.tunnel.Program`."""
    with _connect_to_tunnel() as tunnel:
        _ask_tunnel(tunnel, {"event": event, "timeout_s": timeout_s})


def _ask_tunnel(tunnel: socket.socket, request: object) -> bytes:
    tunnel.sendall(json.dumps(request).encode() + b"\n")
    with tunnel.makefile("rb") as answers:
        answer = answers.readline()
        if not answer:
            raise RuntimeError("the tunnel to the hub cannot forward the ports of this group")
    return answer


def _tunnel_path(ranks: Sequence[int] | None) -> PathEstimate | None:
    """Returns what the tunnel has measured, if traffic between ``ranks`` (None: all) passes through it."""
    if ranks is not None and len(set(get_site_names(ranks))) < 2:
        return None
    try:
        return PathEstimate(**json.loads(Path(os.environ[FOLDER_VARIABLE], PATH_ESTIMATE_FILE).read_bytes()))
    except OSError:  # all sites are on this machine
        return None


class _TunnelDialer:
    """The `Dialer` of a rank behind the tunnel. The host of an address is the number of an invited rank."""

    def __init__(self, network: int, invited_rank: int) -> None:
        self._network = network
        self._invited_rank = invited_rank
        self._offer: socket.socket | None = None  # other sites may reach the port while this is open

    def listen(self) -> tuple[socket.socket, Address]:
        host = get_rank_address(self._network, self._invited_rank)
        with _LOCK:
            listener = socket.create_server((host, 0), backlog=socket.SOMAXCONN)
        port = listener.getsockname()[1]
        self._offer = _connect_to_tunnel()
        _ask_tunnel(self._offer, [self._invited_rank, port])
        return listener, (str(self._invited_rank), port)

    def count_connections(self, host: str) -> int:
        path = _tunnel_path([self._invited_rank, int(host)]) if host.isdecimal() else None
        return 1 if path is None else path.num_connections

    def dial(self, address: Address) -> socket.socket:
        host, port = address
        try:
            with _connect_to_tunnel() as tunnel:
                mirror_port = int(_ask_tunnel(tunnel, {"stripe_to": [int(host), port]}))
        except RuntimeError as error:
            raise ConnectionError(str(error)) from error
        return socket.create_connection(("127.0.0.1", mirror_port), CONNECT_S)

    def close(self) -> None:
        if self._offer is not None:
            self._offer.close()


def _name_sites(record: logging.LogRecord) -> bool:
    record.msg = add_site_names(record.getMessage())
    record.args = None
    return True


def _name_sites_in_tracebacks() -> None:
    original_hook = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        if isinstance(error, DanceError):
            error.args = (add_site_names(str(error)),)
        original_hook(kind, error, traceback)

    FOR_PROCESS.set(sys, "excepthook", hook)


def install(*, network: int, rank: int, store_port: int, launcher_pid: int | None = None) -> None:
    """Sends the gloo groups of this process through the tunnel; a child of the launcher also ends with it."""
    if launcher_pid is not None:
        is_orphan = not os.path.exists(f"/proc/{launcher_pid}")
        if is_orphan or os.getppid() == launcher_pid:
            exit_with_parent(launcher_pid)
    NETWORK.is_star = True
    NETWORK.tunnel_path = _tunnel_path
    NETWORK.make_tunnel_dialer = partial(_TunnelDialer, network, rank)
    tunnel_gloo(network, rank)
    note_members()
    report_members()
    meet_at_hub(store_port)
    for name in ("members", "recovery", "elastic", "gossip", "gan"):
        logging.getLogger(f"dance.{name}").addFilter(_name_sites)
    _name_sites_in_tracebacks()
