"""`Layout`: which parameters share a bucket in a step. A resumed run needs it to get the same bits.

In the first step of such a run, DDP's buckets are held back until the last one has arrived. Their gradients
are then rearranged into the saved buckets.

The buckets affect the bits because a codec's blocks span parameters.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain

import torch
from torch.futures import Future

from dance.ddp.buckets import Batch
from dance.ddp.futures import run_after


@dataclass
class _HeldBucket:
    """A bucket that waits for the last one of its step; DDP waits for ``future``."""

    batch: Batch
    buffer: torch.Tensor
    future: Future[torch.Tensor]


class Layout:
    """The names of the parameters in each bucket. A resumed run groups its first step like the last one.

    Blocks and selections of a codec extend over everything that is encoded together, so the bits of a step
    depend on the buckets. DDP begins with one layout and rebuilds it after the first step of each instance.
    """

    def __init__(self) -> None:
        self.buckets: list[list[str]] = []  # of the last step
        self.arrived_buckets: list[list[str]] = []  # in this step, without those that are held
        self._expected_buckets: list[list[str]] = []  # in this step; empty: as DDP has them
        self._held_buckets: list[_HeldBucket] = []

    def expect(self, buckets: Sequence[Sequence[str]]) -> None:
        """Groups the next step like ``buckets``, unless its parameters differ."""
        self.buckets = [list(names) for names in buckets]
        self._expected_buckets = self.buckets

    @property
    def holds_buckets(self) -> bool:
        """Whether the buckets of this step wait for its last one."""
        return bool(self._expected_buckets)

    def hold(self, batch: Batch, buffer: torch.Tensor) -> Future[torch.Tensor]:
        """Keeps a bucket until the last one; `release` completes the future."""
        future: Future[torch.Tensor] = Future(devices=[buffer.device] if buffer.is_cuda else None)
        self._held_buckets.append(_HeldBucket(batch, buffer, future))
        return future

    def regroup(self) -> list[Batch]:
        """Returns the held gradients in the expected buckets; in DDP's own if the parameters differ."""
        shapes = {}
        grads = {}
        for held_bucket in self._held_buckets:
            for position, name in enumerate(held_bucket.batch.bucket.names):
                shapes[name] = held_bucket.batch.bucket.shapes[position]
                grads[name] = held_bucket.batch.get_grad(position)
        expected_names = chain.from_iterable(self._expected_buckets)
        if sorted(grads) != sorted(expected_names):
            return [held_bucket.batch for held_bucket in self._held_buckets]

        batches = []
        for names in self._expected_buckets:
            batch_shapes = [shapes[name] for name in names]
            batch_grads = [grads[name] for name in names]
            batches.append(Batch.from_gradients(names, batch_shapes, batch_grads))
        return batches

    def release(self, reductions: Sequence[Future[torch.Tensor]]) -> None:
        """Completes the futures of all held buckets, when their ``reductions`` are done."""
        held_buckets = self._held_buckets
        self._held_buckets = []
        if not held_buckets:
            return

        def reorder() -> None:
            """Puts the reduced gradients back into the memory order of their parameters."""
            for held_bucket in held_buckets:
                held_bucket.batch.bucket.order_as_parameters(held_bucket.buffer)

        def complete(reorder_future: Future[torch.Tensor]) -> None:
            try:
                reorder_future.wait()
            except Exception as error:
                for held_bucket in held_buckets:
                    held_bucket.future.set_exception(error)  # type: ignore[arg-type]
                return
            for held_bucket in held_buckets:
                held_bucket.future.set_result(held_bucket.buffer)

        # Any buffer will do as the result: it gives the future its device.
        reorder_future = run_after(reductions, reorder, result=held_buckets[0].buffer)
        reorder_future.add_done_callback(complete)

    def abandon(self) -> None:
        """Drops the buckets of a step that will not end."""
        self.arrived_buckets = []
        self._held_buckets = []

    def end_step(self) -> None:
        """Records the buckets that this step has used; the next step takes DDP's as they come."""
        if not self._expected_buckets:
            self.buckets = self.arrived_buckets
        self.arrived_buckets = []
        self._expected_buckets = []
