"""`AttachedGan.match` at a site: rounds real images as the samples were, and allows coarse samples in return.

Real images and samples are paired by their shape without the batch.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, MutableMapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from operator import is_, mul, truediv
from statistics import fmean, median_low
from typing import NamedTuple

import torch
from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from dance.base.records import convert
from dance.gan.attached.base.codecs import COARSEST_NEAREST_STEP, COARSEST_STEP, FINEST_STEP, Tolerance
from dance.gan.attached.base.role import Notices
from dance.gan.attached.coding.columns import ColumnCodec
from dance.gan.attached.coding.cosine import CosineCodec
from dance.gan.attached.coding.forms import decode_to
from dance.gan.attached.coding.headers import Encoding
from dance.gan.attached.coding.images import (
    Floats,
    Ranges,
    Shape,
    has_image_shape,
    measure_ranges,
    measure_spreads,
    unify_scales,
)
from dance.gan.common import trees

MAX_SHAPES = 32
_MEASURE_STEPS = 8  # after so many first batches, one in so many is measured, since that waits for a GPU
_MEMORY_BATCHES = 8
_OUTLIER_RATIO = 4.0
_NOISE_STEPS = 4.0  # no pixel of a sample is rounded by more steps
_ROUNDING = 1e-6  # a channel that varies by a smaller share of its value is constant
_STEP_PER_MAX_ERROR = 2.0  # stochastic rounding has a standard deviation of at most half a step
_MIN_NEWS = 0.1  # the relative change of a step that is worth a message


class Allowance(NamedTuple):
    """The coarsest rounding that a site accepts for samples of one shape."""

    steps: Floats
    centers: Floats
    least_fineness: float  # the share of these steps that is as fine as int8
    has_max_error: bool
    is_stochastic: bool

    def resembles(self, other: Allowance) -> bool:
        """Returns whether this one may stand for ``other``."""
        most = 1.0 if other.has_max_error else 1 + _MIN_NEWS
        ratios = [step / other_step for step, other_step in zip(self.steps, other.steps, strict=True)]
        is_same_kind = (self.has_max_error, self.is_stochastic) == (other.has_max_error, other.is_stochastic)
        return is_same_kind and all(1 - _MIN_NEWS <= ratio <= most for ratio in ratios)


def read_allowances(rows: object) -> dict[Shape, Allowance]:
    """Returns a peer's allowances, from pairs. Raises ValueError; the core checks the numbers' range."""
    allowances = dict(convert(rows, list[tuple[Shape, Allowance]]))
    if len(allowances) > MAX_SHAPES:
        raise ValueError(f"it matches {len(allowances)} shapes of images, and the limit is {MAX_SHAPES}")
    return allowances


class _RealImages:
    """The moving statistics of one tensor that a script matches in each step."""

    def __init__(self) -> None:
        self.tolerance = Tolerance()
        self.spreads: Floats = ()
        self.widths: Floats = ()
        self.centers: Floats = ()
        self._recent: deque[tuple[Floats, Floats, Floats]] = deque()  # of those three
        self._sample_ranges: deque[Ranges] = deque(maxlen=_MEMORY_BATCHES)
        self._last_content: object = None  # the latest of them that counts only thanks to the samples
        self._num_batches = 0

    def observe(self, images: Tensor, measure_samples: Callable[[], Ranges | None]) -> None:
        self._num_batches += 1
        if self._num_batches > _MEASURE_STEPS and self._num_batches % _MEASURE_STEPS:
            return
        ranges = measure_ranges(images)
        spreads = measure_spreads(images, unit=max(ranges.widths))
        if not ranges.is_finite or not math.isfinite(sum(spreads)):
            return
        varies = [
            width > _ROUNDING * abs(center)
            for width, center in zip(ranges.widths, ranges.centers, strict=True)
        ]
        spreads = unify_scales(list(map(mul, spreads, varies)))
        if not all(spreads):
            return
        if len(self._recent) == _MEMORY_BATCHES:
            del self._recent[1 if self._recent[0] is self._last_content else 0]
        self._recent.append((spreads, unify_scales(list(map(mul, ranges.widths, varies))), ranges.centers))
        typical = self._list_typical(measure_samples)
        self.spreads, self.widths, self.centers = map(
            partial(_reduce_columns, fmean), zip(*typical, strict=True)
        )

    def _list_typical(
        self, measure_samples: Callable[[], Ranges | None]
    ) -> list[tuple[Floats, Floats, Floats]]:
        """Leaves out the batches in which extreme values have greatly widened a channel.

        Where most images are empty, those values are the content. The samples then have such a range too.
        """
        usual_widths = _reduce_columns(median_low, [widths for _, widths, _ in self._recent])
        excesses = [max(map(truediv, widths, usual_widths)) for _, widths, _ in self._recent]
        _, _, usual_centers = self._recent[excesses.index(min(excesses))]
        limit = max(_OUTLIER_RATIO, min(excesses))
        if max(excesses) <= limit:
            self._sample_ranges.clear()
        elif ranges := measure_samples():
            self._sample_ranges.append(ranges)
        typical = []
        self._last_content = None
        for batch, excess in zip(self._recent, excesses, strict=True):
            if excess <= limit:
                typical.append(batch)
            elif any(_suits(ranges, batch[1], usual_widths, usual_centers) for ranges in self._sample_ranges):
                typical.append(batch)
                self._last_content = batch
        return typical


def _suits(samples: Ranges, widths: Floats, usual_widths: Floats, usual_centers: Floats) -> bool:
    """Returns whether the samples' width is nearer, as a ratio, to each extreme one than to the usual one."""
    channels = zip(samples.lows, samples.highs, widths, usual_widths, usual_centers, strict=True)
    return all(
        2 * max(high - center, center - low) >= math.sqrt(width * usual_width)
        for low, high, width, usual_width, center in channels
        if width > _OUTLIER_RATIO * usual_width
    )


