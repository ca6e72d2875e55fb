"""`OwnReader`: reads a rank's own loader, and passes over the batches that the rank has missed."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from itertools import islice

from torch.utils.data import DataLoader

from dance.synchronous.ddp.places import Reading
from dance.synchronous.loading import is_stream, load_later_batches


class OwnReader[Batch]:
    """One epoch of any iterable. It never reads ahead.

    Attributes:
        index: That of ``batch``; -1 before the first.
    """

    batch: Batch

    def __init__(self, loader: Iterable[Batch], epoch: int) -> None:
        self.index = -1
        self._loader = loader
        self._epoch = epoch
        self._batches: Iterator[Batch] | None = None

    @property
    def reading(self) -> Reading:
        return Reading(signature=zlib.crc32(repr((self._epoch, self.index)).encode()))

    def describe_mismatch(self) -> str:
        return (
            f"are not at batch {self.index} of epoch {self._epoch}. Under run.enumerate all ranks need "
            "equally many batches, and the same accumulation; leave out a batch with run.skip_batch()"
        )

    def seek(self, index: int) -> bool:
        """Reads the batch of ``index``, and returns whether the loader has one."""
        if index == self.index:
            return True
        if index != self.index + 1:
            self._batches = self._skip_to(index)
        elif self._batches is None:
            self._batches = iter(self._loader)
        try:
            self.batch = next(self._batches)
        except StopIteration:
            return False
        self.index = index
        return True

    def _skip_to(self, index: int) -> Iterator[Batch]:
        loader = self._loader
        if type(loader) is DataLoader and not is_stream(loader):
            return load_later_batches(loader, index)
        if self._batches is None:
            return islice(loader, index, None)
        if index > self.index:
            return islice(self._batches, index - self.index - 1, None)
        if isinstance(loader, Iterator):
            raise ValueError(
                f"attach: the run continues at batch {index}, but this rank's iterator has reached batch "
                f"{self.index} and cannot go back; start this machine again"
            )
        return islice(loader, index, None)
