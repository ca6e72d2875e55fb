"""Shares the tensors that training changes without an optimizer, such as running statistics and a codebook.

A tensor *moves* if it changes during an epoch, and only then does it travel. Most are frozen and may be
large, so a site only compares their norms and sums. If a tensor moves at one site alone, as a moving average
does under ``gan.is_main``, that site passes it on undiluted.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping

import torch
from torch import Tensor, nn

from dance.gan.attached.base import weights
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import Notices
from dance.gan.attached.data_parallel.messages import Moves, check_vector


class Unstepped:
    """The floating-point buffers of ``models``, and if it ``has_parameters``, those that no optimizer has."""

    def __init__(self, models: ModelSet, *, has_parameters: bool) -> None:
        self._places: list[tuple[nn.Module, str]] = []
        known = set(models.trained_parameters())
        for layer in models.layers():
            parameters = layer.named_parameters(recurse=False) if has_parameters else ()
            for name, tensor in (*layer.named_buffers(recurse=False), *parameters):
                if tensor not in known and tensor.is_floating_point() and tensor.isfinite().all():
                    known.add(tensor)
                    self._places.append((layer, name))
        self._notices = Notices()
        self._sent: set[int] = set()
        self.restart()

    def list_tensors(self) -> list[Tensor]:
        """They are looked up every time, because a layer may replace them."""
        return [getattr(layer, name) for layer, name in self._places]

    def list_statistics(self) -> list[Tensor]:
        """Returns the values of the buffers that all ranks share, from which their moves count."""
        pairs = zip(self._shared, self.list_tensors(), strict=True)
        return [shared for shared, tensor in pairs if not isinstance(tensor, nn.Parameter)]

    def restart(self) -> None:
        """Takes the present values for those of all ranks."""
        self._shared = [tensor.detach().to("cpu", copy=True) for tensor in self.list_tensors()]
        self.rest()

    def resume(self, saved_statistics: Tensor) -> None:
        """Takes the flat `list_statistics` of a checkpoint. A buffer that differs from them has moved."""
        self.restart()
        statistics = self.list_statistics()
        if statistics and len(saved_statistics) == sum(map(Tensor.numel, statistics)):
            weights.assign(statistics, saved_statistics)
            self._marks = _compute_marks(self._shared)

    def rest(self) -> None:
        """Notes that what has been written so far is no move."""
        self._marks = _compute_marks(self.list_tensors())

    def collect(self, *, is_healthy: bool) -> Moves | None:
        """Returns the tensors that have moved here. Those of a site with NaN return to the shared values."""
        tensors = self.list_tensors()
        old_marks = self._marks
        self.rest()
        moved = []
        for index, (tensor, shared) in enumerate(zip(tensors, self._shared, strict=True)):
            if self._marks[index] == old_marks[index] or tensor.shape != shared.shape:
                continue
            if is_healthy and all(map(math.isfinite, self._marks[index])):
                moved.append(index)
            else:
                self._write({index: shared})
        self._sent = set(moved)
        if not moved:
            return None
        return Moves(dict.fromkeys(moved, 1), weights.flatten([tensors[index] for index in moved]).cpu())

    def split(self, moves: Moves) -> dict[int, Tensor]:
        """Returns the values by index. Raises ValueError if a peer's ``moves`` do not fit the networks."""
        if not all(0 <= index < len(self._shared) for index in moves.movers):
            raise ValueError("it has a tensor that these networks lack")
        shapes = {index: self._shared[index].shape for index in moves.movers}
        sizes = [shape.numel() for shape in shapes.values()]
        check_vector(moves.values, sum(sizes))
        pieces = zip(shapes.items(), torch.split(moves.values, sizes), strict=True)
        return {index: piece.view(shape) for (index, shape), piece in pieces}

    def average(self, moved: Mapping[int, Mapping[int, Tensor]], shares: Mapping[int, float]) -> Moves | None:
        """Takes what has ``moved`` at each site. Where a tensor has not moved, its old value counts."""
        movers = Counter(index for values in moved.values() for index in values)
        means: list[Tensor] = []
        for index, count in movers.items():
            values = {site: moved[site][index] for site in moved if index in moved[site]}
            if count == 1:
                means.extend(values.values())
            else:
                old = self._shared[index].float()
                means.append(old + sum(shares[site] * (value - old) for site, value in values.items()))
        return Moves(dict(movers), weights.flatten(means)) if means else None

    def apply(self, moves: Moves) -> None:
        """Writes the result of a round. An only mover keeps its value, which may be newer by now."""
        values = self.split(moves)
        for index, value in values.items():
            self._shared[index].copy_(value)
            layer, name = self._places[index]
            if moves.movers[index] > 1 and isinstance(getattr(layer, name), nn.Parameter):
                self._notices.log_once(
                    "mean",
                    f"training changes {type(layer).__name__}.{name} at several sites without an optimizer, "
                    "so such parameters are averaged. That suits a codebook; to keep each site's own, pass "
                    'without=["untrained"]',
                )
        own = {index for index in self._sent if moves.movers.get(index) == 1}
        self._write({index: value for index, value in values.items() if index not in own})
        self._sent = set()

    def _write(self, values: Mapping[int, Tensor]) -> None:
        tensors = self.list_tensors()
        written = {index: tensors[index] for index in values if tensors[index].shape == values[index].shape}
        for index, tensor in written.items():
            tensor.data.copy_(values[index])
        for index, mark in zip(written, _compute_marks(list(written.values())), strict=True):
            self._marks[index] = mark


def _compute_marks(tensors: list[Tensor]) -> list[list[float]]:
    """Returns the norm and the sum of each tensor, for which the host waits only once."""
    marks = []
    for tensor in map(Tensor.detach, tensors):
        dtype = torch.promote_types(tensor.dtype, torch.float32)
        mark = torch.stack([torch.linalg.vector_norm(tensor, dtype=dtype), tensor.sum(dtype=dtype)])
        marks.append(mark.to(tensors[0].device, torch.float32))
    return torch.stack(marks).tolist() if marks else []
