"""Streams that several ranks have: each reads the whole of it, and keeps its share."""

from __future__ import annotations

from collections.abc import Iterator, Sized
from typing import Any

from accelerate.data_loader import DataLoaderShard, IterableDatasetShard
from accelerate.state import GradientState
from torch.utils.data import IterableDataset


class WrappedStream(IterableDataset[object]):
    """Has the attributes of ``stream``, such as ``set_epoch``."""

    def __init__(self, stream: IterableDataset[object]) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._stream, name)


class _CountedStream(WrappedStream):
    """Tells its loader how many examples its last step has, so that ``gather_for_metrics`` drops the rest."""

    def __init__(self, stream: IterableDataset[object], examples_per_step: int) -> None:
        super().__init__(stream)
        self._examples_per_step = examples_per_step

    def __iter__(self) -> Iterator[object]:
        num_examples = 0
        for example in self._stream:
            num_examples += 1
            yield example
        loader = GradientState().active_dataloader
        if loader is not None and getattr(loader.dataset, "dataset", None) is self:
            loader.remainder = num_examples % self._examples_per_step


def divide_stream(
    loader: DataLoaderShard, stream: IterableDataset[object], index: int, num_readers: int, *, by_all: bool
) -> None:
    """Makes ``loader`` take its turn among the readers of ``stream``, which is read ``by_all`` ranks or some.

    Accelerate may give each rank whole files instead, which would differ in length.
    """
    base_loader = loader.base_dataloader
    if num_readers > 1:
        batch_size = 1 if base_loader.batch_size is None else base_loader.batch_size
        if by_all and not base_loader.drop_last and not isinstance(stream, Sized):
            stream = _CountedStream(stream, num_readers * batch_size)
        stream = IterableDatasetShard(stream, batch_size, base_loader.drop_last, num_readers, index)
    vars(base_loader)["dataset"] = stream  # a DataLoader refuses setattr
