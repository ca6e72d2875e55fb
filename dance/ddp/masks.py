"""`MaskVote`: lets the ranks of DDP agree on the gradients that a script masks.

A hook may exist at one rank only, such as that of a logger, and ordinary steps must cost no further message.
So a rank names its *suspects* in the store before it sends anything, and keeps copies of their gradients.
Once a bucket has arrived, all ranks have done so. Gradients that all suspect are then averaged again, without
compression, and get a fine codec from the next step on.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from dance.ddp.buckets import Bucket
from dance.distributed.engine.bypass import bypass
from dance.distributed.groups.torch_internals import get_store
from dance.lowrank.masks import has_script_hook, is_masked

_MODULE_NUMBERS: WeakKeyDictionary[dist.ProcessGroup, Iterator[int]] = WeakKeyDictionary()


@dataclass(frozen=True, kw_only=True)
class _Suspects:
    """Gradients of one bucket: their places in its buffer, and copies from before the reduction."""

    key: str
    views: Mapping[str, Tensor]
    copies: Mapping[str, Tensor]


class MaskVote:
    """Finds the parameters of one DDP module whose gradients are masked at all ranks.

    Attributes:
        is_watching: Whether the buckets of this pass need `inspect` and `add_reduction`.
    """

    def __init__(self) -> None:
        self._known_names: Collection[str] = ()
        self.is_watching = False
        self._checks_weights = False
        self._prefix = ""
        self._num_passes = 0
        self._suspects: list[_Suspects] = []
        self._futures: list[Future[Tensor]] = []

    def bind(self, group: dist.ProcessGroup) -> None:
        """Takes keys in the store that no other module of ``group`` has; all ranks call it."""
        self._prefix = f"dance/masks/{next(_MODULE_NUMBERS.setdefault(group, count()))}"
        self._num_passes = 0
        self._suspects = []
        self._futures = []

    def begin_pass(
        self, params: Iterable[Tensor], known_names: Collection[str], *, checks_weights: bool
    ) -> None:
        """Watches this pass if any of ``params`` has a hook, or with ``checks_weights`` may be pruned."""
        self._known_names = known_names
        self._checks_weights = checks_weights
        self.is_watching = checks_weights or has_script_hook(*params)

    def inspect(
        self, bucket: Bucket, params: Sequence[Tensor], buffer: Tensor, group: dist.ProcessGroup | None
    ) -> None:
        """Names the suspects among the gradients in ``buffer``, before that is reduced."""
        views = {}
        for name, param, (start, stop) in zip(bucket.names, params, bucket.spans, strict=True):
            if name not in self._known_names:
                grad = buffer[start:stop] if param.grad is None else param.grad
                if is_masked(param, grad, checks_weights=self._checks_weights):
                    views[name] = buffer[start:stop]
        if not views:
            return
        key = f"{self._prefix}/{bucket.names[0]}"
        own_key = f"{key}/{dist.get_rank(group)}"
        store = get_store(group)
        store.set(own_key, json.dumps([self._num_passes, *views]))
        store.wait([own_key])  # `set` may return before the store has it
        copies = {name: view.clone() for name, view in views.items()}
        self._suspects.append(_Suspects(key=key, views=views, copies=copies))

    def add_reduction(self, future: Future[Tensor]) -> None:
        self._futures.append(future)

    def end_pass(self, group: dist.ProcessGroup | None) -> set[str]:
        """Returns the parameters that turn out to be masked, and averages their gradients exactly."""
        suspects = self._suspects
        futures = self._futures
        self._suspects = []
        self._futures = []
        new_names = set()
        if suspects:
            for future in futures:
                future.wait()
            _wait_for_device(suspects[0])  # NCCL has only enqueued the reductions
        for bucket_suspects in suspects:
            for name in self._find_unanimous(bucket_suspects, group):
                bucket_suspects.views[name].copy_(_average(bucket_suspects.copies[name], group))
                new_names.add(name)
        if new_names:
            _wait_for_device(suspects[0])  # DDP waits only for the futures, which are complete
        self.is_watching = False
        self._num_passes += 1
        return new_names

    def _find_unanimous(self, suspects: _Suspects, group: dist.ProcessGroup | None) -> list[str]:
        """A rank that has gone on to a later pass has found no such names, or it would be waiting."""
        store = get_store(group)
        keys = [f"{suspects.key}/{rank}" for rank in range(dist.get_world_size(group))]
        if not store.check(keys):
            return []
        rows = [json.loads(store.get(key)) for key in keys]
        if any(row[0] != self._num_passes for row in rows):
            return []
        return [name for name in suspects.views if all(name in row for row in rows)]


def _wait_for_device(suspects: _Suspects) -> None:
    device = next(iter(suspects.views.values())).device
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()


@bypass()
def _average(grad: Tensor, group: dist.ProcessGroup | None) -> Tensor:
    grad.mul_(1.0 / dist.get_world_size(group))
    dist.all_reduce(grad, group=group)
    return grad
