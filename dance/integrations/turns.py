"""`Turns`: keeps nodes that each read their whole dataset from training on the same batches at the same time.

Each node begins a pass with the share that DDP would give it, and goes on with those of the others. So no
share is missing while a node is away.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from accelerate import Accelerator
from accelerate.data_loader import DataLoaderShard
from torch.utils.data import IterableDataset

from dance.base.patching import PatchSet
from dance.distributed.members import Members
from dance.integrations.fingerprints import INCOMPARABLE_STREAMS
from dance.integrations.sources import Announcements, name_data
from dance.integrations.streams import WrappedStream

_INCOMPARABLE = "incomparable"


class Turns:
    """Changes the order of the passes that begin while ``is_training``; others keep theirs."""

    def __init__(
        self,
        accelerator: Accelerator,
        members: Members,
        patches: PatchSet,
        *,
        own_data: bool | None,
        is_training: Callable[[], bool],
    ) -> None:
        self._members = members
        self._nodes = sorted({members.node, *members.progress.nodes})
        self._own_data = own_data
        self._is_training = is_training
        self._names: list[Announcements] = []  # of each stream
        patches.wrap(accelerator.gradient_state, "_add_dataloader", self._begin_pass)

    def add(self, loader: DataLoaderShard) -> None:
        """Takes a prepared loader; all nodes add theirs in the same order."""
        if self._own_data or len(self._nodes) == 1 or not isinstance(loader, DataLoaderShard):
            return
        base_loader = loader.base_dataloader
        if isinstance(base_loader.dataset, IterableDataset):
            vars(base_loader)["dataset"] = self._announce(base_loader.dataset)  # a DataLoader refuses setattr
            return
        name = "sampler" if base_loader.batch_sampler is None else "batch_sampler"
        position = self._nodes.index(self._members.node) / len(self._nodes)
        vars(base_loader)[name] = _RotatedBatches(getattr(base_loader, name), position, self._is_training)

    def _announce(self, stream: IterableDataset[object]) -> _StreamInTurns:
        name = name_data(stream, self._members.node, self._own_data)
        names = Announcements(self._members, f"stream{len(self._names)}")
        names.announce(name.text or _INCOMPARABLE)
        self._names.append(names)
        return _StreamInTurns(stream, len(self._names) - 1)

    def _begin_pass(self, original: Callable[[DataLoaderShard], None], loader: DataLoaderShard) -> None:
        """Tells a stream its turn, before any workers copy it."""
        stream = loader.dataset
        if isinstance(stream, _StreamInTurns):
            readers = self._find_readers(stream) if self._is_training() else [self._members.node]
            stream.turn = readers.index(self._members.node)
            stream.num_readers = len(readers)
        original(loader)

    def _find_readers(self, stream: _StreamInTurns) -> list[int]:
        """Returns the nodes that have announced this stream, once all that train have announced theirs."""
        names = self._names[stream.number]
        if names.own_text == _INCOMPARABLE:
            raise ValueError(f"attach: {INCOMPARABLE_STREAMS}")
        return [node for node in self._nodes if names.read(node) == names.own_text]


def follow_loaders(
    accelerator: Accelerator, patches: PatchSet, add: Callable[[DataLoaderShard], None]
) -> None:
    """Calls ``add`` once with each loader that ``accelerator`` will prepare."""

    @patches.around(accelerator, "prepare_data_loader")
    def prepare(
        original: Callable[..., object], data_loader: object, *args: object, **kwargs: object
    ) -> object:
        prepared_loader = original(data_loader, *args, **kwargs)
        if prepared_loader is not data_loader:  # otherwise it was prepared before
            add(prepared_loader)
        return prepared_loader


class _RotatedBatches:
    """The batches of ``sampler``, which in training begin at a ``position`` between 0 and 1."""

    def __init__(self, sampler: Any, position: float, is_training: Callable[[], bool]) -> None:
        self._sampler = sampler
        self._position = position
        self._is_training = is_training

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._sampler, name)

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[object]:
        if not self._is_training() or not hasattr(self._sampler, "__len__"):
            yield from self._sampler
            return
        batches = list(self._sampler)
        start = int(self._position * len(batches))
        end = len(batches)
        if end > 1 and isinstance(batches[-1], list) and len(batches[-1]) < len(batches[0]):
            end -= 1  # Accelerate expects a short batch at the end
        yield from batches[start:end]
        yield from batches[:start]
        yield from batches[end:]


class _StreamInTurns(WrappedStream):
    """Reads a stream once for each of its readers, and keeps another one's examples each time."""

    def __init__(self, stream: IterableDataset[object], number: int) -> None:
        super().__init__(stream)
        self.number = number
        self.turn = 0
        self.num_readers = 1

    def __len__(self) -> int:
        """Raises TypeError for a stream without a length, as that would."""
        return len(self._stream)  # type: ignore[arg-type]

    def __iter__(self) -> Iterator[object]:
        for shift in range(self.num_readers):
            yield from islice(self._stream, (self.turn + shift) % self.num_readers, None, self.num_readers)
