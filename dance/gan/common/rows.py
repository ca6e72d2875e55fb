"""Joins the results of a loop whose temporary tensors are much larger than they are."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from torch import Tensor


def join_rows(batches: Iterable[Sequence[Tensor]]) -> list[Tensor]:
    """Concatenates the first tensors of all batches, the second ones, and so on.

    A list of the batches would fragment the heap: each small tensor that stays keeps malloc from reusing the
    large block in which it lies, and so the process grows by one such block per batch.
    """
    columns: list[Tensor] = []
    count = 0
    for batch in batches:
        end = count + len(batch[0])
        if not columns or end > len(columns[0]):
            larger_columns = [rows.new_empty((2 * end, *rows.shape[1:])) for rows in batch]
            for larger, column in zip(larger_columns, columns, strict=False):
                larger[:count] = column[:count]
            columns = larger_columns
        for column, rows in zip(columns, batch, strict=True):
            column[count:end] = rows
        count = end
    return [column[:count] for column in columns]
