"""Evaluation on streams that differ between ranks, whose gathers need batches of equal number and size."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, MutableMapping
from itertools import islice

import torch
import torch.distributed as dist
from accelerate.data_loader import DataLoaderShard
from accelerate.utils import honor_type, send_to_device
from torch.utils.data import DataLoader

from dance.integrations.own_data import Shares
from dance.integrations.run import Run


class StreamEvaluation:
    """Reads this rank's unprepared ``loader``, and repeats examples until the longest stream has ended."""

    def __init__(self, loader: DataLoader[object], shares: Shares, run: Run) -> None:
        self._loader = loader
        self._shares = shares
        self._run = run
        self._row_counts: list[int] = []  # the new examples in each rank's present batch

    def read(self, prepared_loader: DataLoaderShard) -> Iterator[object]:
        """Yields the batches of one pass, in place of ``prepared_loader``; all ranks iterate together."""
        index, num_readers = self._shares.locate(dist.get_rank())
        all_batches = iter(self._loader)
        batch = None
        prepared_loader.begin()
        try:
            while True:
                batches = list(islice(all_batches, num_readers))  # one for each rank that has this stream
                has_new_batch = index < len(batches)
                if batches:
                    batch = batches[index] if has_new_batch else batches[0]
                num_rows = _count_rows(batch)
                self._row_counts = self._run.gather(num_rows if has_new_batch else 0)
                if not any(self._row_counts):
                    return
                if batch is None:
                    raise ValueError("attach: this rank's stream is empty; give every rank some examples")
                resized_batch = _resize(batch, num_rows, max(self._row_counts))
                device = prepared_loader.device
                yield resized_batch if device is None else send_to_device(resized_batch, device)
        finally:
            prepared_loader.end()

    def find_new_rows(self, num_rows: int) -> list[int] | None:
        """Returns which of ``num_rows`` gathered rows repeat no example; None if they are not examples."""
        rows_per_rank, remainder = divmod(num_rows, len(self._row_counts))
        # A Trainer repeats its loss to the full batch size, even for a shorter batch.
        if remainder or rows_per_rank not in (max(self._row_counts), self._loader.batch_size):
            return None
        rows: list[int] = []
        for rank, count in enumerate(self._row_counts):
            first_row = rank * rows_per_rank
            rows.extend(range(first_row, first_row + min(count, rows_per_rank)))
        return rows


def _is_column(value: object) -> bool:
    """Returns whether ``value`` has an entry for each example, rather than for each field of a batch."""
    if isinstance(value, torch.Tensor):
        return value.dim() > 0
    return isinstance(value, (list, tuple)) and all(isinstance(entry, (str, int, float)) for entry in value)


def _find_column_lengths(batch: object) -> Iterator[int]:
    if isinstance(batch, (torch.Tensor, list, tuple)) and _is_column(batch):
        yield len(batch)
    elif isinstance(batch, (Mapping, list, tuple)):
        for field in batch.values() if isinstance(batch, Mapping) else batch:
            yield from _find_column_lengths(field)


def _count_rows(batch: object) -> int:
    """Returns the number of examples in ``batch``; one of an unknown structure counts as 1."""
    return next(filter(None, _find_column_lengths(batch)), 1)


def _resize(batch: object, old_size: int, new_size: int) -> object:
    """Returns a copy of ``batch`` whose examples are cut or repeated. A loop may remove fields from it."""
    if isinstance(batch, (torch.Tensor, list, tuple)) and _is_column(batch):
        if len(batch) != old_size or old_size == new_size:
            return batch
        rows = [row % old_size for row in range(new_size)]
        return batch[rows] if isinstance(batch, torch.Tensor) else [batch[row] for row in rows]
    if isinstance(batch, MutableMapping):
        fields = copy.copy(batch)
        for name, field in batch.items():
            fields[name] = _resize(field, old_size, new_size)
        return fields
    if isinstance(batch, (list, tuple)):
        return honor_type(batch, (_resize(field, old_size, new_size) for field in batch))
    return batch
