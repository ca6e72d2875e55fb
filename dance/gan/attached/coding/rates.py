"""`RateControl`: finds the steps at which images take a given number of bits per value."""

from __future__ import annotations

from torch import Tensor

from dance.gan.attached.coding.cosine import SAFE_STEP, CosineCodec, Rounding
from dance.gan.attached.coding.headers import Encoding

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
    """For a sequence of similar batches, each of which starts from the result of the last."""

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
