"""Finds out which ranks have the same dataset, so that only those divide it among themselves."""

from __future__ import annotations

import math
from collections.abc import Sequence, Sized
from dataclasses import dataclass

import torch.distributed as dist
from torch.utils.data import Dataset

from dance.integrations.division import find_first_answer
from dance.integrations.fingerprints import (
    INCOMPARABLE_STREAMS,
    Fingerprint,
    Scan,
    scan_examples,
    take_fingerprint,
)
from dance.integrations.run import Run

_UNREADABLE = "unreadable"  # the label of data that cannot be compared


@dataclass(frozen=True)
class Shares:
    """How the ranks divide their data. Each sequence has an entry for each rank.

    Attributes:
        labels: Equal for the ranks that divide one dataset.
        sizes: Examples or batches in each rank's dataset; empty for streams of unknown length.
    """

    labels: Sequence[str]
    sizes: Sequence[int] = ()

    @property
    def has_own_data(self) -> bool:
        """Whether not all ranks divide one dataset."""
        return len(set(self.labels)) > 1

    @property
    def is_balanced(self) -> bool:
        """Whether all ranks are known to read equally many examples."""
        return len({size / self.labels.count(self.labels[rank]) for rank, size in enumerate(self.sizes)}) == 1

    def locate(self, rank: int) -> tuple[int, int]:
        """Returns the index of ``rank`` among the ranks that divide its data, and their number."""
        label = self.labels[rank]
        index = self.labels[:rank].count(label)
        num_readers = self.labels.count(label)
        return index, num_readers

    def count_steps(self, batch_size: int) -> int:
        """Returns the batches of the rank that needs most of them to read its share once."""
        num_steps = 0
        for rank, size in enumerate(self.sizes):
            _, num_readers = self.locate(rank)
            num_steps = max(num_steps, math.ceil(size / (num_readers * batch_size)))
        return num_steps

    def find_new_rows(self, step: int, batch_size: int) -> list[int]:
        """Returns the rows, of all ranks' batches of ``step`` together, that do not repeat an example."""
        rows: list[int] = []
        for rank, size in enumerate(self.sizes):
            index, num_readers = self.locate(rank)
            first_example = (step * num_readers + index) * batch_size
            num_new = min(size - first_example, batch_size)
            first_row = rank * batch_size
            rows.extend(range(first_row, first_row + num_new))
        return rows


def compare_datasets(run: Run, dataset: Dataset[object], size: int, *, batch_size: int | None) -> Shares:
    """Compares the ranks' datasets, of ``size`` examples or batches; all ranks call it.

    A rank trains on ``batch_size`` of those at a time; it is None for the data of an evaluation.
    """
    sizes = run.gather(size)
    labels = _label_datasets(run, dataset, sizes) if run.own_data is None else _label_by_option(run.own_data)
    divided_shares = Shares([str(rank_size) for rank_size in sizes], sizes)
    shares = _follow_checkpoint(run, Shares(labels, sizes), divided_shares, batch_size)
    if not shares.has_own_data:
        return shares
    if 0 in sizes:
        raise ValueError(f"attach: rank {sizes.index(0)} has no batch; give every rank some examples")
    finding = "different datasets"
    if len(set(sizes)) > 1:
        finding += f" of {', '.join(map(str, sizes))} examples; smaller ones repeat within an epoch"
    _announce(run, finding)
    return shares


def compare_streams(
    run: Run, stream: Dataset[object], *, has_fixed_steps: bool, batch_size: int | None, is_divided: bool
) -> Shares:
    """Compares the ranks' streams; all ranks call it.

    If the run ``has_fixed_steps``, dividing would not shorten it, so another order counts as another stream.
    ``batch_size`` is None for the stream of an evaluation. Raises ValueError for streams that cannot be
    compared, unless the script has said that they are one, or that a stream ``is_divided``.
    """
    sizes = run.gather(len(stream) if isinstance(stream, Sized) else None)
    if run.own_data is not None:
        labels = _label_by_option(run.own_data)
    else:
        fingerprints = run.gather(take_fingerprint(stream))
        labels = _label_by_fingerprint(fingerprints)
        is_doubtful = any(each["digest"] is None or each["is_random"] for each in fingerprints)
        if is_doubtful and not is_divided and len(set(_add_sizes(labels, sizes))) == 1:
            raise ValueError(f"attach: {INCOMPARABLE_STREAMS}")
        if len(set(sizes)) > 1:
            labels = _add_sizes(labels, sizes)
        elif len(set(labels)) > 1 and not has_fixed_steps:
            labels, scans = _compare_all_examples(run, stream, labels)
            if None in sizes:
                sizes = [None if scan is None else scan["num_examples"] for scan in scans]
    known_sizes = [size for size in sizes if size is not None]
    shares = Shares(labels, () if None in sizes else known_sizes)
    if batch_size is not None and not has_fixed_steps:
        divided_shares = Shares(_label_by_option(own_data=False), shares.sizes)
        shares = _follow_checkpoint(run, shares, divided_shares, batch_size)
    if shares.has_own_data:
        _announce(run, "different datasets")
    return shares


