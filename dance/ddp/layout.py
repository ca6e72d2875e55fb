"""`Layout`: which parameters share a bucket in a step. A resumed run needs it to get the same bits.

In the first step of such a run, DDP's buckets are held back until the last one has arrived. Their gradients
are then copied into the saved buckets, and back once they are reduced. DDP reads no bucket before the hook
has returned from the last.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, chain, pairwise

import torch

from dance.ddp.buckets import Batch, Bucket


class Layout:
    """The names of the parameters in each bucket. A resumed run groups its first step like the last one.

    Blocks and selections of a codec extend over everything that is encoded together, so the bits of a step
    depend on the buckets. DDP begins with one layout and rebuilds it after the first step of each instance.
    """

    def __init__(self) -> None:
        self.buckets: list[list[str]] = []  # of the last step
        self.arrived_buckets: list[list[str]] = []  # in this step, without those that are held
        self._expected_buckets: list[list[str]] = []  # in this step; empty: as DDP has them
        self._held: list[Batch] = []

    def expect(self, buckets: Sequence[Sequence[str]]) -> None:
        """Groups the next step like ``buckets``, unless its parameters differ."""
        self.buckets = [list(names) for names in buckets]
        self._expected_buckets = self.buckets

    @property
    def holds_buckets(self) -> bool:
        """Whether the buckets of this step wait for its last one."""
        return bool(self._expected_buckets)

    def hold(self, batch: Batch) -> None:
        self._held.append(batch)

    def regroup(self) -> list[Batch]:
        """Returns copies of the held gradients in the expected buckets; in DDP's if the parameters differ."""
        self._wait_for_gpus()
        grads = _view_gradients(self._held)
        buckets = self._expected_buckets
        if sorted(grads) != sorted(chain.from_iterable(buckets)):
            buckets = [list(batch.bucket.names) for batch in self._held]
        batches = []
        for names in buckets:
            shapes = [grads[name].shape for name in names]
            spans = list(pairwise(accumulate((shape.numel() for shape in shapes), initial=0)))
            buffer = torch.cat([grads[name].flatten() for name in names])
            batches.append(Batch(bucket=Bucket(names, shapes, spans), buffer=buffer))
        return batches

    def release(self, batches: Sequence[Batch]) -> None:
        """Gives DDP's buckets the gradients in the result of `regroup`, which have been reduced."""
        means = _view_gradients(batches)
        for name, grad in _view_gradients(self._held).items():
            grad.copy_(means[name])
        for batch in self._held:
            batch.bucket.order_as_parameters(batch.buffer)
        self._wait_for_gpus()
        self._held = []

    def _wait_for_gpus(self) -> None:
        """The futures of held buckets are complete, so they order no stream."""
        for device in {batch.buffer.device for batch in self._held if batch.buffer.is_cuda}:
            torch.cuda.synchronize(device)

    def abandon(self) -> None:
        """Drops the buckets of a step that will not end."""
        self.arrived_buckets = []
        self._held = []

    def end_step(self) -> None:
        """Records the buckets that this step has used; the next step takes DDP's as they come."""
        if not self._expected_buckets:
            self.buckets = self.arrived_buckets
        self.arrived_buckets = []
        self._expected_buckets = []


def _view_gradients(batches: Sequence[Batch]) -> dict[str, torch.Tensor]:
    grads = {}
    for batch in batches:
        for position, name in enumerate(batch.bucket.names):
            grads[name] = batch.get_grad(position).view(batch.bucket.shapes[position])
    return grads
