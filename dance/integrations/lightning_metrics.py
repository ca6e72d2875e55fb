"""`StepMetrics`: the values that a Lightning module logs with ``sync_dist=True`` under local SGD."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from statistics import fmean
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist

from dance.integrations.run import Run

if TYPE_CHECKING:
    from lightning import Trainer

_REDUCTIONS: dict[str, Callable[[list[float]], float]] = {"mean": fmean, "sum": sum, "max": max, "min": min}


@dataclass(frozen=True)
class _Metric:
    """This rank's ``value``, and the tensor that Lightning shows as its ``reduction`` over all ranks."""

    value: torch.Tensor
    logged_tensor: torch.Tensor
    reduction: str


class StepMetrics:
    """Postpones the reduction of such values, which would wait for the link, until they steer a decision.

    Attributes:
        in_batch: Whether a training step is under way.
    """

    def __init__(self, trainer: Trainer, run: Run) -> None:
        self.in_batch = False
        self._run = run
        self._world = trainer.world_size
        self._logged_key: str | None = None  # while Lightning records a value
        self._metrics: dict[str, _Metric] = {}
        self._is_reduced = True
        loop = trainer.fit_loop.epoch_loop
        run.patches.wrap(loop._results, "update_metrics", self._record)
        run.patches.wrap(trainer.strategy, "reduce", self._postpone_reduction)
        run.patches.wrap(loop, "_get_monitor_value", self._average_for_scheduler)

    def begin_batch(self) -> None:
        """Notes that a training step begins, whose reductions are postponed."""
        self.in_batch = True
        self._is_reduced = False

    def reduce(self) -> None:
        """Replaces the latest values by those that DDP would have; all ranks call it."""
        if self._is_reduced or not self._metrics:
            return
        self._is_reduced = True
        rows = self._run.gather({key: metric.value.item() for key, metric in self._metrics.items()})
        for key, metric in self._metrics.items():
            values = [row[key] for row in rows if key in row]
            reduce_values = _REDUCTIONS[metric.reduction]
            metric.logged_tensor.data.fill_(reduce_values(values))

    def _record(self, original: Callable[..., None], key: str, *args: object, **kwargs: object) -> None:
        """Lets Lightning record a logged value, and meanwhile shows its key to `_postpone_reduction`."""
        self._logged_key = key
        try:
            original(key, *args, **kwargs)
        finally:
            self._logged_key = None

    def _postpone_reduction(
        self,
        original: Callable[..., torch.Tensor],
        tensor: torch.Tensor,
        group: dist.ProcessGroup | None = None,
        reduce_op: object = "mean",
    ) -> torch.Tensor:
        """Reduces a logged value as if all ranks had the same. The program's own reductions are real."""
        reduction = str(reduce_op or "sum")  # Lightning's meaning of None
        can_wait = self.in_batch and group in (None, dist.group.WORLD) and reduction in _REDUCTIONS
        if self._logged_key is None or not can_wait:
            return original(tensor, group=group, reduce_op=reduce_op)
        logged_tensor = tensor * self._world if reduction == "sum" else tensor.clone()
        self._metrics[self._logged_key] = _Metric(tensor.detach(), logged_tensor.detach(), reduction)
        return logged_tensor

    def _average_for_scheduler(
        self, original: Callable[[str], torch.Tensor | None], key: str
    ) -> torch.Tensor | None:
        """Gives `ReduceLROnPlateau` the same value at all ranks, also if it was logged without sync_dist."""
        self.reduce()
        metric = original(key)
        value = None if metric is None else float(metric)
        values = [rank_value for rank_value in self._run.gather(value) if rank_value is not None]
        return torch.tensor(fmean(values), dtype=torch.float64) if values else None