def _follow_checkpoint(run: Run, shares: Shares, divided_shares: Shares, batch_size: int | None) -> Shares:
    """Returns ``divided_shares`` if the run resumes one that had them, and otherwise ``shares``."""
    if run.own_data is not None or len(set(shares.labels)) == len(set(divided_shares.labels)):
        return shares
    if batch_size is not None:
        divided_batches = divided_shares.count_steps(batch_size)
        has_divided = run.division.judge(divided_batches, shares.count_steps(batch_size))
        run.division.decide(find_first_answer(run.gather(has_divided)))
    return divided_shares if run.division.divides else shares


def _label_datasets(run: Run, dataset: Dataset[object], sizes: Sequence[int]) -> list[str]:
    """Returns labels that are equal for datasets of the same size and examples, in any order."""
    labels = _label_by_fingerprint(run.gather(take_fingerprint(dataset)))
    labels = _add_sizes(labels, sizes)
    if len(set(labels)) == len(set(sizes)):  # the examples agree wherever the sizes do
        return labels
    labels, scans = _compare_all_examples(run, dataset, labels)
    if None in scans:
        run.notices.warn_once(
            "the ranks have datasets of equal length whose examples differ or are in another order, and not "
            "all could be read in time to tell which. Each is used whole; pass own_data=True to confirm "
            "that, or own_data=False to divide them"
        )
    return _add_sizes(labels, sizes)


def _compare_all_examples(
    run: Run, dataset: Dataset[object], labels: list[str]
) -> tuple[list[str], list[Scan | None]]:
    """Returns labels that ignore the order of examples, or ``labels`` if a scan has failed, and the scans."""
    label = labels[dist.get_rank()]
    scans = run.gather(None if label.startswith(_UNREADABLE) else scan_examples(dataset, label))
    if None in scans:
        return labels, scans
    digests = [scan["digest"] for scan in scans if scan is not None]
    if len(set(digests)) < len(set(labels)):
        raise ValueError(
            "attach: the ranks have the same examples in different orders, so dividing them by position "
            "would miss some and repeat others; sort them alike, or pass own_data=True to "
            "dance.integrations.attach to read all at each rank"
        )
    return digests, scans


def _label_by_fingerprint(fingerprints: Sequence[Fingerprint]) -> list[str]:
    """Returns one label for all ranks, unless the examples of some are known to differ."""
    digests = [fingerprint["digest"] for fingerprint in fingerprints]
    if len(set(digests) - {None}) > 1:
        return [digest or f"{_UNREADABLE} at rank {rank}" for rank, digest in enumerate(digests)]
    if None in digests:
        return [_UNREADABLE] * len(digests)
    return _label_by_option(own_data=False)


def _label_by_option(own_data: bool) -> list[str]:
    """Returns the labels of `Shares`: a different one per rank with ``own_data``, and else one for all."""
    return [f"rank {rank}" if own_data else "common" for rank in range(dist.get_world_size())]


def _add_sizes(labels: Sequence[str], sizes: Sequence[int | None]) -> list[str]:
    return [f"{label} of {size}" for label, size in zip(labels, sizes, strict=True)]


def _announce(run: Run, finding: str) -> None:
    """Tells the user once that the ranks have data of their own."""
    if run.notices.is_first("own data"):
        run.notices.say(
            f"the ranks have {finding}. Each is used whole; own_data=False divides them as if they were one"
        )
