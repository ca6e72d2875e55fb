"""Counts the labels that a site gives its generator, and draws labels like those of the other sites."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional

MAX_INPUTS = 4
MAX_WIDTH = 1024  # the most classes, and the most columns of an input
_OUT_OF_RANGE = MAX_WIDTH  # the column that counts integers which are no classes
_TOTAL = MAX_WIDTH + 1  # the column that counts the samples
TABLE_SHAPE = (MAX_INPUTS, MAX_WIDTH + 2)
_HAS_BINARY = MAX_WIDTH + 2  # a column that is not sent; it counts binary columns, even those of zeros
_MAX_EQUAL_DISTANCE = 0.25  # the total variation up to which a site's labels count as those of all sites


class LabelCounts:
    """The frequencies of the labels in each input, which is a matrix with a row per sample.

    Labels are a single column of integers, or those columns that hold only 0 and 1.

    Args:
        table: The place of the frequencies in the shared state, where rounds average them.
        device: The device of the generator.
        padding_factor: The number of labels that are drawn for each one of this site.
    """

    def __init__(self, table: Tensor, device: torch.device, padding_factor: int) -> None:
        self.counts = torch.zeros(MAX_INPUTS, _HAS_BINARY + 1, dtype=torch.int64, device=device)
        self._table = table
        self._padding_factor = padding_factor
        self._frequencies: dict[int, Tensor] = {}  # to draw with, for the inputs that differ between sites
        self._one_hot_inputs: set[int] = set()

    @property
    def is_skewed(self) -> bool:
        """Whether the labels of this site differ from those of the others."""
        return bool(self._frequencies)

    def count(self, inputs: Sequence[Tensor]) -> None:
        """Adds the labels of one call."""
        for counts, rows in zip(self.counts, inputs, strict=False):
            if _has_class_numbers(rows):
                classes = rows.flatten().to(counts)
                classes = classes.masked_fill((classes < 0) | (classes >= MAX_WIDTH), _OUT_OF_RANGE)
                counts.index_add_(0, classes, torch.ones_like(classes))
            else:
                is_binary = _find_binary_columns(rows)
                counts[_HAS_BINARY].add_(is_binary.sum().to(counts))
                ones = (rows == 1) & is_binary
                counts[: rows.shape[1]].add_(ones.sum(0).to(counts))
            counts[_TOTAL].add_(len(rows))

    def write_table(self, scale: float) -> None:
        """Enters ``scale`` times this site's frequencies. Without labels they are zeros, and are not sent."""
        counts = self.counts.cpu()
        frequencies = _divide_by_total(counts)
        has_labels = frequencies[:, :_TOTAL].any(dim=1, keepdim=True) | (counts[:, _HAS_BINARY:] > 0)
        self._table.copy_(scale * frequencies * has_labels)

    def read_table(self) -> None:
        """Finds the frequencies that complete this site's labels to the mixture of all sites."""
        self._frequencies = {}
        self._one_hot_inputs = set()
        if not self._table.any():
            return
        site_table = _divide_by_total(self.counts.cpu())
        for index, mixture in enumerate(_divide_by_total(self._table)):
            shortfall = (mixture - site_table[index])[:MAX_WIDTH]
            has_labels = mixture[_TOTAL] > 0 and mixture[_OUT_OF_RANGE] == 0
            # A binary label has no column for its zeros, so half of the sum would understate it.
            distance = torch.maximum(shortfall.abs().sum() / 2, shortfall.abs().max())
            if has_labels and distance > _MAX_EQUAL_DISTANCE:
                frequencies = mixture[:MAX_WIDTH] + shortfall / self._padding_factor
                self._frequencies[index] = frequencies.clamp(0, 1).to(self.counts.device)
                if abs(mixture[:MAX_WIDTH].sum() - 1) < 1e-3:
                    self._one_hot_inputs.add(index)

    def redraw(self, index: int, rows: Tensor) -> Tensor:
        """Returns the ``rows`` of input ``index`` with the labels of other sites in place of this site's."""
        if index not in self._frequencies:
            return rows
        frequencies = self._frequencies[index]
        if index in self._one_hot_inputs:
            classes = torch.multinomial(frequencies, len(rows), replacement=True)
            if _has_class_numbers(rows):
                return classes.view_as(rows).to(rows)
            labels = functional.one_hot(classes, MAX_WIDTH)[:, : rows.shape[1]]
        else:
            labels = torch.bernoulli(frequencies[: rows.shape[1]].expand(rows.shape))
        return torch.where(_find_binary_columns(rows), labels.to(rows), rows)


def holds_vectors(batch: Tensor) -> bool:
    """Returns whether each sample is a number or a short vector, as in the shape (n, 100, 1, 1)."""
    if batch.dim() == 0 or batch.numel() == 0 or batch.layout != torch.strided:
        return False
    return batch.shape[1:].numel() == max(batch.shape[1:], default=1) <= MAX_WIDTH


def to_rows(batch: Tensor) -> Tensor:
    return batch.detach().reshape(len(batch), -1)


def has_labels(rows: Tensor) -> bool:
    return _has_class_numbers(rows) or bool(_find_binary_columns(rows).any())


def _has_class_numbers(rows: Tensor) -> bool:
    return rows.shape[1] == 1 and not rows.is_floating_point()


def _find_binary_columns(rows: Tensor) -> Tensor:
    return ((rows == 0) | (rows == 1)).all(0)


def _divide_by_total(counts: Tensor) -> Tensor:
    return (counts[:, :_HAS_BINARY] / counts[:, _TOTAL, None]).nan_to_num(0.0)
