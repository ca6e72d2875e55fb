"""The rows that say what a site's files mean. A user's file gives them, or the guesses about a folder."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from dance.data.sites.structures import Outline

TRAIN, HELD_OUT, TEST, SKIP, UNPLACED = SPLITS = ("train", "held-out", "test", "skip", "unplaced")
UNUSED = (SKIP, UNPLACED)  # the second is for a file with annotations that lie on no image
# Readable images that are neither trained on nor scored, but which `dance check` compares.
ASIDE = "aside"
TRAINED_PATIENT = (
    "of patients who are trained on, which would make the scores too good; to score on them, move all of a "
    "patient's images to the test side"
)


@dataclass(frozen=True, kw_only=True)
class Row:
    """The fields are the columns of docs/folders.md."""

    path: str
    slices: tuple[range, ...] = ()  # none: the usual ones
    channel: int | None = None
    modality: str = ""
    split: str = ""  # empty: it is trained on, unless `hold_out` chooses it
    class_name: str = ""
    patient: str = ""
    masks: tuple[Outline, ...] = ()
    mask_values: Mapping[int, str] = field(default_factory=dict)
    note: str = ""  # that of a row which is set aside continues "3 files"
    number: int = 0  # of its line in a file

    @property
    def is_trained_on(self) -> bool:
        return self.split in ("", TRAIN)


@dataclass(frozen=True)
class SiteTable:
    """The rows, and what their source has to tell the user.

    Attributes:
        class_names: For `dance train`, the classes in the order of their numbers, also those without images.
    """

    rows: Sequence[Row]
    left_out: Sequence[str] = ()
    warnings: Sequence[str] = ()
    class_names: tuple[str, ...] = ()
    earlier_patients: Mapping[str, str] = field(default_factory=dict)  # see `FolderIndex`


def find_runs(numbers: Sequence[int]) -> tuple[range, ...]:
    """Returns the numbers as ranges of consecutive ones."""
    runs: list[range] = []
    for number in numbers:
        start = runs.pop().start if runs and runs[-1].stop == number else number
        runs.append(range(start, number + 1))
    return tuple(runs)


def separate_patients(rows: Sequence[Row]) -> list[Row]:
    """A patient who is on both sides stays on that of the training, where earlier runs have had them too."""
    trained = {row.patient or row.path for row in rows if row.is_trained_on}
    return [
        replace(row, split=ASIDE, note=TRAINED_PATIENT)
        if row.split in (HELD_OUT, TEST) and (row.patient or row.path) in trained
        else row
        for row in rows
    ]
