"""Runs what was written for CPU tensors over gloo on simulated GPUs over NCCL, unchanged.

Tensors are made on the GPU. Only code of the tests may take them for NumPy arrays, so that the product fails
where it would on a real GPU.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from processes import HANGS_S
from torch.distributed import device_mesh
from torch.utils._pytree import tree_map_only

GPU = torch.device("cuda", 1)


def _for_tests(owner: Any, name: str, instead: Callable[..., Any]) -> None:
    former, tests = getattr(owner, name), str(simulated_gpu.ROOT / "tests")

    def either(*given: Any, **options: Any) -> Any:
        of_tests = sys._getframe(1).f_code.co_filename.startswith(tests)
        return instead(former, *given, **options) if of_tests else former(*given, **options)

    setattr(owner, name, either)


def start(*, default_device: bool = True) -> None:
    """Gives this process simulated GPUs, and NCCL in place of gloo in its default group, if it has one."""
    simulated_gpu.start(simulated_gpu.build())
    torch.cuda.set_device(GPU)
    if default_device:
        torch.set_default_device(GPU)
    _for_tests(torch.Tensor, "numpy", lambda numpy, tensor: numpy(tensor.cpu()))
    _for_tests(torch, "from_numpy", lambda from_numpy, array: from_numpy(array).to(GPU))
    _for_tests(device_mesh, "init_device_mesh", lambda init, _, *given, **more: init("cuda", *given, **more))
    if dist.is_initialized():
        store, rank, world = (
            dist.distributed_c10d._get_default_store(),
            dist.get_rank(),
            dist.get_world_size(),
        )
        dist.barrier()
        dist.destroy_process_group()
        simulated_nccl.register()
        dist.distributed_c10d._get_object_coll_device = lambda group=None: GPU  # torch knows it of NCCL
        place = {"store": dist.PrefixStore("gpu", store), "rank": rank, "world_size": world}
        dist.init_process_group(simulated_nccl.NAME, timeout=timedelta(seconds=HANGS_S), **place)


def on_gpu(function: Callable[..., Any], *given: Any) -> Any:
    """Returns ``function(*given)`` on the CPU, after `start`; fails if streams could run in another order."""
    start()
    result = tree_map_only(torch.Tensor, torch.Tensor.cpu, function(*given))
    faults = simulated_gpu.faults()
    assert not faults, faults[:5]
    return result
