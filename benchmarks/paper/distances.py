"""Distances between generated and real images."""

from __future__ import annotations

import hashlib
import io
from functools import cache

import torch
from torch import Tensor, nn
from torch.nn import functional

from dance.base.files import write_atomic
from dance.data.common.download import cache_dir
from dance.gan.common.pretrained import normalize_for_imagenet
from dance.gan.scores.distances import compare_features
from dance.gan.scores.features import check_judge

_KID_SIDE = 56
_BATCH = 100


def compute_frechet_distance(first: Tensor, second: Tensor) -> float:
    """Returns the squared distance between normal distributions fitted to two sets of rows."""
    first_covariance = first.double().T.cov()
    second_covariance = second.double().T.cov()
    eigenvalues = torch.linalg.eigvals(first_covariance @ second_covariance).real.clamp(min=0)
    mean_term = (first.mean(0) - second.mean(0)).square().sum()
    return float(mean_term + (first_covariance + second_covariance).trace() - 2 * eigenvalues.sqrt().sum())


def measure_kid(samples: Tensor, real: Tensor) -> float:
    return compare_features(_extract_real_features(real), _extract_features(samples))["kid"]


def _extract_real_features(pixels: Tensor) -> Tensor:
    path = cache_dir() / "paper" / f"features_{hashlib.sha256(pixels.numpy().tobytes()).hexdigest()[:16]}.pt"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        buffer = io.BytesIO()
        torch.save(_extract_features(pixels), buffer)
        write_atomic(path, buffer.getvalue())
    features: Tensor = torch.load(path)
    return features


@torch.no_grad()
def _extract_features(pixels: Tensor) -> Tensor:
    """Returns DINOv2's features, shuffled, because KID's standard error compares consecutive parts."""
    order = torch.randperm(len(pixels), generator=torch.Generator().manual_seed(0))
    rounded = (127.5 * (pixels[order] + 1)).round() / 127.5 - 1
    features = []
    for batch in torch.split(rounded, _BATCH):
        enlarged = functional.interpolate(batch, (_KID_SIDE, _KID_SIDE), mode="bilinear", antialias=True)
        features.append(_load_dinov2()(pixel_values=normalize_for_imagenet(enlarged)).pooler_output)
    return torch.cat(features)


@cache
def _load_dinov2() -> nn.Module:
    from transformers import Dinov2Model  # every rank imports this module, and transformers loads slowly

    network: nn.Module = Dinov2Model.from_pretrained(check_judge())
    return network.eval()
