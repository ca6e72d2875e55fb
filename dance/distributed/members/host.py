"""Runs the store of a run in a separate process, so that it outlives any member.

    python -m dance.distributed.members.host SERVER 29500

Rank 0 starts it, unless torchrun provides the store. If a service manager kills the children of a member,
run it as a service. It ends soon after all nodes have left. If some were lost, it waits ten minutes for them.
"""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import time
from collections.abc import Callable
from datetime import timedelta

from dance.base.launch import SHORT_DNS_TIMEOUT_ENV
from dance.base.rendezvous import listen, serve_store
from dance.distributed.groups.backends import read_appended
from dance.distributed.groups.torch_internals import Store, TCPStore
from dance.distributed.members.connection import Meeting
from dance.distributed.members.presence import BEATS_KEY

_CONNECT_TIMEOUT = timedelta(minutes=5)  # machines may start one after the other
_POLL_S = 5.0
_ENDED_S = 15.0  # without a heartbeat after all nodes have left
_IDLE_S = 600.0  # otherwise: all may have lost power, or a late node must learn that the run has ended


def join(rank: int) -> Store:
    """Returns a connection to the store at MASTER_ADDR:MASTER_PORT; rank 0 starts it unless torchrun has."""
    address = os.environ["MASTER_ADDR"]
    port = int(os.environ["MASTER_PORT"])
    if rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != str(True):
        command = [sys.executable, "-m", __name__, address, str(port)]
        environment = {**os.environ, **SHORT_DNS_TIMEOUT_ENV}
        # It gets a new session, so that Ctrl-C reaches the members only.
        subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True, env=environment)
    return TCPStore(address, port, is_master=False, wait_for_workers=False, timeout=_CONNECT_TIMEOUT)


def serve(address: str, port: int, on_listening: Callable[[], None] = lambda: None) -> None:
    """Runs the store of ranks that meet at ``address`` until their heartbeats have stopped.

    It returns at once if the port is in use.

    The key "starts" counts the member processes that have started. The N-th of them keeps changing its
    heartbeat in the key "sign/N", and sets it to "left" when it leaves.
    """
    try:
        server = serve_store(listen(address, port))
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return
        raise
    store = Meeting(server, timeout_s=_POLL_S).connect()  # a client with the prefix of the members' keys
    on_listening()
    heartbeats: list[bytes] = []
    rank_beat = b""  # ranks still need the store for their collectives when the run has ended
    idle_s = 0.0
    while idle_s < (_ENDED_S if set(heartbeats) == {b"left"} else _IDLE_S):
        time.sleep(_POLL_S)
        num_started = store.add("starts", 0)
        key_by_node = {}
        for number in range(1, num_started + 1):
            if store.check([f"node/{number}"]):  # a process may be killed before it writes that
                node, *_ = store.get(f"node/{number}").split()
                key_by_node[node] = f"sign/{number}"
        keys = list(key_by_node.values())
        previous_heartbeats = heartbeats
        heartbeats = store.multi_get(keys) if keys else []
        previous_rank_beat = rank_beat
        rank_beat = read_appended(store, BEATS_KEY)
        if heartbeats == previous_heartbeats and rank_beat == previous_rank_beat:
            idle_s += _POLL_S
        else:
            idle_s = 0.0


def _release_output() -> None:
    """Closes the pipes of rank 0, whose reader would otherwise wait for this process."""
    null = os.open(os.devnull, os.O_WRONLY)
    for stream in (sys.stdout, sys.stderr):
        os.dup2(null, stream.fileno())


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]), _release_output)