def _reduce_columns(reduce: Callable[[Floats], float], rows: Sequence[Floats]) -> Floats:
    return [reduce(column) for column in zip(*rows, strict=True)]


def _make_allowance(reals: Sequence[_RealImages]) -> Allowance:
    """The tensor of the smallest units decides, since all share one rounding."""
    max_step = _STEP_PER_MAX_ERROR * min(real.tolerance.max_error for real in reals)
    spreads = map(min, zip(*(real.spreads for real in reals), strict=True))
    widths = map(min, zip(*(real.widths for real in reals), strict=True))
    is_stochastic = any(real.tolerance.is_stochastic for real in reals)
    coarsest_step = COARSEST_STEP if is_stochastic else COARSEST_NEAREST_STEP
    steps = [min(coarsest_step * spread, max_step) for spread in spreads]
    fineness = min(FINEST_STEP * width / step for width, step in zip(widths, steps, strict=True))
    return Allowance(steps, reals[0].centers, fineness, math.isfinite(max_step), is_stochastic)


def _recover_codec(samples: Encoding) -> CosineCodec | ColumnCodec | None:
    return (CosineCodec if samples.header["form"] == "cosine" else ColumnCodec).recover(samples)


@dataclass
class _Outputs:
    """The generator's latest outputs of one shape, and the real images for them."""

    encodings: list[Encoding] = field(default_factory=list)
    dtype: torch.dtype = torch.float32
    reals: list[_RealImages] = field(default_factory=list)
    samples: list[Tensor] = field(default_factory=list)  # while the script matches them

    def measure_samples(self, index: int) -> Ranges | None:
        """Leaves out what the rounding may have added, or coarse steps would justify themselves."""
        if not self.samples:
            return None
        index = min(index, len(self.samples) - 1)
        ranges = measure_ranges(self.samples[index])
        encoding = self.encodings[index]
        if encoding.header["form"] == "cosine":
            ranges = ranges.narrow([_NOISE_STEPS * x for x in CosineCodec.recover(encoding).rounding.steps])
        return ranges if ranges.is_finite else None


