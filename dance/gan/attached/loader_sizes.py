"""`LoaderSizes`: the length of an epoch and the weight of a site, from the script's loader."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence, Sized
from functools import partial

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import DistributedSampler, RandomSampler, WeightedRandomSampler

from dance.gan.attached.base.role import Notices, Role
from dance.gan.attached.batches import LoaderLengths
from dance.gan.attached.loop import Loop
from dance.gan.common.trees import find_tensors


class LoaderSizes:
    """``weight`` is the argument of `attach`."""

    def __init__(self, role: Role, loop: Loop, lengths: LoaderLengths | None, weight: float | str) -> None:
        self._role = role
        self._loop = loop
        self._lengths = lengths
        self._weight = weight
        self._epoch_lengths: dict[tuple[int, int | None], int] = {}  # by the epoch and the loader's length
        self._is_closed = False
        self._notices = Notices()

    def close(self) -> None:
        self._is_closed = True

    def publish_length(self, loader: Iterable[object] | None, length: int | None) -> Callable[[], int]:
        """Tells the other ranks the length of ``loader``, and returns the function that finds the epoch's."""
        num_batches = self._loop.batch_counts.find(loader, length).length
        if self._lengths is not None and not self._is_closed:
            self._lengths.publish(self._loop.epoch, num_batches if self._role.takes_data else 0)
        return partial(self._count_batches, num_batches)

    def _count_batches(self, length: int | None) -> int:
        """Returns the length of the longest loader of any rank, given the ``length`` of this rank's.

        The result is cached for the current epoch.
        """
        if length is None:
            raise TypeError("attach: the epoch has no length, because the loader has none")
        if self._lengths is None:
            return length
        key = (self._loop.epoch, length)
        if key not in self._epoch_lengths:
            self._epoch_lengths = {key: self._lengths.find_longest(self._role.stats()["nodes"])}
        return self._epoch_lengths[key]

    def name_empty_loader(self) -> None:
        if self._role.takes_data:
            self._notices.log_once(
                "empty",
                f"the loader of site {self._role.sectors.rank} is empty, so that site does not train. If it "
                "has fewer samples than a batch, pass drop_last=False or a smaller batch_size",
            )

    def compute_weight(self, loader: Iterable[object], length: int | None) -> float:
        """Returns this rank's share: 0 without data, and otherwise the ``weight`` of `attach`."""
        if length == 0:
            return 0.0
        if not isinstance(self._weight, str):
            return self._weight
        if num_samples := count_samples(loader):
            return num_samples
        if length is None:
            raise ValueError('attach: weight="data" needs a loader with a length; pass its number of samples')
        self._notices.log_once(
            "samples",
            f'weight="data" cannot count the samples of a {type(loader).__name__}, and takes its {length} '
            "batches. Unless all sites do so with equal batches, pass the number of samples as weight",
        )
        return length


def count_samples(loader: object) -> int | None:
    """Returns how many different samples ``loader`` draws from, if that shows without reading it."""
    if isinstance(loader, (list, tuple, Tensor)):
        firsts = [next(find_tensors(batch), None) for batch in loader]
        return sum(len(tensor) for tensor in firsts if tensor is not None and tensor.dim() > 0)
    if hasattr(loader, "iterable"):  # a progress bar
        return count_samples(loader.iterable)
    dataset = getattr(loader, "dataset", None)
    dataset_size = get_length(dataset)
    if dataset_size is None:
        return None
    batch_sampler = getattr(loader, "batch_sampler", None)
    if isinstance(batch_sampler, (list, tuple)):
        return min(sum(map(len, batch_sampler)), dataset_size)
    sampler = getattr(loader if batch_sampler is None else batch_sampler, "sampler", None)
    sampler = getattr(sampler, "sampler", sampler)  # a BatchSampler may stand in either place
    if isinstance(sampler, WeightedRandomSampler):  # the length of these two is only that of an epoch
        return int(sampler.weights.count_nonzero())
    if isinstance(sampler, RandomSampler):
        return len(sampler.data_source)
    indices = sampler if isinstance(sampler, Tensor) else getattr(sampler, "indices", sampler)
    if isinstance(indices, DistributedSampler):
        return min(len(indices), dataset_size)
    if isinstance(indices, (Sequence, Tensor, np.ndarray)):
        return min(_count_indices(indices), dataset_size) or dataset_size  # it may fill them later
    return dataset_size


def _count_indices(indices: Sequence[object] | Tensor | NDArray[np.generic]) -> int:
    """A sampler may group its indices by class or by batch. A string or a tuple is a single key."""
    if len(indices) == 0 or isinstance(indices[0], (str, bytes, tuple)) or get_length(indices[0]) is None:
        return len(indices)
    return sum(get_length(group) or 0 for group in indices)


def get_length(loader: object) -> int | None:
    """Returns the length of a loader or a dataset, or None if it has none."""
    if not isinstance(loader, Sized):
        return None
    try:
        return len(loader)
    except TypeError:  # from a DataLoader of a stream
        return None
