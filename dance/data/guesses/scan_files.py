"""Decides which scans of a folder are images, and of which patients they are."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import islice, zip_longest
from pathlib import Path

from dance.base.progress import track_progress
from dance.data.guesses.patients import may_be_patients
from dance.data.scans.formats import is_volume
from dance.data.scans.slices import Scan
from dance.data.scans.survey import ScanSurvey
from dance.data.sites.layout import NO_MASKS, Layout
from dance.data.sites.mask_pixels import judge_scan
from dance.data.sites.notes import Notes

UNNAMED_MASK = f"with the pixels of a mask; name masks with --mask-files, or pass --mask-files {NO_MASKS}"


def choose_scans(paths: Sequence[str], survey: ScanSurvey, layout: Layout, notes: Notes) -> list[str]:
    """Returns the scans that can be trained on."""
    survey.describe(dict.fromkeys(paths, (layout.channel, layout.modality)))
    for scan in [scan for scan in survey.scans.values() if scan.doubt]:
        survey.leave_out(scan.path, scan.doubt)
    if layout.mask_files != NO_MASKS:
        _leave_out_masks(survey, notes)
    survey.finish()
    return list(survey.scans)


def _leave_out_masks(survey: ScanSurvey, notes: Notes) -> None:
    """Judges each file, since the name of a scan seldom tells."""
    scans = [scan for scan in survey.scans.values() if scan.may_be_mask and not scan.has_colour]
    reasons = {}
    for scan in track_progress(scans, len(scans), "looking for masks"):
        with survey.trying(scan.path):
            is_mask = judge_scan(scan)
            if is_mask is not False:
                reasons[scan.path] = UNNAMED_MASK if is_mask else "with a blank slice"
    if len(reasons) == len(survey.scans):  # as those of a phantom
        notes.warnings.append("all scans look like masks, but are trained on, as there are no others")
        return
    for path, reason in reasons.items():
        survey.leave_out(path, reason)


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
