"""The collectives of an Accelerator under local SGD: all are real but those of a library's bookkeeping."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from accelerate.utils import recursively_apply

from dance.integrations.patching import around, caller
from dance.integrations.run import Run

# By module and function: callers that gather in every step, only to count tokens or to log a metric.
BOOKKEEPING = {
    ("transformers.trainer", "_get_num_items_in_batch"),
    ("transformers.trainer", "_track_num_input_tokens"),
    ("trl.trainer.sft_trainer", "compute_loss"),
    ("trl.trainer.dpo_trainer", "_compute_loss"),
    ("trl.trainer.reward_trainer", "compute_loss"),
}


def watch_collectives(accelerator: Any, run: Run, is_training: Callable[[], bool]) -> None:
    """While ``is_training``, answers the gathers of `BOOKKEEPING` within the site, and warns of others."""

    def call(name: str, former: Callable[..., Any], *args: Any, **options: Any) -> Any:
        frame = caller("accelerate")
        place = frame.f_globals.get("__name__"), frame.f_code.co_name
        if is_training() and name == "gather" and place in BOOKKEEPING:
            return recursively_apply(as_if_gathered, *args, *options.values())
        if is_training() and not run.in_sync:
            description = f"accelerator.{name} ({frame.f_code.co_filename}:{frame.f_lineno})"
            run.check_not_late(description)
            run.warn_of_collective(description)
        return former(*args, **options)

    def as_if_gathered(tensor: torch.Tensor) -> torch.Tensor:
        """Returns the result of a gather if all other sites had the values of this one."""
        rows = [tensor.detach().reshape(tensor.shape or 1).contiguous()]
        if run.site is not None:
            own, rows = rows[0], [torch.empty_like(rows[0]) for _ in range(run.site.size())]
            dist.all_gather(rows, own, group=run.site)
        return torch.cat(rows * (accelerator.num_processes // len(rows)))

    for name in ("gather", "reduce", "pad_across_processes"):
        around(accelerator, name)(partial(call, name))
