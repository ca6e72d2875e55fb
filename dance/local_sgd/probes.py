"""Detects changes of frozen parameters without reading all of them.

The *stamp* of a tensor, its address and version counter, shows ordinary changes in place. Its *probes*, a few
scattered elements, show those that bypass its version counter, such as writes to ``.data``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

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
    probes = {}
    for views in _view_probes(params):
        all_probes = Download(torch.cat(list(views.values()))).wait().double()
        sizes = [len(view) for view in views.values()]
        for name, values in zip(views, torch.split(all_probes, sizes), strict=True):
            probes[name] = values.numpy().tobytes()
    return probes


class ProbeWatcher:
    """Compares the probes of ``params`` with their present values on the GPU, and downloads only a flag."""

    def __init__(self, params: Mapping[str, torch.Tensor]) -> None:
        self._stamps = {name: read_stamp(param) for name, param in params.items()}
        self._references = _join_probes(params)
        self._flags: list[Download] = []  # of the latest comparison

    def sees_change(self, params: Mapping[str, torch.Tensor], *, may_lag: bool) -> bool:
        """Returns whether ``params`` may have changed.

        With ``may_lag`` it answers from the previous call's probes, so that the host need not wait.
        """
        if self._stamps != {name: read_stamp(param) for name, param in params.items()}:
            return True
        vectors = _join_probes(params)
        if [len(vector) for vector in vectors] != [len(reference) for reference in self._references]:
            return True
        previous_flags = self._flags
        self._flags = []
        for vector, reference in zip(vectors, self._references, strict=True):
            self._flags.append(Download((vector != reference).any()))
        flags = previous_flags if may_lag else self._flags
        return any(flag.wait() for flag in reversed(flags))  # the last one arrives after the others


def _join_probes(params: Mapping[str, torch.Tensor]) -> list[torch.Tensor]:
    """Returns the bytes of all probes, in one vector for each device and dtype."""
    return [torch.cat(list(views.values())).view(torch.uint8) for views in _view_probes(params)]


def _view_probes(params: Mapping[str, torch.Tensor]) -> Iterable[dict[str, torch.Tensor]]:
    """Returns views of the probes by name, grouped by device and dtype."""
    groups: dict[tuple[torch.device, torch.dtype], dict[str, torch.Tensor]] = {}
    for name, param in params.items():
        values = get_real_values(param)  # this rank's shard, with complex numbers as pairs of reals
        if values.is_contiguous():
            values = values.view(-1)
        while values.dim() > 1:  # only the first row is probed, since flattening would copy all
            values = values[0]
        stride = len(values) // _NUM_PROBES + 1
        group = groups.setdefault((values.device, values.dtype), {})
        group[name] = values[::stride]
    return groups.values()
