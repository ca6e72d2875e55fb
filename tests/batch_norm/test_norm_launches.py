"""The operations of a layer's forward and backward passes, and the kernels that CUDA launches for them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import simulated_gpu
import torch
from processes import run_ranks
from torch import Tensor, nn
from torch._decomp import decompositions
from torch.utils._python_dispatch import TorchDispatchMode

from dance.batch_norm import AllSitesNorm

# For contiguous float32 images without cuDNN, by torch's aten/src/ATen/native/cuda/Normalization.cu.
KERNELS = {
    "add_": 1,
    "addcmul_": 1,
    "_foreach_addcmul": 1,
    "_foreach_lerp_": 1,
    "_foreach_mul": 1,
    "batch_norm_update_stats": 1,  # without running statistics
    "native_batch_norm": 3,  # the moments or a copy of the mean, the inverse deviation, and the output
    "native_batch_norm_backward": 1,
}


class Operations(TorchDispatchMode):
    """Lists all operations but views and allocations."""

    def __init__(self) -> None:
        super().__init__()
        self.names: list[str] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.overloadpacket.__name__
        if not func.is_view and "empty" not in name:
            self.names.append(name)
        if name.startswith("_foreach") and args[0][0].is_cuda:
            check_one_launch([tensors for tensors in args if isinstance(tensors, list)])
        if name == "native_batch_norm" and args[0].is_cuda:
            # The simulated GPU has the CPU's kernel. torch's reference also returns what CUDA's does.
            func = decompositions.native_batch_norm
        return func(*args, **(kwargs or {}))


def check_one_launch(lists: list[list[Tensor]]) -> None:
    """With unlike tensors, CUDA would launch a kernel for each."""
    kinds = {(each.device, each.dtype, each.shape, each.stride()) for tensors in lists for each in tensors}
    assert len(kinds) == 1
    assert lists[0][0].is_contiguous()


def run_step(device: str, *, is_shared: bool) -> tuple[list[str], list[Tensor]]:
    """Returns the operations and the results of a step between two rounds, at the first of two sites."""
    torch.manual_seed(0)
    layers = [nn.BatchNorm2d(8).to(device) for _ in range(2)]
    norms = [AllSitesNorm([layer] if is_shared else []) for layer in layers]
    for step in range(5):
        for site in (1, 0):
            batch = (site + torch.randn(4, 8, 2, 2)).to(device).requires_grad_()
            grad = torch.randn(4, 8, 2, 2).to(device)
            layers[site].zero_grad()
            with Operations() as operations:
                output = layers[site](batch)
                output.backward(grad)
            norms[site].end_step()
        if step < 3:  # the first step after a round also moves the offsets to the device
            mean = (norms[0].summarize() + norms[1].summarize()) / 2
            for norm in norms:
                norm.update(mean)
    results = [output.detach(), batch.grad, layers[0].weight.grad, layers[0].running_var]
    return operations.names, [result.cpu() for result in results]


def check_gpu(rank: int, library: Path) -> None:
    simulated_gpu.start(library)
    plain, _ = run_step("cuda:1", is_shared=False)
    shared, results = run_step("cuda:1", is_shared=True)
    assert len(shared) <= 3 * len(plain) == 9, shared
    assert sum(KERNELS[name] for name in shared) <= 3 * sum(KERNELS[name] for name in plain) == 15, shared
    torch.testing.assert_close(results, run_step("cpu", is_shared=True)[1])
    assert simulated_gpu.faults() == []


@pytest.mark.slow
@pytest.mark.processes
def test_a_gpu_takes_three_times_the_operations_of_a_plain_layer() -> None:
    run_ranks(check_gpu, 1, simulated_gpu.require())


@pytest.mark.medium
def test_the_cpu_takes_two_more_for_the_inverse_deviation() -> None:
    assert len(run_step("cpu", is_shared=True)[0]) <= 11
