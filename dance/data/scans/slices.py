"""What the readers of scans return: a description of each file, and the pixels of its slices."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dance.data.common.pages import MAX_PIXELS
from dance.data.common.picture import Fit, FittedImage, fit_array, import_pillow
from dance.data.common.value_range import BYTES
from dance.errors import DanceError

Window = tuple[float, float]

CT = "CT"
CT_WINDOW = (-1000.0, 1000.0)  # from air to dense bone, in Hounsfield units
MAX_VOXELS = 2**30
MAX_MASK_LEVELS = 128  # as an atlas has
SERIES_MASK_REMEDY = "convert the series to NIfTI with dcm2niix, and give it a NIfTI mask, in a new folder"
_MAX_MEASURED_VALUES = 10_000  # of one slice
_BLACK_PERCENTILE = 0.1
_WHITE_PERCENTILE = 99.5
_ASPECT_TOLERANCE = 0.05
_MAX_ASPECT = 20.0  # a larger one is a wrong tag


class SkippedScanError(Exception):
    """A sound file that is not trained on. The message is a noun phrase, such as "localizer"."""


class Slice(NamedTuple):
    """Without a ``window``, CT takes that of the `Fit`, and any other slice its own."""

    path: str
    number: int
    channel: int = 0
    is_ct: bool = False
    window: Window | None = None


@dataclass(frozen=True, kw_only=True)
class Scan:
    """A file, as its reader describes it. It stays on this machine, since it names the patient."""

    path: str
    numbers: Sequence[int]  # of the slices to train on
    modality: str  # DICOM's code; empty for a NIfTI file that is no CT
    num_pixels: int  # of one slice
    num_frames: int = 0  # all slices, including blank ones and those that a film skips
    patient: str = ""
    study: str = ""
    series: str = ""  # set if the files of a series share one window
    position: float = 0.0  # within the series
    window: Window | None = None
    channel: int = 0
    has_colour: bool = False
    may_be_mask: bool = False  # by a cheap test, which spares the others their decoding
    is_decoded: bool = True  # if not, its pixels may yet prove to be damaged
    warnings: tuple[str, ...] = ()
    declares_text: bool = False  # burned into its pixels
    is_phase: bool = False
    doubt: str = ""  # why it is left out of a folder, as for `SkippedScanError`; a table may take it in

    def make_slice(self, number: int) -> Slice:
        is_ct = self.modality == CT
        return Slice(self.path, number, self.channel, is_ct, None if is_ct else self.window)


@dataclass(frozen=True)
class View:
    """How stored pixels are turned and stretched to show the patient as radiologists do."""

    transposes: bool = False
    flips_rows: bool = False
    flips_columns: bool = False
    aspect: float = 1.0  # of a stored pixel, its height by its width

    def show(self, values: NDArray[Any]) -> NDArray[Any]:
        """Takes float32, bytes of RGB, or the int32 of a mask, which are never blended."""
        values = self._stretch(values)
        values = values[:: -1 if self.flips_rows else 1, :: -1 if self.flips_columns else 1]
        return values.swapaxes(0, 1) if self.transposes else values

    def _stretch(self, values: NDArray[Any]) -> NDArray[Any]:
        if abs(self.aspect - 1) < _ASPECT_TOLERANCE or not 1 / _MAX_ASPECT < self.aspect < _MAX_ASPECT:
            return values
        height, width = values.shape[:2]
        size = (round(width * max(1, 1 / self.aspect)), round(height * max(1, self.aspect)))
        pillow = import_pillow()
        method = pillow.Resampling.NEAREST if values.dtype == np.int32 else pillow.Resampling.BILINEAR
        return np.asarray(pillow.fromarray(np.ascontiguousarray(values)).resize(size, method))


@dataclass(frozen=True)
class Plane:
    """The pixels of a slice: float32 (h, w), in which higher is brighter and NaN is black, or RGB bytes."""

    values: NDArray[Any]
    view: View
    window: Window | None = None  # if the file gives one


def check_size(path: str, num_pixels: int, num_slices: int) -> None:
    """Refuses a file by its header, before any memory is taken."""
    if num_pixels > MAX_PIXELS or num_pixels * num_slices > MAX_VOXELS:
        raise DanceError(
            f"{path}: {num_slices:,} slices of {num_pixels:,} values; the limit is {MAX_VOXELS:,} values in "
            f"a file, and {MAX_PIXELS:,} in a slice; split it, resample it, or move it out of the folder"
        )


def sample_values(values: NDArray[Any]) -> NDArray[np.float32]:
    """Returns a bounded number of a slice's finite values."""
    step = math.ceil(math.sqrt(values.size / _MAX_MEASURED_VALUES))
    sample = values[::step, ::step]
    finite_values: NDArray[np.float32] = sample[np.isfinite(sample)].astype(np.float32)
    return finite_values


def measure_window(samples: Iterable[NDArray[np.float32]]) -> Window:
    """Returns percentiles, so that neither a few bright voxels nor the size of the background count."""
    values = np.concatenate(list(samples))
    black = float(np.percentile(values, _BLACK_PERCENTILE)) if values.size else 0.0
    tissue = values[values > black]
    return black, float(np.percentile(tissue, _WHITE_PERCENTILE)) if tissue.size else black + 1


def fit_plane(plane: Plane, source: Slice, fit: Fit) -> FittedImage:
    """Converts a slice as `fit_image` converts a picture."""
    if plane.values.ndim == 3:
        pixels = plane.view.show(plane.values)
        return fit_array(pixels, Fit(size=fit.size, channels=fit.channels, value_range=BYTES, pad=fit.pad))
    window = (fit.value_range or CT_WINDOW) if source.is_ct else source.window or plane.window
    black, white = window or measure_window([sample_values(plane.values)])
    values = np.fmin(np.fmax(plane.values, np.float32(black)), np.float32(white))  # fmax replaces NaN
    pixels = plane.view.show(values)[..., None]
    return fit_array(pixels, Fit(size=fit.size, value_range=(black, white), pad=fit.pad))
