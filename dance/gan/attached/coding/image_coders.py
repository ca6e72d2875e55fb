"""How each kind of image travels under ``codec="auto"``."""

from __future__ import annotations

import math
from operator import le, truediv

from torch import Tensor

from dance.gan.attached.base.codecs import find_least_feedback_bits
from dance.gan.attached.coding.columns import ColumnCodec
from dance.gan.attached.coding.cosine import SAFE_STEP, CosineCodec, Rounding
from dance.gan.attached.coding.forms import add_extremes, decode_to, deflate
from dance.gan.attached.coding.headers import Encoding
from dance.gan.attached.coding.images import (
    Floats,
    has_background,
    measure_ranges,
    measure_rms,
    unify_scales,
    view_as_volumes,
)
from dance.gan.attached.coding.matching import Allowance

_DECODED_MESSAGES = 16  # the sender decodes one in so many, which doubles its time
_STEP_PER_ERROR = 0.95 * math.sqrt(12)  # of rounding to the nearest, with a margin for chance
_SEED_MASK = 0xFFFFFFFF
_MIN_MATCHED_NBYTES = 128  # below this, headers and tables would leave no room for the feedback
_MAX_TRIES = 8
# It aims below the limit by about the difference between two batches, so that the first try usually fits.
_MARGIN_SHARE = 0.05
_MAX_MARGIN_BITS = 0.12
_ACCEPTED_MARGINS = 3  # a result further below the limit is worth another try
_MAX_CHANGE = 16.0
GAIN = 0.5
"""The power of a correction between two batches; at low rates the whole correction would overshoot."""


def predict_step_change(bits: float, wanted_bits: float) -> float:
    """Returns the factor on the steps. Doubling them saves a bit at high rates, and half at low ones."""
    change = (2.0 ** min(bits, 32.0) - 1) / (2.0 ** min(wanted_bits, 32.0) - 1)
    return float(min(max(change, 1 / _MAX_CHANGE), _MAX_CHANGE))


class RateControl:
    """Finds the steps at which images take a given number of bits. A batch starts from the last result."""

    def __init__(self) -> None:
        self._factor = 0.25

    def encode(self, images: Tensor, rounding: Rounding, max_bits: float) -> Encoding | None:
        """Scales the positive steps of a ``rounding`` with bounds. Returns None if no try fits."""
        least_factor = _find_least_factor(rounding)
        margin_bits = min(_MARGIN_SHARE * max_bits, _MAX_MARGIN_BITS)
        fitting_encodings = []
        factor = self._factor
        gain = 1.0
        was_too_large = None
        for _ in range(_MAX_TRIES):
            factor = max(factor, least_factor)
            steps = [factor * step for step in rounding.steps]
            encoding = CosineCodec(rounding._replace(steps=steps)).encode(images)
            if encoding is None:
                break
            bits = 8 * len(encoding.data) / images.numel()
            change = predict_step_change(bits, max_bits - margin_bits)
            is_too_large = bits > max_bits
            if not is_too_large:
                fitting_encodings.append(encoding)
                self._factor = factor * change**GAIN
                if bits >= max_bits - _ACCEPTED_MARGINS * margin_bits or factor == least_factor:
                    break
            if was_too_large not in (None, is_too_large):
                gain /= 2
            was_too_large = is_too_large
            factor *= change**gain
        return max(fitting_encodings, key=lambda encoding: len(encoding.data), default=None)


def _find_least_factor(rounding: Rounding) -> float:
    channels = zip(rounding.steps, rounding.centers, rounding.lows, rounding.highs, strict=True)
    return SAFE_STEP * max(max(high - center, center - low) / step for step, center, low, high in channels)


def measure_errors(encoding: Encoding, images: Tensor) -> Floats:
    """Returns the root mean square error of each channel."""
    errors = decode_to(encoding, images.device).float().sub_(images)
    return measure_rms(errors, unit=max(measure_ranges(errors).widths))


def _propose_rounding(images: Tensor, packets: ColumnCodec) -> Rounding | None:
    """Returns a rounding whose steps are the scales of the channels; None if they have none.

    It keeps the range, so that the output of a sigmoid stays a probability.
    """
    ranges = measure_ranges(images)
    if not ranges.is_finite or not any(ranges.widths):
        return None
    if packets.kind == "feedback":
        scales = unify_scales(measure_rms(images, unit=max(ranges.widths)))
        return Rounding(scales, [0.0] * len(scales), ranges.lows, ranges.highs) if all(scales) else None
    seed = packets.seed & _SEED_MASK
    return Rounding(
        unify_scales(ranges.widths), ranges.centers, ranges.lows, ranges.highs, seed, is_stochastic=True
    )


