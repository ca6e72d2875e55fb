"""Averages the parameters that no optimizer has, if they change, as the codebook of a VQGAN does.

Each has a shared copy on the CPU, which `LocalSGD` sends uncompressed, and only if it has changed. Most are
frozen and may be large, so a site only compares their norms.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.distributed.model_tensors import digest
from dance.gan.attached.model_set import ModelSet


@dataclass
class _Entry:
    layer: nn.Module
    name: str
    shared: Tensor
    shared_digest: int | None = None  # None: the parameter must be overwritten
    norm: float = 0.0  # of the parameter, when it was last equal to ``shared``

    @property
    def parameter(self) -> Tensor:
        """It is looked up every time, because a layer may replace it."""
        parameter: Tensor = getattr(self.layer, self.name)
        return parameter.detach()


class UntrainedParameters(nn.Module):
    """A part of the shared state. It is not saved, because the networks are."""

    def __init__(self, models: ModelSet) -> None:
        super().__init__()
        self._entries: list[_Entry] = []
        known_ids = {id(parameter) for parameter in models.trained_parameters()}
        for layer in models.layers():
            for name, parameter in layer.named_parameters(recurse=False):
                if id(parameter) not in known_ids and _can_average(parameter):
                    known_ids.add(id(parameter))
                    shared = parameter.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)
                    self.register_buffer(f"copy_{len(self._entries)}", shared)
                    self._entries.append(_Entry(layer, name, shared))

    def list_originals(self) -> list[Tensor]:
        return [getattr(entry.layer, entry.name) for entry in self._entries]

    def leave_out(self, optimizer: Optimizer) -> None:
        """Leaves the parameters of an optimizer that `attach` was not given to each site."""
        own_ids = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        pairs = zip(self._entries, self.list_originals(), strict=True)
        self._entries = [entry for entry, parameter in pairs if id(parameter) not in own_ids]

    def add_local_change(self, scale: float) -> None:
        """Adds ``scale`` times the finite change of each parameter to its shared copy."""
        for entry, norm in zip(self._entries, _compute_norms(self._entries), strict=True):
            if norm != entry.norm and entry.parameter.shape == entry.shared.shape:
                change = entry.parameter.to(entry.shared) - entry.shared
                entry.shared.add_(change.nan_to_num_(0.0, 0.0, 0.0), alpha=scale)
                entry.shared_digest = None

    def write_to_networks(self) -> None:
        written = []
        for entry in self._entries:
            shared_digest = digest(entry.shared)
            if shared_digest != entry.shared_digest and entry.parameter.shape == entry.shared.shape:
                entry.parameter.data.copy_(entry.shared)
                entry.shared_digest = shared_digest
                written.append(entry)
        for entry, norm in zip(written, _compute_norms(written), strict=True):
            entry.norm = norm

    def read_networks(self) -> None:
        """Makes the shared copies follow networks that were loaded."""
        for entry in self._entries:
            entry.shared.copy_(entry.parameter)
        self.write_to_networks()


def _can_average(parameter: Tensor) -> bool:
    return parameter.is_floating_point() and bool(parameter.isfinite().all())


def _compute_norms(entries: list[_Entry]) -> list[float]:
    """Returns the norms of the parameters, for which the host waits only once."""
    norms = []
    for entry in entries:
        dtype = torch.promote_types(entry.parameter.dtype, torch.float32)
        norm = torch.linalg.vector_norm(entry.parameter, dtype=dtype).float()
        norms.append(norm.to(entries[0].parameter.device))
    return torch.stack(norms).tolist() if norms else []
