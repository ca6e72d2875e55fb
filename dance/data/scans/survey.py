"""Checks a site's DICOM and NIfTI files once, and finds their slices and their windows."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace

import numpy as np

from dance.base.progress import track_progress
from dance.data.common.images import format_count
from dance.data.common.reading import thin_out
from dance.data.scans.formats import find_reader
from dance.data.scans.slices import CT, Scan, SkippedScanError, measure_window, sample_values
from dance.data.sites.notes import Notes
from dance.errors import DanceError

_MEASURED_SLICES = 7  # of a series
_MAX_CHECKED_PIXELS = 2**26  # compressed files beyond these are first decoded when training starts


def _note_warnings(scans: Mapping[str, Scan], notes: Notes) -> None:
    paths_by_warning = defaultdict(list)
    for scan in scans.values():
        for warning in scan.warnings:
            paths_by_warning[warning].append(scan.path)
    for warning, warned_paths in paths_by_warning.items():
        notes.warnings.append(f"{notes.name_files(warned_paths)}: {warning}")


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


class ScanSurvey:
    def __init__(self, notes: Notes) -> None:
        self.scans: dict[str, Scan] = {}  # the readable ones, by path
        self._notes = notes

    def describe(self, options: Mapping[str, tuple[int | None, str | None]]) -> None:
        """Reads the files, of which ``options`` has the channel and the modality. `finish` must follow."""
        for path, (channel, modality) in track_progress(options.items(), len(options), "checking scans"):
            reader = find_reader(path)
            with self.trying(path):
                self.scans[path] = reader.describe(path, channel, modality and modality.upper())

    def leave_out(self, path: str, reason: str) -> None:
        del self.scans[path]
        self._notes.skip(path, reason)

    def finish(self) -> None:
        """Completes the scans that remain. Raises DanceError if CT is mixed with others."""
        _check_modalities(self.scans, self._notes)
        self._check_compressed_files()
        self._measure_series()
        _note_warnings(self.scans, self._notes)

    def _check_compressed_files(self) -> None:
        scans = [scan for scan in self.scans.values() if not scan.is_decoded]
        num_pixels = sum(scan.num_pixels for scan in scans)
        chosen = thin_out(scans, 1 + len(scans) * _MAX_CHECKED_PIXELS // max(num_pixels, 1))
        for scan in track_progress(chosen, len(chosen), "decoding scans"):
            with self.trying(scan.path):
                next(find_reader(scan.path).read_planes(scan.path, scan.numbers[-1:], scan.channel))

    def _measure_series(self) -> None:
        """Gives all files of a series one window, from a few of its slices."""
        scans_by_series = defaultdict(list)
        for scan in sorted(self.scans.values(), key=lambda scan: scan.position):
            if scan.series:
                scans_by_series[scan.series].append(scan)
        for scans in track_progress(scans_by_series.values(), len(scans_by_series), "scaling"):
            samples = [np.empty(0, np.float32)]
            for scan in thin_out(scans, _MEASURED_SLICES):
                numbers = thin_out(scan.numbers, _MEASURED_SLICES)
                with self.trying(scan.path):
                    planes = find_reader(scan.path).read_planes(scan.path, numbers, scan.channel)
                    samples += [sample_values(plane.values) for plane in planes]
            window = measure_window(samples)
            self.scans |= {
                scan.path: replace(scan, window=window) for scan in scans if scan.path in self.scans
            }

    @contextmanager
    def trying(self, path: str) -> Iterator[None]:
        """Leaves the file out if the block cannot read it."""
        try:
            yield
        except DanceError:
            raise
        except SkippedScanError as error:
            self._notes.skip(path, str(error))
        except Exception as error:  # the readers may raise any exception for a damaged file
            self._notes.reject(path, describe_damage(path, error))
            self.scans.pop(path, None)


def describe_damage(path: str, error: Exception) -> str:
    if isinstance(error, MemoryError):
        return f"{path}: too large for the memory that this job may use; allow more, or split the volume"
    reason = " ".join(str(error).split())[:200] or type(error).__name__
    return f"{path}: not a readable scan ({reason}); repair or remove it"
