"""A store listens only where its ranks reach it. The runs have network namespaces of their own."""

from __future__ import annotations

import ctypes
import os
import shutil
import socket
import subprocess
import threading
from contextlib import suppress
from datetime import timedelta

import psutil
import pytest
import torch
import torch.distributed as dist
from processes import HANGS_S, run_ranks

from dance.base.rendezvous import host_store
from dance.distributed.groups.trainer_group import init_own_group
from dance.distributed.members import Members

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip"), reason="needs root and iproute2"),
]
CLONE_NEWNET = 0x40000000
CLONE_NEWNS = 0x00020000
CLONE_NEWUTS = 0x04000000
PORT = 29500
HUB = "10.77.0.1"
SITE = "10.77.0.2"
ALL = "*"
# MASTER_ADDR, and the address at which the store must listen.
HUBS = {
    "loopback": ("127.0.0.1", "127.0.0.1"),
    "localhost": ("localhost", "127.0.0.1"),
    "its address": (HUB, HUB),
    "a name of its address": ("hub-lan", HUB),
    "its name is 127.0.1.1": ("hub", ALL),
    "behind NAT": (SITE, ALL),
}


def run(command):
    return subprocess.run(command.split(), check=True, capture_output=True, text=True).stdout


def become_machine(rank, folder):
    """Moves both ranks into unnamed namespaces joined by a cable; returns whether that is permitted."""
    if ctypes.CDLL(None).unshare(CLONE_NEWNET | CLONE_NEWNS | CLONE_NEWUTS):
        return False
    socket.sethostname(("hub", "site")[rank])
    hosts = folder / f"hosts-{rank}"
    hub_address = "127.0.1.1" if rank == 0 else HUB
    hosts.write_text(f"127.0.0.1 localhost\n::1 localhost\n{hub_address} hub\n{HUB} hub-lan\n{SITE} site\n")
    run("mount --make-rprivate /")
    run(f"mount --bind {hosts} /etc/hosts")
    pids = [None, None]
    dist.all_gather_object(pids, os.getpid())
    if rank == 0:
        run(f"ip link add cable0 type veth peer name cable1 netns {pids[1]}")
    dist.barrier()
    run("ip link set lo up")
    run(f"ip addr add {(HUB, SITE)[rank]}/24 dev cable{rank}")
    run(f"ip link set cable{rank} up")
    dist.barrier()
    return True


def forward_port():
    """Plays the router in front of the hub, at the site's address."""
    listener = socket.create_server((SITE, PORT))

    def relay(source, target):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def accept():
        while True:
            outer, _ = listener.accept()
            try:
                inner = socket.create_connection((HUB, PORT))
            except OSError:  # the store has yet to start
                outer.close()
                continue
            for ends in ((outer, inner), (inner, outer)):
                threading.Thread(target=relay, args=ends, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()


def list_listeners():
    """Returns the addresses and ports at which anything in this namespace listens."""
    endpoints = [line.split()[3].rsplit(":", 1) for line in run("ss -Hltn").splitlines()]
    return {(ALL if host in ("0.0.0.0", "[::]") else host, int(port)) for host, port in endpoints}


def meet_at_hosted_store(rank, case, folder):
    if not become_machine(rank, folder):
        return None
    master, listening = HUBS[case]
    if case == "behind NAT" and rank == 1:
        forward_port()
    dist.barrier()
    if rank == 0:
        store = host_store(master, PORT)
        store.set("greeting", "hello")
        assert host_store(master, PORT).get("greeting") == b"hello"  # a restarted run shares the store
    dist.barrier()
    if rank == 1 and listening == "127.0.0.1":
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((HUB, PORT))
    elif rank == 1:
        client = dist.TCPStore(master, PORT, is_master=False, timeout=timedelta(seconds=HANGS_S))
        assert client.get("greeting") == b"hello"
    dist.barrier()
    return list_listeners()


@pytest.mark.parametrize("case", HUBS)
def test_a_store_in_the_hubs_process(case, tmp_path):
    listeners, _ = run_ranks(meet_at_hosted_store, 2, case, tmp_path)
    if listeners is None:
        pytest.skip("needs network namespaces")
    assert listeners == {(HUBS[case][1], PORT)}


def make_own_group(rank, folder):
    if not become_machine(rank, folder):
        return None
    dist.destroy_process_group()
    os.environ.pop("GLOO_SOCKET_IFNAME", None)
    init_own_group()
    assert "GLOO_SOCKET_IFNAME" not in os.environ
    return list_listeners()


def test_a_group_of_one_process_listens_on_loopback(tmp_path):
    _, listeners = run_ranks(make_own_group, 2, tmp_path)
    if listeners is None:
        pytest.skip("needs network namespaces")
    assert {host for host, _ in listeners} == {"127.0.0.1"}


def meet_as_members(rank, case, folder):
    if not become_machine(rank, folder):
        return None
    master, listening = HUBS[case]
    if case == "behind NAT" and rank == 1:
        forward_port()
    dist.barrier()
    dist.destroy_process_group()
    world = 1 if listening == "127.0.0.1" else 2
    if rank >= world:
        return set()
    os.environ.update(MASTER_ADDR=master, MASTER_PORT=str(PORT), RANK=str(rank), WORLD_SIZE=str(world))
    os.environ.pop("GLOO_SOCKET_IFNAME", None)
    try:
        members = Members.from_env(timeout_s=HANGS_S)
        group = members.regroup().process_group
        listeners = list_listeners()
        total = torch.ones(1)
        dist.all_reduce(total, group=group)
        assert total == world
        members.close()
        return listeners
    finally:
        for child in psutil.Process().children():  # the store would wait for returning nodes
            child.kill()


@pytest.mark.slow
@pytest.mark.parametrize("case", HUBS)
def test_the_store_of_members(case, tmp_path):
    listeners, _ = run_ranks(meet_as_members, 2, case, tmp_path)
    if listeners is None:
        pytest.skip("needs network namespaces")
    _, listening = HUBS[case]
    assert {host for host, port in listeners if port == PORT} == {listening}
    gloo_host = "127.0.0.1" if listening == "127.0.0.1" else HUB
    assert {host for host, port in listeners if port != PORT} == {gloo_host}