class Matcher:
    """Samples may be coarse while the script matches as many tensors of their shape as one call returns."""

    def __init__(self) -> None:
        self.allowances: dict[Shape, Allowance] = {}
        # Of the samples that wait for their step.
        self._encodings: MutableMapping[Tensor, Encoding] = WeakTensorKeyDictionary()
        self._outputs: dict[Shape, _Outputs] = {}  # the most recent shape is last
        self._num_matches = Counter[Shape]()  # in this step, for each shape that has occurred in it
        self._notices = Notices()

    def record(self, tensors: Sequence[Tensor], encodings: Sequence[Encoding]) -> None:
        """Notes how the samples among the ``tensors`` of a message have arrived."""
        for tensor, encoding in zip(tensors, encodings, strict=True):
            if encoding.header.get("kind") in ("image", "sample") and tensor.is_floating_point():
                self._encodings[tensor] = encoding

    def adopt(self, tensors: Sequence[Tensor]) -> None:
        """Notes that the script gets the outputs of a call. Those of a validation were not recorded."""
        encodings_by_shape: dict[Shape, list[Encoding]] = {}
        for tensor in tensors:
            encoding = self._encodings.pop(tensor, None)
            if encoding is None:
                continue
            shape = tuple(tensor.shape[1:])
            outputs = self._outputs.pop(shape, _Outputs())
            outputs.dtype = tensor.dtype
            outputs.encodings = encodings_by_shape.setdefault(shape, [])
            if outputs.reals:
                outputs.samples[len(outputs.encodings) :] = [tensor.detach()]
            outputs.encodings.append(encoding)
            self._outputs[shape] = outputs
            self._num_matches.setdefault(shape, 0)
        for shape in list(self._outputs)[:-MAX_SHAPES]:
            del self._outputs[shape]
            self.allowances.pop(shape, None)

    def end_step(self) -> None:
        """Withdraws the allowances that the script has not used."""
        for shape, count in self._num_matches.items():
            num_outputs = len(self._outputs[shape].encodings) if shape in self._outputs else 0
            if count < num_outputs:
                self.allowances.pop(shape, None)
            if 0 < count < num_outputs:
                self._notices.log_once(
                    "count",
                    f"gan.match got {count} of the shape {shape}, but the generator returns {num_outputs}, "
                    "so they stay fine; pass it a real batch for each, as in gan.match([real, real])",
                )
        for shape, outputs in self._outputs.items():
            if not self._num_matches[shape]:
                outputs.samples.clear()
        self._num_matches.clear()

    def match(self, real: object, tolerance: Tolerance) -> object:
        structure, tensors = trees.split(real)
        if self._outputs and not any(tensor.shape[1:] in self._outputs for tensor in tensors):
            self._notices.log_once(
                "shapes",
                f"gan.match got the shapes {[tuple(tensor.shape) for tensor in tensors]}, but a sample has "
                f"one of {list(self._outputs)}, so nothing is matched; call it after the generator, with "
                "real images of the samples' size",
            )
        results = [self._match_tensor(tensor, tolerance) for tensor in tensors]
        return real if all(map(is_, results, tensors)) else trees.join(structure, results)

    def _match_tensor(self, real: Tensor, tolerance: Tolerance) -> Tensor:
        shape = tuple(real.shape[1:])
        if shape not in self._outputs or not real.is_floating_point() or not real.numel():
            return real
        if has_image_shape(real.shape):
            self._allow(real.detach(), tolerance)
        outputs = self._outputs[shape]
        codec, *other_codecs = map(_recover_codec, outputs.encodings)
        if codec is None or any(other != codec for other in other_codecs):
            return real
        values = real.detach().to(outputs.dtype)
        rounded = (
            codec.round(values)
            if isinstance(codec, CosineCodec)
            else decode_to(codec.encode(values), real.device)
        )
        rounded = rounded.to(real.dtype)
        return rounded + (real - real.detach()) if real.requires_grad else rounded

    def _allow(self, real: Tensor, tolerance: Tolerance) -> None:
        shape = tuple(real.shape[1:])
        outputs = self._outputs[shape]
        index = self._num_matches[shape]
        self._num_matches[shape] += 1
        if index == len(outputs.reals):
            outputs.reals.append(_RealImages())
        outputs.reals[index].tolerance = tolerance
        outputs.reals[index].observe(real, partial(outputs.measure_samples, index))
        measured_reals = [images for images in outputs.reals if images.spreads]
        if min(index + 1, len(measured_reals)) >= len(outputs.encodings):
            allowance = _make_allowance(measured_reals)
            if shape not in self.allowances or not self.allowances[shape].resembles(allowance):
                self.allowances[shape] = allowance
