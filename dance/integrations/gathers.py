"""The collectives of an Accelerator under local SGD, where each would wait for the slow link.

A gather with which a library only counts tokens or logs a metric is *bookkeeping*, and is answered within the
rank's model group, or by the rank alone. All other collectives run over all ranks.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils import recursively_apply

from dance.distributed.engine.bypass import bypass
from dance.integrations.patching import Flag, find_caller
from dance.integrations.run import Run

# TRL's functions that gather in every step, only to log a metric. They also call the user's model and loss,
# whose gathers must stay real, so no flag can mark them. If one is renamed, its gathers are real.
_TRL_METRICS = {
    ("trl.trainer.sft_trainer", "compute_loss"),
    ("trl.trainer.dpo_trainer", "_compute_loss"),
    ("trl.trainer.reward_trainer", "compute_loss"),
}


class Gathers:
    """While ``is_training``, answers gathers for bookkeeping within the site.

    Attributes:
        bookkeeping: Marks the gathers with which a trainer only counts tokens.
    """

    def __init__(self, accelerator: Accelerator, run: Run, *, is_training: Callable[[], bool]) -> None:
        self.bookkeeping = Flag()
        self._world = accelerator.num_processes
        self._run = run
        self._is_training = is_training
        for name in ("gather", "reduce", "pad_across_processes"):
            run.patches.wrap(accelerator, name, partial(self._call, name))

    def _call(self, name: str, original: Callable[..., object], *args: object, **kwargs: object) -> object:
        """Replaces the Accelerator's collective ``name``, whose method is ``original``."""
        if not self._is_training():
            return original(*args, **kwargs)
        if name == "gather" and (self.bookkeeping or is_metric_of_trl()):
            return self._gather_within_site(*args, *kwargs.values())
        averaging = self._run.averaging
        if not averaging.in_sync:  # the ranks have trained since their last average
            averaging.check_not_late(f"accelerator.{name}")
            averaging.find_swaps()  # notes swapped weights, so that they are averaged uncompressed
        return original(*args, **kwargs)

    def _gather_within_site(self, values: object) -> object:
        """Returns the result of a gather if all other sites had the values of this one."""
        site = self._run.site
        if site is None:
            return repeat_rows(values, self._world)
        site_values = recursively_apply(partial(_gather_rows, site), values)
        return repeat_rows(site_values, self._world // site.size())


def is_metric_of_trl() -> bool:
    """Returns whether TRL has called the present collective, only to log a metric."""
    frame, _ = find_caller("accelerate")  # the first one outside of accelerate and this package
    return (frame.f_globals.get("__name__"), frame.f_code.co_name) in _TRL_METRICS


def repeat_rows(values: object, count: int) -> object:
    """Returns the result of a gather in which ``count`` ranks have these nested tensors."""
    return recursively_apply(lambda tensor: torch.cat([_as_rows(tensor)] * count), values)


def _gather_rows(site: dist.ProcessGroup, tensor: torch.Tensor) -> torch.Tensor:
    row = _as_rows(tensor)
    rows = [torch.empty_like(row) for _ in range(site.size())]
    with bypass():  # `compress_all` must not compress this collective
        dist.all_gather(rows, row, group=site)
    return torch.cat(rows)


def _as_rows(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().reshape(tensor.shape or 1).contiguous()
