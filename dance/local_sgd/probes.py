"""Detects changes of frozen parameters without reading all of them.

The *stamp* of a tensor, its address and version counter, shows ordinary changes in place. Its *probes*, a few
scattered elements, show those that bypass its version counter, such as writes to ``.data``.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch

from dance.distributed.devices.streams import Download
from dance.distributed.groups.model_tensors import get_real_values

_NUM_PROBES = 64


def read_stamp(param: torch.Tensor) -> int:
    """Returns a number that changes with the address and the version of ``param``."""
    version = 0 if param.is_inference() else param._version
    return get_real_values(param).data_ptr() + version


def read_probes(params: Mapping[str, torch.Tensor]) -> dict[str, bytes]:
    """Returns the probes of each parameter; the host waits once for each device and dtype."""
    groups: dict[tuple[torch.device, torch.dtype], dict[str, torch.Tensor]] = {}
    for name, param in params.items():
        view = _view_probes(param)
        groups.setdefault((view.device, view.dtype), {})[name] = view
    probes = {}
    for views in groups.values():
        all_probes = Download(torch.cat(list(views.values()))).wait().double()
        sizes = [len(view) for view in views.values()]
        for name, values in zip(views, torch.split(all_probes, sizes), strict=True):
            probes[name] = values.numpy().tobytes()
    return probes


def _view_probes(param: torch.Tensor) -> torch.Tensor:
    values = get_real_values(param)  # this rank's shard, with complex numbers as pairs of reals
    if values.is_contiguous():
        values = values.view(-1)
    while values.dim() > 1:  # only the first row is probed, since flattening would copy all
        values = values[0]
    stride = len(values) // _NUM_PROBES + 1
    return values[::stride]
