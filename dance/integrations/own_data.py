"""Finds out which ranks have the same dataset, so that only those divide it among themselves."""

from __future__ import annotations

import copy
import hashlib
import queue
import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset

_COMPARED = 4  # examples of each dataset
RANDOM = "random"


@dataclass(frozen=True)
class Shares:
    """How the ranks divide their data. Each sequence has an entry for each rank.

    Attributes:
        names: Equal for ranks with the same data.
        sizes: Examples or batches in each rank's dataset; None for a stream.
    """

    names: Sequence[str]
    sizes: Sequence[Any]

    @property
    def is_own(self) -> bool:
        """Whether not all ranks have the same data."""
        return len({*self.names}) > 1

    def place(self, rank: int) -> tuple[int, int]:
        """Returns the index of ``rank`` among the ranks that have its data, and their number."""
        return self.names[:rank].count(self.names[rank]), self.names.count(self.names[rank])

    def steps(self, batch_size: int) -> int:
        """Returns the batches of the rank that needs most of them to read its share once."""
        return int(max(-(-size // (self.place(r)[1] * batch_size)) for r, size in enumerate(self.sizes)))

    def new_rows(self, step: int, batch_size: int) -> list[int]:
        """Returns the rows, of all ranks' batches of ``step`` together, that do not repeat an example."""
        rows: list[int] = []
        for rank, size in enumerate(self.sizes):
            index, count = self.place(rank)
            left = min(size - (step * count + index) * batch_size, batch_size)
            rows += range(rank * batch_size, rank * batch_size + left)
        return rows


def fingerprint(dataset: Any) -> str:
    """Returns a digest of a few examples; `RANDOM` if they change, and "" if they cannot be read safely.

    The global random generators are seeded for the reading, and then restored.
    """
    is_stream = isinstance(dataset, IterableDataset)
    parts = (dataset, *getattr(dataset, "__dict__", {}).values())
    if is_stream and any(isinstance(each, (Iterator, queue.Queue)) for each in parts):
        return ""  # reading would use up examples
    digests = set()
    try:
        for seed in (0, int(is_stream)):  # a stream's order may be random, a list's is not
            with _seeded(seed):
                if is_stream:
                    examples = [*islice(copy.copy(dataset), _COMPARED)]
                else:
                    last = len(dataset) - 1
                    examples = [dataset[last * i // (_COMPARED - 1)] for i in range(_COMPARED)]
            digests.add(hashlib.sha256(b"\0".join(_bytes_of(examples))).hexdigest()[:16])
    except Exception:  # such as a dataset that works only in the loader's workers, which report true faults
        return ""
    return digests.pop() if len(digests) == 1 else RANDOM


def _bytes_of(value: Any) -> Iterator[bytes]:
    if isinstance(value, torch.Tensor):
        yield np.from_dlpack(value.detach().cpu().flatten().contiguous().view(torch.uint8)).tobytes()
    elif isinstance(value, (str, bytes, int, float)):
        yield repr(value).encode()
    elif isinstance(value, (Mapping, Sequence)):
        items = [value[key] for key in sorted(value, key=str)] if isinstance(value, Mapping) else value
        for each in items:
            yield from _bytes_of(each)
    elif hasattr(value, "tobytes") and getattr(value, "dtype", None) != np.dtype(object):  # arrays and images
        yield value.tobytes()


@contextmanager
def _seeded(seed: int) -> Iterator[None]:
    python, numpy = random.getstate(), np.random.get_state()  # noqa: NPY002 - datasets use it
    try:
        with torch.random.fork_rng(devices=[]):
            random.seed(seed)
            np.random.seed(seed)  # noqa: NPY002
            torch.default_generator.manual_seed(seed)
            yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)  # noqa: NPY002
