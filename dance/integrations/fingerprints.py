"""Hashes of datasets and streams, by which ranks compare their data without sending an example."""

from __future__ import annotations

import copy
import hashlib
import queue
import random
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import islice
from pathlib import PureWindowsPath
from typing import TypedDict

import numpy as np
import torch
from torch.utils.data import Dataset, IterableDataset

from dance.state.random_state import get_random_state, set_random_state

INCOMPARABLE_STREAMS = (
    "the streams cannot be compared, since reading uses up their examples, fails, or gives others each time. "
    "Pass own_data=True to dance.integrations.attach if each rank should read all of its stream, or "
    "own_data=False if all ranks have one stream and should divide it"
)
_CPU = torch.device("cpu")
_COMPARED_EXAMPLES = 4
_DIGEST_NBYTES = 8
_MAX_DATASET_SCAN_S = 20.0
_MAX_STREAM_SCAN_S = 3.0  # an endless stream takes all of it
_WARMUP_S = 2.0  # before the duration of a scan is extrapolated
_PATH = re.compile(r"(/|~/|\.+/|[A-Za-z]:\\|\w+://).*|\S+/\S+\.\w+")


class Fingerprint(TypedDict):
    """A hash of a few examples."""

    digest: str | None  # None if they cannot be read safely, or change even under a fixed seed
    is_random: bool  # whether each pass may give other examples


class Scan(TypedDict):
    """A hash of all examples that ignores their order."""

    digest: str
    num_examples: int


# A Trainer prepares its dataset again for each evaluation. Lists cannot be the keys of a weak mapping.
_SCANS: dict[tuple[int, str], Scan | None] = {}


def take_fingerprint(dataset: Dataset[object]) -> Fingerprint:
    """Hashes a stream's first examples, or evenly spread ones of a dataset."""
    is_stream = isinstance(dataset, IterableDataset)
    sources = [dataset, *getattr(dataset, "__dict__", {}).values()]
    if is_stream and any(isinstance(source, (Iterator, queue.Queue)) for source in sources):
        return Fingerprint(digest=None, is_random=False)  # reading would use up examples
    try:
        digest = _digest_sample(dataset, seed=0)
        if digest != _digest_sample(dataset, seed=0):
            return Fingerprint(digest=None, is_random=True)
        is_random = is_stream and digest != _digest_sample(dataset, seed=1)
    except Exception:  # such as a dataset that works only in the loader's workers, which report true faults
        return Fingerprint(digest=None, is_random=False)
    return Fingerprint(digest=digest, is_random=is_random)


def scan_examples(dataset: Dataset[object], label: str) -> Scan | None:
    """Hashes all examples, once per dataset and ``label``. Returns None if that fails or takes too long."""
    key = (id(dataset), label)
    if key not in _SCANS:
        examples = _read_stream(dataset) if isinstance(dataset, IterableDataset) else _read_dataset(dataset)
        try:
            with _restore_generators():
                _SCANS[key] = _sum_hashes(examples)
        except Exception:  # a timeout, or a faulty example, which the loader reports if it is ever used
            _SCANS[key] = None
    return _SCANS[key]


def _sum_hashes(examples: Iterator[object]) -> Scan:
    total = 0
    num_examples = 0
    for example in examples:
        total += int(_digest(example), 16)
        num_examples += 1
    return Scan(digest=_digest(total), num_examples=num_examples)


def _read_dataset(dataset: Dataset[object]) -> Iterator[object]:
    """Yields all examples. Raises TimeoutError as soon as their rate is too low to finish in time."""
    size = len(dataset)  # type: ignore[arg-type]
    start_s = time.monotonic()
    for index in range(size):
        if time.monotonic() - start_s > _WARMUP_S + _MAX_DATASET_SCAN_S * index / size:
            raise TimeoutError
        _seed_generators(0)  # so that an example's augmentation does not depend on its position
        yield dataset[index]


def _read_stream(stream: IterableDataset[object]) -> Iterator[object]:
    """Yields all examples. Raises TimeoutError if the stream does not end in time."""
    deadline_s = time.monotonic() + _MAX_STREAM_SCAN_S
    _seed_generators(0)
    for example in copy.copy(stream):
        if time.monotonic() > deadline_s:
            raise TimeoutError
        yield example


def _digest_sample(dataset: Dataset[object], *, seed: int) -> str:
    with _restore_generators():
        _seed_generators(seed)
        if isinstance(dataset, IterableDataset):
            examples = list(islice(copy.copy(dataset), _COMPARED_EXAMPLES))
            if examples and not any(_serialize(examples)):
                raise TypeError("all streams of such objects would have one hash")
        else:
            last_index = len(dataset) - 1  # type: ignore[arg-type]
            indices = np.linspace(0, last_index, _COMPARED_EXAMPLES, dtype=int).tolist()
            examples = [dataset[index] for index in indices]
    return _digest(examples)


def _digest(value: object) -> str:
    data = b"\0".join(_serialize(value))
    return hashlib.sha256(data).digest()[:_DIGEST_NBYTES].hex()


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
    elif isinstance(value, list) and set(map(type, value)) <= {int, float}:  # tokens, at once for speed
        yield repr(value).encode()
    elif isinstance(value, Sequence):
        for element in value:
            yield from _serialize(element)
    elif hasattr(value, "tobytes") and getattr(value, "dtype", None) != np.dtype(object):  # arrays and images
        yield value.tobytes()


def _seed_generators(seed: int) -> None:
    random.seed(seed)
    np.random.seed(seed)  # noqa: NPY002 - datasets use it
    torch.default_generator.manual_seed(seed)


@contextmanager
def _restore_generators() -> Iterator[None]:
    """Restores the global random generators after the block."""
    state = get_random_state(_CPU)
    try:
        yield
    finally:
        set_random_state(state, _CPU)
