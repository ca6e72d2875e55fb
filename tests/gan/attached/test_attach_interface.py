"""The groups of `attach` connect two machines whose host name is 127.0.1.1, as on Debian and Ubuntu."""

from __future__ import annotations

import ctypes
import os
import shutil
import socket
import subprocess

import pytest
import torch
import torch.distributed as dist
from processes import run_ranks

from dance.gan.attached.cluster.groups import init_default_group, new_gloo_group

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip"), reason="needs root and iproute2"),
    pytest.mark.slow,
]
VARIABLE = "GLOO_SOCKET_IFNAME"
CLONE_NEWNET = 0x40000000
CLONE_NEWUTS = 0x04000000


def run_ip(command):
    subprocess.run(["ip", *command.split()], check=True)


def become_machine(rank):
    """Moves both ranks into unnamed namespaces joined by a cable; returns whether that is permitted."""
    if ctypes.CDLL(None).unshare(CLONE_NEWNET | CLONE_NEWUTS):
        return False
    socket.sethostname("127.0.1.1")
    pids = [None, None]
    dist.all_gather_object(pids, os.getpid())
    if rank == 0:
        run_ip(f"link add cable0 type veth peer name cable1 netns {pids[1]}")
    dist.barrier()
    run_ip("link set lo up")
    run_ip(f"addr add 10.77.0.{rank + 1}/24 dev cable{rank}")
    run_ip(f"link set cable{rank} up")
    dist.barrier()
    dist.destroy_process_group()
    master = "127.0.1.1" if rank == 0 else "10.77.0.1"  # what the host name of rank 0 resolves to
    os.environ.update(MASTER_ADDR=master, MASTER_PORT="29500", RANK=str(rank), WORLD_SIZE="2")
    os.environ.pop(VARIABLE, None)
    return True


def connect(rank, scenario):
    if not become_machine(rank):
        return None
    if scenario == "the script's group":
        os.environ[VARIABLE] = f"cable{rank}"
        dist.init_process_group("gloo")
        del os.environ[VARIABLE]
    else:
        if scenario == "one user's variable" and rank == 1:
            run_ip("addr add 10.77.0.3/24 dev cable1 label cable1:user")
            os.environ[VARIABLE] = "cable1:user"
        init_default_group()
    total = torch.ones(1)
    dist.all_reduce(total, group=new_gloo_group())
    assert total == 2
    return os.environ[VARIABLE]


@pytest.mark.parametrize(
    ("scenario", "interface"),
    [("no group", "cable1"), ("the script's group", "cable1"), ("one user's variable", "cable1:user")],
)
def test_machines_connect_on_the_interface_between_them(scenario, interface):
    interfaces = run_ranks(connect, 2, scenario)
    if None in interfaces:
        pytest.skip("needs network namespaces")
    assert interfaces == ["cable0", interface]
