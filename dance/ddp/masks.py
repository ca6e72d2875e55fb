"""`Suspects`: keeps copies of the gradients that seem masked, to average them again if all ranks agree."""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from dance.distributed.engine.bypass import bypass
from dance.gradients.vote import MaskVote


class Suspects:
    """Those of one backward pass of a DDP module over ``group``.

    Attributes:
        reductions: Of all buckets of the pass.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        self.reductions: list[Future[Tensor]] = []
        self._vote = MaskVote(group)
        self._views: dict[str, Tensor] = {}
        self._copies: dict[str, Tensor] = {}

    def add(self, bucket_name: str, views: Mapping[str, Tensor], group: dist.ProcessGroup | None) -> None:
        """Takes the places of some gradients in a bucket, before that is reduced."""
        self._vote.nominate(bucket_name, list(views), group)
        self._views |= views
        self._copies |= {name: view.clone() for name, view in views.items()}

    @bypass()
    def end_pass(self, group: dist.ProcessGroup | None, device: torch.device) -> list[str]:
        """Returns the parameters that turn out to be masked, and averages their gradients exactly."""
        if self._views:
            for future in self.reductions:
                future.wait()
        names = self._vote.conclude(group, device)
        for name in names:
            grad = self._copies[name].mul_(1.0 / dist.get_world_size(group))
            dist.all_reduce(grad, group=group)
            self._views[name].copy_(grad)
        if names and device.type == "cuda":  # DDP waits only for the futures, which are complete
            torch.cuda.current_stream(device).synchronize()
        self.reductions = []
        self._views = {}
        self._copies = {}
        return names
