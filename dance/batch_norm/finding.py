"""Finds the BatchNorm layers of a network.

Besides torch's classes there are *functional layers*, such as the conditional BatchNorm of BigGAN: modules
that call ``F.batch_norm`` with two buffers of their own as running statistics.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from types import CodeType

import torch
from torch import Tensor, nn

BatchNorm = nn.modules.batchnorm._BatchNorm


def is_batch_norm(module: nn.Module) -> bool:
    """Returns whether ``module`` may normalize by its batch. `is_own_call` decides that for each call."""
    if isinstance(module, BatchNorm):
        return True
    vectors = _list_vectors(module)
    if len(vectors) != 2 or len(vectors[0]) != len(vectors[1]):
        return False
    code = find_forward_code(module)
    return code is not None and "batch_norm" in code.co_names


def find_forward_code(module: nn.Module) -> CodeType | None:
    """Returns the code of ``forward`` without its decorators; None if it is no Python function."""
    if isinstance(module, torch.jit.ScriptModule):
        return None
    forward = inspect.unwrap(type(module).forward)
    return forward.__code__ if inspect.isfunction(forward) else None


def is_own_call(norm: nn.Module, running_mean: Tensor | None) -> bool:
    """Tells BatchNorm from other uses of ``F.batch_norm``. AdaIN passes it copies, one for each sample."""
    return isinstance(norm, BatchNorm) or any(vector is running_mean for vector in _list_vectors(norm))


def count_channels(norm: nn.Module) -> int:
    return norm.num_features if isinstance(norm, BatchNorm) else len(_list_vectors(norm)[0])


def count_batches(norm: nn.Module) -> int:
    """Returns torch's count of the batches in the running statistics; 0 if ``norm`` has none."""
    if not isinstance(norm, BatchNorm) or norm.num_batches_tracked is None:
        return 0
    return int(norm.num_batches_tracked)


def list_running_statistics(norm: nn.Module) -> list[Tensor]:
    """Returns mean and variance, if ``norm`` has torch's. Those of functional layers are ordinary buffers."""
    if not isinstance(norm, BatchNorm) or norm.running_mean is None or norm.running_var is None:
        return []
    return [norm.running_mean.data, norm.running_var.data]


def is_scripted_norm(module: nn.Module) -> bool:
    return isinstance(module, torch.jit.ScriptModule) and "BatchNorm" in module.original_name


def refuse_scripted_norms(layers: Iterable[nn.Module]) -> None:
    if any(is_scripted_norm(layer) and layer.training for layer in layers):
        raise ValueError(
            "dance: BatchNorm within TorchScript would see only this site's batch, which gives a wrong model "
            'if the sites\' data differ; train the network without torch.jit, or pass batch_norm="local" if '
            "the data are alike"
        )


def _list_vectors(module: nn.Module) -> list[Tensor]:
    return [
        buffer for buffer in module.buffers(recurse=False) if buffer.ndim == 1 and buffer.is_floating_point()
    ]
