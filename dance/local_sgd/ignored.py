"""Finds the parameters and buffers that DDP is told to ignore, such as a rank's own experts."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain

import torch


def find_ignored(source: torch.nn.Module | Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Returns the ignored tensors of ``source``, under all names that they have there."""
    ignored_names = set()
    if isinstance(source, torch.nn.Module):
        params = source.named_parameters(remove_duplicate=False)
        tensors = dict(chain(params, source.named_buffers(remove_duplicate=False)))
        for prefix, module in source.named_modules():
            for name in getattr(module, "_ddp_params_and_buffers_to_ignore", ()):
                ignored_names.add(f"{prefix}.{name.lstrip('.')}".lstrip("."))
    else:
        tensors = dict(source)
    ignored_ids = set()
    for name, tensor in tensors.items():
        if name in ignored_names or getattr(tensor, "_ddp_ignored", False):
            ignored_ids.add(id(tensor))
    return {name: tensor for name, tensor in tensors.items() if id(tensor) in ignored_ids}
