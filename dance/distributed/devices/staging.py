"""Accelerators other than CUDA, such as ``mps`` and ``xpu``, whose tensors are staged through the host.

dance has no kernels for them, gloo cannot move their tensors, some lack float64, and MPS must not be used by
two threads at once. So copies from and to them block, and their calls end before they return.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch

_CPU = torch.device("cpu")
_TURN = threading.RLock()


def is_staged(device: torch.device) -> bool:
    """Returns whether ``device`` is an accelerator other than CUDA."""
    return device.type not in ("cpu", "cuda")


def working_device(device: torch.device) -> torch.device:
    """Returns the device on which tensors of ``device`` are sent, or computed with in float64."""
    return _CPU if is_staged(device) else device


def copy_to_host(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a contiguous copy on the CPU, which takes no further memory of the tensor's device."""
    with torch.inference_mode(False):  # tensors made in inference mode cannot be changed outside it
        return tensor.detach().to(_CPU, memory_format=torch.contiguous_format, copy=True)


def lock_if_staged(device: torch.device) -> AbstractContextManager[object]:
    """Returns a context that admits one thread at a time if ``device`` is staged."""
    return _TURN if is_staged(device) else nullcontext()


@contextmanager
def synchronize_if_staged(device: torch.device) -> Iterator[None]:
    """Waits for a staged ``device`` before and after the block, whose threads may use other streams."""
    if is_staged(device):
        torch.accelerator.synchronize(device)
    yield
    if is_staged(device):
        torch.accelerator.synchronize(device)
