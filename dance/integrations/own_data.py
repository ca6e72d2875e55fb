"""Finds out which ranks have the same dataset, so that only those divide it among themselves.

Ranks have *own data* if their datasets differ; each then reads all of its dataset instead of a part. A
*stream* is an `IterableDataset`. A *fingerprint* is a hash of a few examples.
"""

from __future__ import annotations

import copy
import hashlib
import math
import queue
import random
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import PureWindowsPath

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import Dataset, IterableDataset

from dance.integrations.run import Run

_COMPARED_EXAMPLES = 4
_PATH = re.compile(r"(/|~/|\.+/|[A-Za-z]:\\|\w+://).*|\S+/\S+\.\w+")
# The fingerprints of data that changes whenever it is read, and of data that cannot be read safely.
RANDOM = "random"
_UNREADABLE = ""


@dataclass(frozen=True)
class Shares:
    """How the ranks divide their data. Each sequence has an entry for each rank.

    Attributes:
        labels: Equal for the ranks that divide one dataset.
        sizes: Examples or batches in each rank's dataset; empty for streams.
    """

    labels: Sequence[str]
    sizes: Sequence[int] = ()

    @property
    def has_own_data(self) -> bool:
        """Whether not all ranks divide one dataset."""
        return len(set(self.labels)) > 1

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


def compare_datasets(run: Run, dataset: Dataset[object], size: int) -> Shares:
    """Compares the ranks' datasets, of ``size`` examples or batches; all ranks call it.

    Only the sizes and the option ``own_data`` decide. Examples may differ although the data is the same, as
    when files are listed in another order, so they only give a warning.
    """
    sizes = run.gather(size)
    if run.own_data is None:
        labels = [str(rank_size) for rank_size in sizes]
        fingerprints = _gather_fingerprints(run, dataset)
        distinct_datasets = set(zip(labels, fingerprints, strict=True))
        if len(distinct_datasets) > len(set(labels)):  # some have equal sizes, but other examples
            _warn_of_division(run, "datasets of equal length")
    else:
        labels = _label_by_option(run.own_data)
    shares = Shares(labels, sizes)
    if shares.has_own_data and 0 in sizes:
        raise ValueError(f"attach: rank {sizes.index(0)} has no batch; give every rank some examples")
    _announce(run, shares)
    return shares


def compare_streams(run: Run, stream: Dataset[object], *, has_fixed_steps: bool) -> Shares:
    """Compares the ranks' streams; all ranks call it.

    Their first examples decide only if the run ``has_fixed_steps``, so that they cannot change its length.
    """
    if run.own_data is not None:
        labels = _label_by_option(run.own_data)
    else:
        labels = _gather_fingerprints(run, stream)
        if len(set(labels)) > 1 and not has_fixed_steps:
            _warn_of_division(run, "streams")
            labels = _label_by_option(own_data=False)
    shares = Shares(labels)
    _announce(run, shares)
    return shares


def _label_by_option(own_data: bool) -> list[str]:
    """Returns the labels of `Shares`: a different one per rank with ``own_data``, and else one for all."""
    return [f"rank {rank}" if own_data else "common" for rank in range(dist.get_world_size())]


def _warn_of_division(run: Run, kind: str) -> None:
    """Warns once that data of this ``kind`` is divided among the ranks, although it seems to differ."""
    run.notices.warn_once(
        f"the ranks have {kind} whose examples differ, or are in another order. They are divided as if they "
        "were one, so each rank reads only a part per epoch; pass own_data=True if each has data of its own, "
        "or else own_data=False"
    )


def _announce(run: Run, shares: Shares) -> None:
    """Tells the user once if the ranks have own data."""
    if not shares.has_own_data or not run.notices.is_first("own data"):
        return
    finding = "the ranks have different datasets"
    if len(set(shares.sizes)) > 1:
        finding += f" of {', '.join(map(str, shares.sizes))} examples; smaller ones repeat within an epoch"
    run.notices.say(f"{finding}. Each is used whole; own_data=False divides them as if they were one")


def _gather_fingerprints(run: Run, dataset: Dataset[object]) -> list[str]:
    """Returns the fingerprint of each rank's data; all are equal if any cannot be compared."""
    fingerprints: list[str] = run.gather(_take_fingerprint(dataset))
    for marker in (RANDOM, _UNREADABLE):
        if marker in fingerprints:
            return [marker] * len(fingerprints)
    return fingerprints


def _take_fingerprint(dataset: Dataset[object]) -> str:
    """Returns a digest of a few examples, or else `RANDOM` or `_UNREADABLE`."""
    is_stream = isinstance(dataset, IterableDataset)
    sources = [dataset, *getattr(dataset, "__dict__", {}).values()]
    if is_stream and any(isinstance(source, (Iterator, queue.Queue)) for source in sources):
        return _UNREADABLE  # reading would use up examples
    second_seed = 1 if is_stream else 0  # a stream's order may be random, a list's is not
    try:
        first_digest = _digest_examples(dataset, seed=0)
        second_digest = _digest_examples(dataset, seed=second_seed)
    except Exception:  # such as a dataset that works only in the loader's workers, which report true faults
        return _UNREADABLE
    return first_digest if first_digest == second_digest else RANDOM


def _digest_examples(dataset: Dataset[object], *, seed: int) -> str:
    """Returns a hash of a stream's first examples, or of evenly spread ones, read under ``seed``."""
    with _seed_generators(seed):
        if isinstance(dataset, IterableDataset):
            examples = list(islice(copy.copy(dataset), _COMPARED_EXAMPLES))
        else:
            last_index = len(dataset) - 1  # type: ignore[arg-type]
            indices = np.linspace(0, last_index, _COMPARED_EXAMPLES, dtype=int).tolist()
            examples = [dataset[index] for index in indices]
    return hashlib.sha256(b"\0".join(_serialize(examples))).hexdigest()[:16]


def _serialize(value: object) -> Iterator[bytes]:
    """Yields the bytes of all numbers and texts in ``value``, without the folders of paths."""
    if isinstance(value, torch.Tensor):
        flat = value.detach().cpu().flatten().contiguous()
        yield np.from_dlpack(flat.view(torch.uint8)).tobytes()
    elif isinstance(value, str) and _PATH.fullmatch(value):
        yield PureWindowsPath(value).name.encode()  # it accepts both separators
    elif isinstance(value, (str, bytes, int, float)):
        yield repr(value).encode()
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            yield from _serialize(value[key])
    elif isinstance(value, Sequence):
        for element in value:
            yield from _serialize(element)
    elif hasattr(value, "tobytes") and getattr(value, "dtype", None) != np.dtype(object):  # arrays and images
        yield value.tobytes()


@contextmanager
def _seed_generators(seed: int) -> Iterator[None]:
    """Seeds the global random generators within the block, and then restores them."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()  # noqa: NPY002 - datasets use it
    try:
        with torch.random.fork_rng(devices=[]):
            random.seed(seed)
            np.random.seed(seed)  # noqa: NPY002
            torch.default_generator.manual_seed(seed)
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002
