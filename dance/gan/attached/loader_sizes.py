"""`LoaderSizes`: the length of an epoch and the weight of a site, from the script's loader."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sized
from functools import partial

from dance.gan.attached.base.role import Role
from dance.gan.attached.batches import LoaderLengths
from dance.gan.attached.diagnostics.watch import ScriptWatch
from dance.gan.attached.loop import Loop


class LoaderSizes:
    """``weight`` is the argument of `attach`."""

    def __init__(
        self, role: Role, loop: Loop, watch: ScriptWatch, lengths: LoaderLengths | None, weight: float | str
    ) -> None:
        self._role = role
        self._loop = loop
        self._watch = watch
        self._lengths = lengths
        self._weight = weight
        self._epoch_lengths: dict[tuple[int, int | None], int] = {}  # by the epoch and the loader's length
        self._is_closed = False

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
        self._watch.knows_epoch_length = True  # no warning that a schedule may assume a shorter epoch
        if length is None:
            raise TypeError("attach: the epoch has no length, because the loader has none")
        if self._lengths is None:
            return length
        key = (self._loop.epoch, length)
        if key not in self._epoch_lengths:
            self._epoch_lengths = {key: self._lengths.find_longest(self._role.stats()["nodes"])}
        return self._epoch_lengths[key]

    def compute_weight(self, loader: Iterable[object], length: int | None) -> float:
        """Returns this rank's share in the result: 0 without data, and otherwise the ``weight`` of `attach`.

        For "data" that is the size of the loader's dataset, or failing that the ``length`` of the loader.
        """
        if length == 0:
            return 0.0
        if not isinstance(self._weight, str):
            return self._weight
        dataset_size = get_length(getattr(loader, "dataset", None))
        if dataset_size:
            return dataset_size
        if length is None:
            raise ValueError('attach: weight="data" needs a loader with a length; pass its number of samples')
        return length


def get_length(loader: object) -> int | None:
    """Returns the length of a loader or a dataset, or None if it has none."""
    if not isinstance(loader, Sized):
        return None
    try:
        return len(loader)
    except TypeError:  # from a DataLoader of a stream
        return None
