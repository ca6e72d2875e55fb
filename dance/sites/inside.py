"""Entry point of a rank: `python -m dance.sites.inside NETWORK SCRIPT|-m MODULE ...`, with gloo tunnelled.

torch has no option for the address of gloo, so the constructor of its groups is wrapped in this process.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import socket
import sys
import threading
import warnings
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import wraps
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from dance.base.program import run_program
from dance.base.site_names import FOLDER, FORMING, PATH, SOCKET, address_of, named, sites_of
from dance.base.tcp.connection import tcp_sockets
from dance.base.tcp.meter import PathEstimate
from dance.base.write_text import digest
from dance.distributed.members import Members
from dance.distributed.sockets import NETWORK
from dance.distributed.torch_internals import (
    PrefixStore,
    gloo_options,
    intercept_new_groups,
    intercept_new_stores,
)
from dance.errors import DanceError

_LOCK = threading.Lock()
_DIRECT = ("nccl", "xccl", "ucc")  # backends that connect by themselves, past the tunnel
_TIMEOUT = timedelta(minutes=30)  # torch's default


def tunnel_gloo(network: int, own: int) -> None:
    """Makes each gloo group listen on the address of rank ``own``, and mirror its peers' ports first."""
    gloo: Any = dist.ProcessGroupGloo
    plain, address = gloo.__init__, address_of(network, own)

    @wraps(plain)
    def tunnelled(self: Any, store: Any, rank: int, size: int, timeout: Any = _TIMEOUT) -> None:
        with _LOCK:
            before = _listening(address)
            options, timeout = gloo_options(timeout, address)
            (port,) = _listening(address) - before
        is_whole = str(size) == os.environ["WORLD_SIZE"]

        def report(event: str) -> None:
            _report(event if is_whole else "subgroup", timeout.total_seconds())

        report("forming")
        with _tunnel() as tunnel:
            _tell(tunnel, [own, port])
            store.set(f"port/{rank}", f"{own} {port}")
            store.wait(keys := [f"port/{other}" for other in range(size)], timeout)
            ports = [[*map(int, each.split())] for each in store.multi_get(keys)]
            # A default group that is made again has the same keys; it must not find this one's values.
            fresh = PrefixStore(digest(str(ports)), store)
            ports[rank] = [own, port]
            _tell(tunnel, ports[:rank] + ports[rank + 1 :])
            report("met")
            earlier = _connections()
            plain(self, fresh, rank, size, options)
            store.delete_key(f"port/{rank}")
            callers = Counter(json.loads(_tell(tunnel, None)))
        ranks, called = [each for each, _ in ports], {peer for _, peer in _connections() - earlier}
        is_direct = {(address_of(network, each), port) for each, port in ports if each > own} <= called
        _check_ranks(self, ranks, is_direct and callers <= Counter(sites_of([r for r in ranks if r < own])))
        report("formed")

    gloo.__init__ = tunnelled


def note_members() -> None:
    """Makes the ranks of each group known while it is formed; torch passes them to gloo only later."""
    world: list[int] = []  # the invited rank of each rank of the default group; none if they are unknown

    def noted(
        plain: Any, size: int, rank: int, members: Sequence[int], backend: str, *more: Any, **named: Any
    ) -> Any:
        if not dist.is_initialized():
            world[:] = FORMING.get(range(size) if str(size) == os.environ["WORLD_SIZE"] else ())
        before = FORMING.set([world[each] for each in members if world] if members else FORMING.get(world))
        try:
            _check_backend(backend, FORMING.get())
            return plain(size, rank, members, backend, *more, **named)
        finally:
            FORMING.reset(before)

    intercept_new_groups(noted)


def report_members() -> None:
    """Tells the tunnel when the program creates `Members`, which can lose and admit sites."""
    members: Any = Members
    plain = members.__init__

    @wraps(plain)
    def reported(*arguments: Any, **options: Any) -> None:
        _report("members")
        plain(*arguments, **options)

    members.__init__ = reported


