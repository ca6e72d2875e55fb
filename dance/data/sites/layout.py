"""`Layout`: the options that say how a site's folder is arranged, where its names leave that open."""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path

from dance.data.sites.notes import Notes
from dance.errors import DanceError

NO_MASKS = "none"
_TABLE_SUFFIXES = (".csv", ".tsv", ".txt")
# A table has columns in place of these.
FOLDER_OPTIONS = (
    "label_column",
    "label_level",
    "patient_column",
    "patient_pattern",
    "mask_files",
    "skip_files",
)
_TEXT_FIELDS = (
    *("label_column", "patient_column", "patient_pattern"),
    *("mask_files", "structures", "skip_files", "modality"),
)


@dataclass(frozen=True, kw_only=True)
class Layout:
    """How `index_folder` reads a folder. The fields are also flags of `dance fit`.

    ``structures`` chooses among the masks with names, which have these formats:

    - A DICOM SEG belongs to the images that its frames name, or else to the nearest slices of its series. A
      fraction counts from one half. Whole slides are refused.
    - An RTSTRUCT is placed alike. A pixel counts if its centre is inside a closed contour, or on one that
      leads through centres, as those of rt-utils do. A contour within another of its region is a hole.
      Regions of points are no structures.
    - A file for each organ belongs to the image that is named alike, or that is in the folder above. Such
      files need ``structures``, with '*' for all.
    - COCO's polygons and run lengths belong to the pictures that the file lists, whose folders may differ if
      their names are unique. Boxes are not masks, except for specks. The sizes of sideways pictures tell
      whether a file follows EXIF's turns; if none tells, dance assumes so, and warns.

    The other slices of an outlined series are background, unless the file lists its images without them, or
    the series has several images at one position, as phases and films do. A picture that COCO lists without
    objects is background too. A segment of a SEG and a category of COCO are present even if they are empty,
    and with ``binary_masks`` any one structure suffices. A structure with an unplaced outline counts as
    lacking in the slices that do not show it.

    Files of LabelMe, GeoJSON and NRRD are unplaced until a mask of the same name replaces them. `dance learn`
    refuses unplaced annotations as a run does, and `dance check` such a table; a resume only warns.

    Example:
        >>> layout = dance.data.Layout(label_column="finding", patient_column="record")
    """

    label_column: str | None = None
    """Heading of the table's column that has the classes."""
    label_level: int | None = None
    """The subfolders that are the classes: 1 for CLASS/PATIENT/scan, 2 for PATIENT/CLASS/scan."""
    patient_column: str | None = None
    """Heading of the table's column that has the patients, who are held out whole."""
    patient_pattern: str | None = None
    """Regular expression that finds the patient in a file's path, such as 'P[0-9]+'; or its first group."""
    mask_files: str | None = None
    """Pattern of the masks' paths, such as 'outlines/*' or '*_lesion.png'; 'none' keeps drawings."""
    mask_background: int | None = None
    """Value of the background, such as 255, in folders whose masks do not have 0 at their borders."""
    binary_masks: bool = False
    """Give all objects in the masks one class, as where their values number cells or glands."""
    structures: str | None = None
    """Names of the masks' structures to learn, such as 'liver|tumour', or '*'; the rest is background."""
    skip_files: str | None = None
    """Patterns of the paths to leave out, such as 'previews/*' or '*_t1.nii|*_t2.nii'."""
    modality: str | None = None
    """Read only DICOM files with this code, such as CT or MR, and take NIfTI files for it."""
    channel: int | None = None
    """The volume of a 4D file, or nnU-Net's channel, from 0; by default the first."""

    def check(self) -> None:
        """Raises ValueError for an invalid option."""
        for name, least in (("label_level", 1), ("channel", 0), ("mask_background", 0)):
            value = getattr(self, name)
            if value is not None and (type(value) is not int or value < least):
                raise ValueError(f"--{name.replace('_', '-')}: expected at least {least}, got {value!r}")
        for name in _TEXT_FIELDS:
            if not isinstance(value := getattr(self, name), str | re.Pattern | None):
                raise ValueError(f"{name}: expected one string, in which | parts several, got {value!r:.80}")
        if self.label_column is not None and self.label_level is not None:
            raise ValueError("--label-column and --label-level both give the classes; drop one")
        if self.patient_column is not None and self.patient_pattern is not None:
            raise ValueError("--patient-column and --patient-pattern both give the patients; drop one")
        try:
            re.compile(self.patient_pattern or "")
        except re.error as error:
            raise ValueError(
                f"--patient-pattern: {self.patient_pattern!r} is no regular expression ({error}); "
                "give one such as 'P[0-9]+'"
            ) from None

    @property
    def names_classes(self) -> bool:
        """Whether an option says where the classes are."""
        return self.label_column is not None or self.label_level is not None


def is_table(path: str | Path) -> bool:
    return str(path).lower().endswith(_TABLE_SUFFIXES) and not os.path.isdir(os.path.expanduser(path))


def locate_site(path: str) -> Path:
    """Returns the path whose end names a site: its folder, or its table without the extension."""
    absolute_path = Path(os.path.abspath(path))
    return absolute_path.with_suffix("") if is_table(path) else absolute_path


def copy_layout(settings: Layout) -> Layout:
    """Returns these fields alone, of settings that have more."""
    return Layout(**{field.name: getattr(settings, field.name) for field in fields(Layout)})


def override_layout(stored: Mapping[str, object], flags: Layout, *, is_table: bool) -> Layout:
    """Returns the layout of stored settings, in which the ``flags`` that differ from their defaults win."""
    stored = {name: value for name, value in stored.items() if not (is_table and name in FOLDER_OPTIONS)}
    values = {}
    for field in fields(Layout):
        flag = getattr(flags, field.name)
        values[field.name] = stored.get(field.name, flag) if flag == field.default else flag
    return Layout(**values)  # type: ignore[arg-type]  # stored settings are JSON


def match_files(flag: str, patterns: str, paths: Sequence[str], notes: Notes) -> list[str]:
    """Returns the paths whose ends match. Raises DanceError for a pattern that matches none of them."""
    matches: set[str] = set()
    for pattern in patterns.split("|"):
        regex = re.compile(fnmatch.translate(f"*/{pattern}"), re.IGNORECASE)
        own_matches = [path for path in paths if regex.match(f"/{notes.shorten(path)}")]
        if paths and not own_matches:
            raise DanceError(
                f"{notes.root}: {flag} {pattern!r} matches no file; its paths are such as "
                f"{notes.shorten(paths[-1])}, and * stands for any text"
            )
        matches.update(own_matches)
    return sorted(matches)
