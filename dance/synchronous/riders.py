"""What rides along with the gradients every few steps: all else that the ranks must keep equal."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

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
    sums = [tensor.detach().sum(dtype=torch.float64).cpu() for tensor in tensors]
    return torch.stack(sums).nan_to_num().tolist() if sums else []


class TensorSource(Protocol):
    def list_untrained(self) -> Mapping[str, Tensor | None]:
        """Returns all floating-point tensors by name, with None for those that others keep equal."""


class ChangingTensors:
    """Averages the buffers and parameters that change without a gradient, such as a codebook.

    A summary tells which tensors have changed at this rank, and has the values of those that the summaries
    before it have named. So constants never travel.
    """

    def __init__(self, source: TensorSource) -> None:
        self._source = source
        self._names: list[str] = []  # of the tensors that the next summary has
        self._checksums: dict[str, float] = {}
        self.reset()

    @property
    def names(self) -> Sequence[str]:
        return self._names

    @property
    def numel(self) -> int:
        tensors = self._source.list_untrained()
        return len(tensors) + sum(tensor.numel() for tensor in self._select(tensors))

    def reset(self) -> None:
        """Takes the present values for those of all ranks."""
        self._checksums = self._measure()

    def summarize(self) -> Tensor:
        tensors = self._source.list_untrained()
        changed = {
            name for name, value in self._measure().items() if value != self._checksums.get(name, value)
        }
        parts = [torch.tensor([name in changed for name in tensors], dtype=torch.float32, device="cpu")]
        parts += [tensor.detach().flatten().to("cpu", torch.float32) for tensor in self._select(tensors)]
        return torch.cat(parts)

    def update(self, mean: Tensor) -> None:
        tensors = self._source.list_untrained()
        selected = self._select(tensors)
        flags, *parts = mean.split_with_sizes([len(tensors), *(tensor.numel() for tensor in selected)])
        for tensor, values in zip(selected, parts, strict=True):
            tensor.data.copy_(values.view(tensor.shape))
        self._names = [name for name, flag in zip(tensors, flags.tolist(), strict=True) if flag]
        self.reset()

    def _select(self, tensors: Mapping[str, Tensor | None]) -> list[Tensor]:
        return [tensor for name in self._names if (tensor := tensors.get(name)) is not None]

    def _measure(self) -> dict[str, float]:
        tensors = {
            name: tensor for name, tensor in self._source.list_untrained().items() if tensor is not None
        }
        return dict(zip(tensors, _compute_checksums(tensors.values()), strict=True))

    def shared_state(self) -> list[str]:
        return list(self._names)

    def load_shared_state(self, names: Sequence[str]) -> None:
        self._names = list(names)
        self.reset()


def make_fingerprint_table(params: Iterable[Tensor], rank: int, world: int) -> Tensor:
    """Returns a flat table with a row for each rank, of which this rank's has a fingerprint of ``params``."""
    samples = [torch.zeros(2, dtype=torch.float64, device="cpu")]
    for param in params:
        stride = (param.numel() // _SAMPLED_NUMEL) | 1  # odd, so that it seldom stays in one column
        samples.append(param.detach().flatten()[::stride].to("cpu", torch.float64))
    sample = torch.cat(samples).nan_to_num(0.0, 0.0, 0.0)
    table = torch.zeros(world, _FINGERPRINT_NUMEL, dtype=torch.float32, device="cpu")
    table[rank] = torch.stack([sample.norm(), sample[::2].sum(), sample[1::2].sum()])
    return table.flatten()


def find_deviants(table: Tensor, nodes: Sequence[int]) -> list[int]:
    """Returns the nodes whose fingerprints differ from those of most; of two equal camps the first wins."""
    rows = table.view(len(nodes), _FINGERPRINT_NUMEL)
    distances = (rows[:, None] - rows[None]).abs().amax(2)
    agreements = (distances <= _ROUNDING * rows[:, 0].max()).tolist()
    camp = max(agreements, key=sum)
    return [node for node, agrees in zip(nodes, camp, strict=True) if not agrees]
