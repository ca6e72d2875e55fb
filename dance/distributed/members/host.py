"""Runs the store of a run in a separate process, so that it outlives any member.

    python -m dance.distributed.members.host 29500

Rank 0 starts it, unless torchrun provides the store. If a service manager kills the children of a member,
run it as a service. It ends soon after the last member has left, or ten minutes after all were killed.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from datetime import timedelta

from dance.base.launch import SHORT_DNS_TIMEOUT_ENV
from dance.distributed.members.connection import Meeting
from dance.distributed.torch_internals import Store, TCPStore

_CONNECT_TIMEOUT = timedelta(minutes=5)  # machines may start one after the other
_POLL_S = 5.0
_ENDED_S = 15.0  # without a heartbeat after a member has left
_IDLE_S = 600.0  # if none has left: all may have lost power


def join(rank: int) -> Store:
    """Returns a connection to the store at MASTER_ADDR:MASTER_PORT; rank 0 starts it unless torchrun has."""
    address = os.environ["MASTER_ADDR"]
    port = int(os.environ["MASTER_PORT"])
    if rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != str(True):
        command = [sys.executable, "-m", __name__, str(port)]
        environment = {**os.environ, **SHORT_DNS_TIMEOUT_ENV}
        # It gets a new session, so that Ctrl-C reaches the members only.
        subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True, env=environment)
    return TCPStore(address, port, is_master=False, wait_for_workers=False, timeout=_CONNECT_TIMEOUT)


def serve(port: int) -> None:
    """Runs the store until heartbeats have stopped. Returns at once if the port is in use.

    The key "starts" counts the member processes that have started. The N-th of them keeps changing its
    heartbeat in the key "sign/N", and sets it to "left" when it leaves.
    """
    try:
        server = TCPStore("0.0.0.0", port, is_master=True, wait_for_workers=False)
    except RuntimeError as error:
        if "EADDRINUSE" in str(error):
            return
        raise
    store = Meeting(server, timeout_s=_POLL_S).connect()  # a client with the prefix of the members' keys
    heartbeats: list[bytes] = []
    idle_s = 0.0
    while idle_s < (_ENDED_S if b"left" in heartbeats else _IDLE_S):
        time.sleep(_POLL_S)
        num_started = store.add("starts", 0)
        keys = [f"sign/{number}" for number in range(1, num_started + 1)]
        keys = [key for key in keys if store.check([key])]  # a process may be killed before it writes one
        previous_heartbeats = heartbeats
        heartbeats = store.multi_get(keys) if keys else []
        if heartbeats == previous_heartbeats:
            idle_s += _POLL_S
        else:
            idle_s = 0.0


if __name__ == "__main__":
    serve(int(sys.argv[1]))
