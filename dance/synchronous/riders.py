"""What rides along with the gradients every few steps: all else that the ranks must keep equal."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import compress
from typing import Any, Protocol

import torch
from torch import Tensor

from dance.lowrank.masks import take_sample

_LOG = logging.getLogger("dance.synchronous")
_SAMPLED_NUMEL = 32  # of each parameter
_FINGERPRINT_NUMEL = 3
# Processors round an optimizer's step differently. Such differences stay below this share of the weights.
_ROUNDING = 1e-4


class Rider(Protocol):
    """A state that depends on the mean of a vector over the ranks, such as `AllSitesNorm`."""

    @property
    def numel(self) -> int:
        """The length of that vector, which is equal at all ranks."""

    def summarize(self) -> Tensor:
        """Returns this rank's vector, and changes nothing."""

    def update(self, mean: Tensor) -> None: ...

    def shared_state(self) -> Any:
        """Returns what a new node must copy."""

    def load_shared_state(self, state: Any, /) -> None: ...


def _compute_checksums(tensors: Iterable[Tensor]) -> list[float]:
    sums = [tensor.detach().sum(dtype=torch.float64) for tensor in tensors]
    return _download(sums, torch.float64).nan_to_num().tolist()


def _download(tensors: Sequence[Tensor], dtype: torch.dtype) -> Tensor:
    """Returns the elements of all ``tensors`` as one vector on the CPU, with one copy from their device."""
    if not tensors:
        return torch.empty(0, dtype=dtype, device="cpu")
    device = tensors[-1].device
    return torch.cat([tensor.detach().flatten().to(device, dtype) for tensor in tensors]).cpu()


class TensorSource(Protocol):
    def list_tensors(self) -> Mapping[str, Tensor]:
        """Returns all parameters and buffers by name."""

    def list_untrained(self) -> Mapping[str, Tensor]:
        """Returns the floating-point ones that nothing else keeps equal."""

    def list_names(self) -> Sequence[str]:
        """Returns the names of all parameters and buffers, also of buffers that are None."""


class ChangingTensors:
    """Averages the buffers and parameters that change without a gradient, such as a codebook.

    A summary tells which tensors have changed at this rank, and has the values of those that the summary
    before it has named. So constants never travel.

    Its layout follows the tensors that the model has at first. One that appears later, or takes another shape
    at some rank, is left alone: a cache of positions grows with each rank's own sequences.

    Attributes:
        names: Of the tensors that the next summary has.
        kept_names: Of those that travel in every summary, once they have changed.
    """

    def __init__(self, source: TensorSource) -> None:
        self.kept_names: Collection[str] = ()
        self._source = source
        self._shapes = {name: tensor.shape for name, tensor in source.list_tensors().items()}
        self._all_names = source.list_names()
        self.names: list[str] = []
        self._checksums: dict[str, float] = {}
        self._has_reported_shapes = False
        self.reset()

    @property
    def numel(self) -> int:
        return sum(self._list_sizes())

    def _list_sizes(self) -> list[int]:
        return [2 * len(self._all_names), *(self._shapes[name].numel() for name in self.names)]

    def reset(self) -> None:
        """Takes the present values for those of all ranks."""
        self._checksums = self._measure()

    def summarize(self) -> Tensor:
        tensors = self._list_shareable()
        changed = {
            name for name, value in self._measure().items() if value != self._checksums.get(name, value)
        }
        flags = [(name in changed, name not in tensors) for name in self._all_names]
        parts = [torch.tensor(flags, dtype=torch.float32, device="cpu")]
        for name in self.names:
            parts.append(tensors[name] if name in tensors else parts[0].new_zeros(self._shapes[name]))
        return _download(parts, torch.float32)

    def update(self, mean: Tensor) -> None:
        tensors = self._list_shareable()
        flags, *parts = mean.split_with_sizes(self._list_sizes())
        has_changed, is_left_out = flags.view(-1, 2).T.tolist()
        left_out = set(compress(self._all_names, is_left_out))
        for name, values in zip(self.names, parts, strict=True):
            if name in tensors and name not in left_out:
                tensors[name].data.copy_(values.view(self._shapes[name]))
        names = {*compress(self._all_names, has_changed), *set(self.names).intersection(self.kept_names)}
        self.names = [name for name in self._all_names if name in names and name not in left_out]
        self._report_shapes(self._source.list_untrained().keys() - tensors.keys())
        self.reset()

    def _report_shapes(self, names: Collection[str]) -> None:
        if names and not self._has_reported_shapes:
            self._has_reported_shapes = True
            _LOG.warning(
                "dance: each rank keeps its own values of buffers that are made or resized after attach, "
                "such as %s. That suits a cache; to average them, give them their final shapes before attach",
                min(names),
            )

    def _list_shareable(self) -> dict[str, Tensor]:
        tensors = self._source.list_untrained()
        return {name: tensor for name, tensor in tensors.items() if tensor.shape == self._shapes.get(name)}

    def _measure(self) -> dict[str, float]:
        tensors = self._list_shareable()
        return dict(zip(tensors, _compute_checksums(tensors.values()), strict=True))

    def shared_state(self) -> list[str]:
        return list(self.names)

    def load_shared_state(self, names: Sequence[str]) -> None:
        self.names = [name for name in names if name in self._shapes]
        self.reset()


def make_fingerprint_table(params: Iterable[Tensor], rank: int, world: int) -> Tensor:
    """Returns a flat table with a row for each rank, of which this rank's has a fingerprint of ``params``."""
    samples = [take_sample(param, _SAMPLED_NUMEL) for param in params]
    sample = _download(samples, torch.float64).nan_to_num(0.0, 0.0, 0.0)
    table = torch.zeros(world, _FINGERPRINT_NUMEL, dtype=torch.float32, device="cpu")
    table[rank] = torch.stack([sample.norm(), sample[::2].sum(), sample[1::2].sum()])
    return table.flatten().nan_to_num_()  # infinity would differ from itself


def find_deviants(table: Tensor, nodes: Sequence[int]) -> list[int]:
    """Returns the nodes whose fingerprints differ from those of most; of two equal camps the first wins."""
    rows = table.view(len(nodes), _FINGERPRINT_NUMEL)
    distances = (rows[:, None] - rows[None]).abs().amax(2)
    agreements = (distances <= _ROUNDING * rows[:, 0].max()).tolist()
    camp = max(agreements, key=sum)
    return [node for node, agrees in zip(nodes, camp, strict=True) if not agrees]