def meet_at_hub() -> None:
    """Makes all ranks meet at the hub's store, even if the program specifies another address."""
    place = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])

    def at_hub(plain: Any, host: str, port: int, rank: int, size: int, *more: Any, **named: Any) -> Any:
        is_whole = str(size) == os.environ["WORLD_SIZE"]
        return plain(*(place if is_whole else (host, port)), rank, size, *more, **named)

    intercept_new_stores(at_hub)


def _check_ranks(group: Any, ranks: list[int], is_direct: bool) -> None:
    """Raises RuntimeError unless each rank is the one of its invitation, whatever the store says.

    The hub forwards the address of a rank to its authenticated site only, and names the site of each caller.
    So all connections are genuine if each later rank was called at its address, and no site has called more
    often than it has earlier ranks (``is_direct``). The number that a rank sends shows where gloo has put it.
    """
    rank, expected = group.rank(), [*(FORMING.get(()) or ranks)]
    heard = torch.full((len(ranks), 1), ranks[rank], dtype=torch.int64, device="cpu")
    others = [other for other in range(len(ranks)) if other != rank]
    works = [group.recv([heard[other]], other, 0) for other in others]
    for work in works + [group.send([heard[rank]], other, 0) for other in others]:
        work.wait()
    if not (is_direct and heard.flatten().tolist() == ranks == expected and len({*ranks}) == len(ranks)):
        raise RuntimeError(
            f"a site has taken the rank of another in the group of nodes {expected}; each process must use "
            "the RANK that dance gives it"
        )


def _connections() -> set[tuple[Any, Any]]:
    found = set()
    for each in tcp_sockets():
        with suppress(OSError):  # a listener
            found.add((each.getsockname(), each.getpeername()))
    return found


def _listening(address: str) -> set[int]:
    listeners = (each for each in tcp_sockets() if each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    return {port for host, port, *_ in (each.getsockname() for each in listeners) if host == address}


def _check_backend(backend: str, ranks: Sequence[int]) -> None:
    """Refuses a group of several sites that has only NCCL, and warns of one that has it beside gloo."""
    if len(sites := [*dict.fromkeys(sites_of(ranks))]) < 2:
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


def _tunnel() -> socket.socket:
    tunnel = socket.socket(socket.AF_UNIX)
    tunnel.connect(str(Path(os.environ[FOLDER], SOCKET)))
    return tunnel


def _report(event: str, timeout_s: float = 0.0) -> None:
    """Tells an event to `dance.sites.tunnel.Program`."""
    with _tunnel() as tunnel:
        _tell(tunnel, {"event": event, "timeout_s": timeout_s})


def _tell(tunnel: socket.socket, ports: object) -> bytes:
    tunnel.sendall(json.dumps(ports).encode() + b"\n")
    with tunnel.makefile("rb") as answers:
        if not (answer := answers.readline()):
            raise RuntimeError("the tunnel to the hub cannot forward the ports of this group")
    return answer


def _tunnel_path(ranks: Sequence[int] | None) -> PathEstimate | None:
    """Returns what the tunnel has measured, if traffic between ``ranks`` (None: all) passes through it."""
    if ranks is not None and len(set(sites_of(ranks))) < 2:
        return None
    try:
        return PathEstimate(**json.loads(Path(os.environ[FOLDER], PATH).read_bytes()))
    except OSError:  # all sites are on this machine
        return None


def _name_sites(record: logging.LogRecord) -> bool:
    record.msg, record.args = named(record.getMessage()), None
    return True


def main(network: str, program: Sequence[str]) -> None:
    NETWORK.is_star = True
    NETWORK.tunnel_path = _tunnel_path
    tunnel_gloo(int(network), int(os.environ["RANK"]))
    note_members()
    report_members()
    meet_at_hub()
    for name in ("members", "recovery", "elastic", "gossip", "gan"):
        logging.getLogger(f"dance.{name}").addFilter(_name_sites)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        run_program(program)
    except DanceError as error:
        error.args = (named(str(error)),)
        raise


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
