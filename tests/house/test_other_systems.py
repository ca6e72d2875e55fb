"""What runs without the names that only Linux has, as on macOS, and the advice for AMD GPUs."""

from __future__ import annotations

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

import dance
from dance.base import launch
from dance.codecs.arrays.errors import check_cuda
from dance.distributed.members import interface

# Python runs this file first, also in the processes that dance starts.
NOT_LINUX = """
import os, select, socket, sys

for module, names in {
    os: "sched_getaffinity sched_setaffinity posix_fadvise posix_fallocate fdatasync memfd_create pidfd_open "
    "eventfd pipe2 copy_file_range O_TMPFILE O_DIRECT O_PATH",
    socket: "SOCK_NONBLOCK SOCK_CLOEXEC SO_PROTOCOL TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO TCP_QUICKACK "
    "TCP_CORK TCP_CONGESTION",
    select: "epoll",
}.items():
    for name in names.split():
        vars(module).pop(name, None)


def hide(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc/", "/sys/")):
        # Other libraries are their Linux builds, which may rely on these files.
        frames = (sys._getframe(1), sys._getframe(1).f_back, getattr(sys._getframe(1).f_back, "f_back", None))
        if any(frame and frame.f_globals.get("__name__", "").startswith("dance") for frame in frames):
            raise FileNotFoundError(2, "No such file or directory", arguments[0])


sys.addaudithook(hide)
"""
PROGRAM = """
import torch
import dance, dance.distributed, dance.patches
from dance.cli import main

x = torch.arange(1 << 16, dtype=torch.float32)
assert torch.equal(dance.decode(dance.encode(x, "lossless")), x)
old, new = {"x": x.clone()}, {"x": x + 1}
dance.patches.apply(old, dance.patches.diff(old, new).to_bytes())
assert torch.equal(old["x"], x + 1)
assert main(["info"]) == main(["bench", "--codec", "int8", "--numel", "4096"]) == 0
assert main("train --algorithm gossip-gan --data gaussians --d-nodes 2 --rounds 2 --out run".split()) == 0
assert main("join hub.invitation -m train".split()) != 0
torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
dance.distributed.all_reduce(x, codec="int8")
"""


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.exhaustive
def test_one_machine_needs_nothing_of_linux_and_invitations_say_so(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(NOT_LINUX)
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    ended = subprocess.run(
        [sys.executable, "-c", PROGRAM], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stderr
    assert "invitations need Linux" in ended.stderr
    assert "Traceback" not in ended.stderr


@pytest.mark.parametrize(("system", "name"), [("linux", "lo"), ("darwin", "lo0")])
def test_the_loopback_interface_has_the_name_that_the_system_gives_it(monkeypatch, system, name):
    monkeypatch.setattr(launch, "sys", SimpleNamespace(platform=system))
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(interface, "_chosen", None)
    interface.choose_interface(["127.0.0.1"])
    assert os.environ["GLOO_SOCKET_IFNAME"] == launch.make_torchrun_env(1, 2, 2)["GLOO_SOCKET_IFNAME"] == name


def test_rocm_is_not_told_to_install_cuda(monkeypatch):
    monkeypatch.setattr(torch.version, "hip", "6.4")
    with pytest.raises(dance.UnavailableError, match=r"ROCm.*encode on the CPU") as raised:
        check_cuda("encode")
    assert "nvcc" not in str(raised.value)
    assert "nvidia" not in str(raised.value)
    assert not dance.info()["cuda_available"]
    assert dance.info()["cuda_problem"] in str(raised.value)
