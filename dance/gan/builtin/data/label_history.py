"""What a resumed run knows of its labels, so that it reads an ambiguous table as it did before."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass

from torch import Tensor

from dance.base.store import hash_bytes
from dance.data import Fit, ImageData
from dance.data.common.label_text import clean_label, keep_spellings
from dance.data.sets.in_memory import load_path, load_with_labels_first
from dance.errors import DanceError


def hash_labels(class_names: Sequence[str], labels: Tensor | None) -> str:
    values = None if labels is None else labels.tolist()
    return hash_bytes(repr((class_names, values)).encode())


@dataclass(frozen=True)
class LabelHistory:
    """The labels in a checkpoint.

    Attributes:
        had_labels: None for a new run, or if it is not known.
        digests: Those of the D-Nodes' labels, from `hash_labels`.
        class_names: Those of a conditional run.
    """

    had_labels: bool | None = None
    digests: frozenset[str] = frozenset()
    class_names: tuple[str, ...] = ()

    def spell_as_before(self) -> AbstractContextManager[None]:
        """Returns a context for data that can be read only once."""
        is_clean = all(clean_label(name) == name for name in self.class_names)
        return nullcontext() if is_clean else keep_spellings()

    def restore_reading(
        self, data: ImageData, fit: Fit, divide: Callable[[ImageData], Iterable[Tensor | None]]
    ) -> ImageData:
        """Returns ``data``, or the reading that the run has trained on: another column, or uncleaned labels.

        ``divide`` returns the labels of each D-Node.
        """

        def is_known(reading: ImageData) -> bool:
            with suppress(ValueError):  # the run's partition does not suit these labels
                digests = [hash_labels(reading.class_names, labels) for labels in divide(reading)]
                return not self.digests.isdisjoint(digests)
            return False

        if not self.digests or is_known(data):
            return data
        with suppress(DanceError):  # the first column cannot be labels
            reading = load_with_labels_first(data, fit)
            if reading is not None and is_known(reading):
                return reading
        if data.source is None or data.class_names in ((), self.class_names):
            return data
        with suppress(DanceError), keep_spellings():
            verbatim = load_path(data.source, fit, self.had_labels)
            if is_known(verbatim) or verbatim.class_names == self.class_names:  # test images have no digest
                return verbatim
        return data


NEW_RUN = LabelHistory()
