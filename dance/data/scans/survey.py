"""Decides which scans of a folder are read, with which windows, and of which patients they are."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice, zip_longest
from pathlib import Path

import numpy as np

from dance.base.progress import track_progress
from dance.data.common.images import format_count
from dance.data.common.reading import thin_out
from dance.data.guesses.patients import may_be_patients
from dance.data.scans.formats import find_reader, ignore_flaws, is_volume
from dance.data.scans.slices import CT, Scan, SkippedScanError, Slice, measure_window, sample_values
from dance.data.sites.layout import NO_MASKS, Layout
from dance.data.sites.mask_pixels import judge_scan
from dance.data.sites.notes import Notes
from dance.errors import DanceError

_UNNAMED_MASK = f"with the pixels of a mask; name masks with --mask-files, or pass --mask-files {NO_MASKS}"
_MEASURED_SLICES = 7  # of a series
_MAX_CHECKED_PIXELS = 2**26  # compressed files beyond these are first decoded when training starts


def survey_scans(paths: Sequence[str], notes: Notes, layout: Layout) -> dict[str, Scan]:
    """Returns the scans that can be trained on, by path. Raises DanceError if CT is mixed with others."""
    survey = _Survey(notes)
    with ignore_flaws():
        survey.describe(paths, layout.modality and layout.modality.upper(), layout.channel)
        if layout.mask_files != NO_MASKS:
            survey.leave_out_masks()
        _check_modalities(survey.scans, notes)
        survey.check_compressed_files()
        survey.measure_series()
    _note_warnings(survey.scans, notes)
    return survey.scans


def survey_listed_scans(
    options: Mapping[str, tuple[int | None, str | None]], notes: Notes
) -> dict[str, Scan]:
    """As `survey_scans`, but it doubts no file. ``options`` has the channel and the modality of each."""
    survey = _Survey(notes)
    for path in track_progress(options, len(options), "checking scans"):
        survey.add(path, *options[path])
    _check_modalities(survey.scans, notes)
    survey.check_compressed_files()
    survey.measure_series()
    _note_warnings(survey.scans, notes)
    return survey.scans


def _note_warnings(scans: Mapping[str, Scan], notes: Notes) -> None:
    paths_by_warning = defaultdict(list)
    for scan in scans.values():
        for warning in scan.warnings:
            paths_by_warning[warning].append(scan.path)
    for warning, warned_paths in paths_by_warning.items():
        notes.warnings.append(f"{notes.name_files(warned_paths)}: {warning}")


def list_slices(scan: Scan, numbers: Sequence[int] | None = None) -> list[Slice]:
    is_ct = scan.modality == CT
    window = None if is_ct else scan.window
    return [Slice(scan.path, number, scan.channel, is_ct, window) for number in numbers or scan.numbers]


def find_patients(scans: Mapping[str, Scan], notes: Notes) -> dict[str, str]:
    """Returns the patient of each DICOM file, and of each volume whose folder has the DICOM files of one."""
    volumes = [path for path in scans if is_volume(path)]
    if len(volumes) == len(scans):
        return {}
    patients = _read_patients({path: scan for path, scan in scans.items() if not is_volume(path)}, notes)
    if not volumes:
        return patients
    notes.warnings.append(
        f"{notes.name_files(volumes)}: NIfTI beside DICOM; if one is a conversion of the other, its slices "
        "count twice, and held-out patients may be trained on; --skip-files leaves files out"
    )
    patients_by_folder = defaultdict(set)
    for path, patient in patients.items():
        for folder in Path(notes.shorten(path)).parents[:-1]:
            patients_by_folder[folder].add(patient)
    neighbours = {path: patients_by_folder[Path(notes.shorten(path)).parent] for path in volumes}
    return patients | {path: min(names) for path, names in neighbours.items() if len(names) == 1}


def _read_patients(scans: Mapping[str, Scan], notes: Notes) -> dict[str, str]:
    """Anonymizers may leave all files with one PatientID or with none, and also with one study."""
    has_one_id = len({scan.patient for scan in scans.values()}) == 1
    has_one_study = len({scan.study for scan in scans.values()}) == 1
    levels = zip_longest(*(notes.shorten(path).split("/")[:-1] for path in scans))
    folders = [set(names) - {None} for names in islice(levels, None if has_one_study else 1)]
    if has_one_id and any(may_be_patients(names, len(scans)) for names in folders):
        notes.warnings.append("PatientID is the same in all files, so subfolders count as patients")
        return {}
    patients = {
        path: scan.study if has_one_id or not scan.patient else scan.patient for path, scan in scans.items()
    }
    if has_one_id and len(set(patients.values())) > 1:
        notes.warnings.append("PatientID is the same in all files, so each study counts as a patient")
    elif has_one_id:
        patients = {path: scan.patient for path, scan in scans.items()}
    return {path: patient for path, patient in patients.items() if patient}


def _check_modalities(scans: Mapping[str, Scan], notes: Notes) -> None:
    counts = Counter(scan.modality or "other volumes" for scan in scans.values())
    if len(counts) < 2:
        return
    listing = ", ".join(f"{name} ({format_count(count, 'file')})" for name, count in counts.most_common())
    if CT in counts:
        examples = {scan.modality == CT: notes.shorten(path) for path, scan in scans.items()}
        raise DanceError(
            f"{notes.root}: it mixes {listing}, whose values differ in kind, such as {examples[True]} and "
            f"{examples[False]}; leave one kind out with --skip-files, or pass --modality CT or another "
            "code, which chooses among DICOM files, and holds for all NIfTI files"
        )
    notes.warnings.append(f"the folder mixes {listing}; --modality chooses one")


class _Survey:
    def __init__(self, notes: Notes) -> None:
        self.scans: dict[str, Scan] = {}
        self._notes = notes

    def describe(self, paths: Sequence[str], modality: str | None, channel: int | None) -> None:
        for path in track_progress(paths, len(paths), "checking scans"):
            self.add(path, channel, modality)
            if path in self.scans and self.scans[path].doubt:
                self._notes.skip(path, self.scans.pop(path).doubt)

    def add(self, path: str, channel: int | None, modality: str | None) -> None:
        reader = find_reader(path)
        with self._trying(path):
            self.scans[path] = reader.describe(path, channel, modality)

    def leave_out_masks(self) -> None:
        """Judges each file, since the name of a scan seldom tells."""
        scans = [scan for scan in self.scans.values() if scan.may_be_mask and not scan.has_colour]
        reasons = {}
        for scan in track_progress(scans, len(scans), "looking for masks"):
            with self._trying(scan.path):
                is_mask = judge_scan(scan)
                if is_mask is not False:
                    reasons[scan.path] = _UNNAMED_MASK if is_mask else "with a blank slice"
        if len(reasons) == len(self.scans):  # as those of a phantom
            self._notes.warnings.append(
                "all scans look like masks, but are trained on, as there are no others"
            )
            return
        for path, reason in reasons.items():
            del self.scans[path]
            self._notes.skip(path, reason)

    def check_compressed_files(self) -> None:
        scans = [scan for scan in self.scans.values() if not scan.is_decoded]
        num_pixels = sum(scan.num_pixels for scan in scans)
        chosen = thin_out(scans, 1 + len(scans) * _MAX_CHECKED_PIXELS // max(num_pixels, 1))
        for scan in track_progress(chosen, len(chosen), "decoding scans"):
            with self._trying(scan.path):
                next(find_reader(scan.path).read_planes(scan.path, scan.numbers[-1:], scan.channel))

    def measure_series(self) -> None:
        """Gives all files of a series one window, from a few of its slices."""
        scans_by_series = defaultdict(list)
        for scan in sorted(self.scans.values(), key=lambda scan: scan.position):
            if scan.series:
                scans_by_series[scan.series].append(scan)
        for scans in track_progress(scans_by_series.values(), len(scans_by_series), "scaling"):
            samples = [np.empty(0, np.float32)]
            for scan in thin_out(scans, _MEASURED_SLICES):
                numbers = thin_out(scan.numbers, _MEASURED_SLICES)
                with self._trying(scan.path):
                    planes = find_reader(scan.path).read_planes(scan.path, numbers, scan.channel)
                    samples += [sample_values(plane.values) for plane in planes]
            window = measure_window(samples)
            self.scans |= {
                scan.path: replace(scan, window=window) for scan in scans if scan.path in self.scans
            }

    @contextmanager
    def _trying(self, path: str) -> Iterator[None]:
        try:
            yield
        except DanceError:
            raise
        except SkippedScanError as error:
            self._notes.skip(path, str(error))
        except Exception as error:  # the readers may raise any exception for a damaged file
            self._notes.damaged.append(describe_damage(path, error))
            self.scans.pop(path, None)


def describe_damage(path: str, error: Exception) -> str:
    if isinstance(error, MemoryError):
        return f"{path}: too large for the memory that this job may use; allow more, or split the volume"
    reason = " ".join(str(error).split())[:200] or type(error).__name__
    return f"{path}: not a readable scan ({reason}); repair or remove it"