class ImageStream:
    """The image at one place of repeated messages."""

    def __init__(self) -> None:
        self._rate = RateControl()
        self._num_messages = 0
        self._prefers_cosine = True
        self._num_unmeasured = 0
        self._measured_bits = 0.0

    def note_error(self, encoding: Encoding, images: Tensor) -> None:
        """Adds the error to the header now and then, and whenever the bits have changed by a quarter."""
        bits = 8 * len(encoding.data) / images.numel()
        self._num_unmeasured += 1
        if self._num_unmeasured < _DECODED_MESSAGES and math.isclose(bits, self._measured_bits, rel_tol=0.25):
            return
        self._num_unmeasured = 0
        self._measured_bits = bits
        errors = measure_errors(encoding, images) if images.is_floating_point() else [0.0]
        error = math.hypot(*errors) / math.sqrt(len(errors))
        encoding.header["error"] = float(f"{error:.3g}") if math.isfinite(error) else 0.0  # NaN is exact

    def encode_matched_feedback(self, grad: Tensor, packets: ColumnCodec, bits: float) -> Encoding | None:
        """Spends the link's bits, and most of them on low frequencies."""
        rounding = _propose_rounding(grad, packets)
        if rounding is None:
            return None
        side = math.sqrt(view_as_volumes(grad).shape[2:].numel())
        bits = max(bits, find_least_feedback_bits(side), 8 * _MIN_MATCHED_NBYTES / grad.numel())
        return self._rate.encode(grad, rounding._replace(is_tilted=True), bits)

    def encode_unmatched(self, images: Tensor, packets: ColumnCodec) -> Encoding:
        """Returns the form with the smaller error, in no more bytes than a packet has."""
        is_due = self._num_messages % _DECODED_MESSAGES == 0
        self._num_messages += 1
        rounding = _propose_rounding(images, packets) if is_due or self._prefers_cosine else None
        cosine = None if rounding is None else self._rate.encode(images, rounding, packets.count_bits(images))
        if rounding is None or cosine is None:
            return packets.encode(images)
        if not is_due:
            return cosine
        packet = packets.encode(images)
        cosine_errors = measure_errors(cosine, images)
        packet_errors = measure_errors(packet, images)
        # It must also win relative to each channel's scale, or one of large units would decide alone.
        self._prefers_cosine = all(
            math.hypot(*map(truediv, cosine_errors, units)) < math.hypot(*map(truediv, packet_errors, units))
            for units in (rounding.steps, [1.0] * len(rounding.steps))
        )
        return cosine if self._prefers_cosine else packet


def encode_source(images: Tensor, packets: ColumnCodec) -> Encoding:
    """Returns a source image with at most a packet's error in each channel, so masks stay exact.

    A background or highlights stay flat. The cosine codec alone would spread noise over them.
    """
    packet = packets.encode(images)
    if packet.header["form"] != "ranged":
        return deflate(packet)
    if not has_background(images):
        return _beat_packet(packet, images, keeps_extremes=False) or deflate(packet)
    deflated = deflate(packet)
    return _beat_packet(deflated, images, keeps_extremes=True) or deflated


def _beat_packet(packet: Encoding, images: Tensor, *, keeps_extremes: bool) -> Encoding | None:
    """Returns ``images`` in the cosine codec, if that takes fewer bytes and has no larger errors."""
    errors = measure_errors(packet, images)
    ranges = measure_ranges(images)
    steps = [_STEP_PER_ERROR * error for error in unify_scales(errors)]
    encoding = CosineCodec(Rounding(steps, ranges.centers, ranges.lows, ranges.highs)).encode(images)
    if encoding is not None and keeps_extremes:
        encoding = add_extremes(encoding, images)
    if encoding is None or len(encoding.data) >= len(packet.data):
        return None
    return encoding if all(map(le, measure_errors(encoding, images), errors)) else None


class MatchedSamples:
    """For all samples of one shape, which share the rounding of a step, so that one real batch fits them all.

    Spare bits make the steps finer, but a lack of them never makes the steps coarser than the site allows.
    Otherwise noisy samples would get coarse steps, which hide more noise from the discriminator.
    """

    def __init__(self) -> None:
        self._fineness = 1.0  # the steps, relative to the coarsest
        self._seed = -1
        self._last_bits: float | None = None

    def encode(self, images: Tensor, allowance: Allowance, bits: float, seed: int) -> Encoding | None:
        """``seed`` changes with each step."""
        if seed != self._seed and self._last_bits is not None:
            change = predict_step_change(self._last_bits, bits) ** GAIN if bits > 0 else math.inf
            self._fineness = min(max(self._fineness * change, allowance.least_fineness), 1.0)
        self._seed = seed
        steps = [self._fineness * step for step in allowance.steps]
        rounding = Rounding(
            steps, allowance.centers, seed=seed & _SEED_MASK, is_stochastic=allowance.is_stochastic
        )
        encoding = CosineCodec(rounding).encode(images)
        nbytes = images.nbytes if encoding is None else len(encoding.data)  # an overflow coarsens the steps
        self._last_bits = 8 * nbytes / images.numel()
        return encoding
