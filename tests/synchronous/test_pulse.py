"""`Pulse` writes the requests of a TCPStore itself. The oracle is torch's server, read by torch's client."""

from __future__ import annotations

import select
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from processes import wait_for
from torch.distributed import TCPStore

from dance.distributed.members import pulse

pytestmark = pytest.mark.processes
RANK_PROGRAM = """
import os, sys
sys.path.append(os.path.dirname(sys.argv[1]))  # its package would import torch
from pulse import Pulse, Target
pulse = Pulse("start", 0.01)
pulse.send_to(Target("127.0.0.1", int(sys.argv[2]), "key"))
if sys.argv[3] == "with_worker":
    os.fork()  # like the worker of a loader, it inherits the pipe to the pulse
print(pulse._process.pid, flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("use_libuv", [False, True])
def test_both_servers_of_torch_understand_it(use_libuv):
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, use_libuv=use_libuv)
    sender = pulse.Pulse("start", 0.01)
    sender.send_to(pulse.Target("127.0.0.1", store.port, "key"))
    try:
        wait_for(lambda: store.check(["key"]))
        first_value = store.get("key")
        assert first_value.startswith(b"start ")
        wait_for(lambda: store.get("key") != first_value)
    finally:
        sender.send_to(None)


def has_ended(process: int) -> bool:
    try:
        return "\nState:\tZ" in Path(f"/proc/{process}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return True


@pytest.mark.parametrize("company", ["alone", "with_worker"])
@pytest.mark.parametrize("store_listens", [False, True])
def test_it_ends_with_a_killed_rank(company, store_listens):
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if store_listens:
            server.listen()
        command = [
            sys.executable,
            "-ISc",
            RANK_PROGRAM,
            pulse.__file__,
            str(server.getsockname()[1]),
            company,
        ]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rank:
            child = int(rank.stdout.readline())
            if store_listens:
                wait_for(lambda: bool(select.select([server], [], [], 0)[0]))
            assert not has_ended(child)
            rank.kill()
            wait_for(lambda: has_ended(child))


@pytest.mark.parametrize(
    ("name", "value"), [("executable", "missing-python"), ("executable", None), ("frozen", True)]
)
def test_a_rank_without_an_interpreter_goes_on(monkeypatch, caplog, name, value):
    monkeypatch.setattr(sys, name, value, raising=False)
    sender = pulse.Pulse("start", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as server:
        sender.send_to(pulse.Target(*server.getsockname(), "key"))
        sender.send_to(None)
    assert "raise timeout_s" in caplog.text
