"""Averages the second moments of Adam between the sites' discriminators.

Adam divides each gradient by its own recent size. So a site that hardly uses a weight moves it as far as one
that depends on it, and the mean of their changes is mostly noise. With shared second moments, that mean is
close to a step on the data of all sites.

A moment travels in one byte: the exponent of its float32, and the first bit of the mantissa.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_low

import torch
from torch import Tensor

from dance.distributed.pcie import Downloads, upload_tensor
from dance.errors import PeerError
from dance.gan.attached.base import weights
from dance.gan.attached.base.model_set import ModelSet

_STATE_KEY = "exp_avg_sq"  # in Adam, AdamW, NAdam and RAdam
_DROPPED_BITS = 22
_LEAST_CODE = 2 * (127 - 88)  # that of 2^-88, far below the square of any epsilon; the largest is about 2^40
# A site whose moments add up to this many times those of the others, as with unscaled data, stays apart.
_OUTLIER_FACTOR = 16
_MIN_SHARE = 1 / 64  # of a site's own moment, so that no step grows more than eightfold


def pack_moments(models: ModelSet) -> Tensor | None:
    """Returns a byte on the CPU for each trained weight, or None if no optimizer has second moments."""
    moments = _list_moments(models)
    if moments is None:
        return None
    codes = _encode(weights.flatten(moments))
    return Downloads(tensors=[codes]).get_tensor(codes)


def check_moments(codes: Tensor, numel: int, sender: int) -> None:
    """Raises PeerError unless ``codes`` may be a result of `pack_moments` for ``numel`` weights."""
    if codes.dtype != torch.uint8 or codes.shape != (numel,):
        raise PeerError(f"node {sender} sent an invalid message: expected {numel} bytes of second moments")


def average_moments(site_codes: Sequence[Tensor]) -> Tensor:
    """Returns the packed mean of the sites' packed moments, without the outliers."""
    host_codes = [codes.cpu() for codes in site_codes]
    totals = [float(_decode(codes).sum()) for codes in host_codes]
    limit = _OUTLIER_FACTOR * median_low(totals)
    usual_codes = [codes for codes, total in zip(host_codes, totals, strict=True) if total <= limit]
    mean = torch.zeros(len(host_codes[0]), dtype=torch.float32, device="cpu")
    for codes in usual_codes:
        mean.add_(_decode(codes))
    return _encode(mean / len(usual_codes))


def adopt_moments(models: ModelSet, codes: Tensor) -> None:
    """Gives the optimizers a result of `average_moments`."""
    moments = _list_moments(models)
    if moments is None:
        return
    local_moments = weights.flatten(moments)
    shared_moments = _decode(upload_tensor(codes.cpu(), local_moments.device))
    is_usual = local_moments.sum() <= _OUTLIER_FACTOR * shared_moments.sum()
    new_moments = torch.maximum(shared_moments, _MIN_SHARE * local_moments)
    weights.assign(moments, torch.where(is_usual, new_moments, local_moments))


def _list_moments(models: ModelSet) -> list[Tensor] | None:
    """Returns the moments of each trained parameter, or new zeros; None if no parameter has any."""
    moments = {}
    for optimizer in models.optimizers:
        for parameter, state in optimizer.state.items():
            moment = state.get(_STATE_KEY) if isinstance(state, dict) else None
            if type(moment) is Tensor and moment.is_floating_point() and moment.shape == parameter.shape:
                moments[parameter] = moment
    if not moments:
        return None
    parameters = models.trained_parameters()
    return [moments[param] if param in moments else torch.zeros_like(param) for param in parameters]


def _encode(moments: Tensor) -> Tensor:
    bits = moments.nan_to_num(nan=0.0, posinf=0.0).view(torch.int32)
    codes = ((bits >> (_DROPPED_BITS - 1)) + 1) >> 1  # rounds to the nearest
    return (codes - _LEAST_CODE).clamp(0, 255).to(torch.uint8)


def _decode(codes: Tensor) -> Tensor:
    return ((codes.to(torch.int32) + _LEAST_CODE) << _DROPPED_BITS).view(torch.float32)
