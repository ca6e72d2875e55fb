"""Scores of generators that are sampled with `torch.randn` in `eval()` mode, against held-out images."""

from __future__ import annotations

import hashlib
import io
from functools import cache

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.own_gan import images
from benchmarks.own_gan.gans import make_gan
from benchmarks.own_gan.outcome import Snapshot
from benchmarks.own_gan.tasks import Task
from dance.base.files import write_atomic
from dance.data import cache_dir
from dance.gan.builtin.metrics.network import FeatureNetwork, cached_network, features_of, photograph_network
from dance.gan.common.dinov2 import check_judge
from dance.gan.common.pretrained import normalize_for_imagenet
from dance.gan.common.scores import compare_features

_KID_IMAGES = 1000
_KID_SIDE = 56
_BATCH = 100


@torch.no_grad()
def draw_samples(task: Task, snapshot: Snapshot, conditions: Tensor) -> Tensor:
    """Returns a sample for each condition. Several generators each take their part, as their sites did."""
    gan = make_gan(task, seed=0)
    gan.g.eval()
    samples: list[Tensor] = []
    for state, part in zip(snapshot, conditions.tensor_split(len(snapshot)), strict=True):
        gan.g.load_state_dict(state)
        samples += map(gan.generate, torch.split(part, _BATCH))
    return torch.cat(samples).contiguous()


def compute_frechet_distance(first: Tensor, second: Tensor) -> float:
    """Returns the squared distance between normal distributions fitted to two sets of rows."""
    first_covariance = first.double().T.cov()
    second_covariance = second.double().T.cov()
    eigenvalues = torch.linalg.eigvals(first_covariance @ second_covariance).real.clamp(min=0)
    mean_term = (first.mean(0) - second.mean(0)).square().sum()
    return float(mean_term + (first_covariance + second_covariance).trace() - 2 * eigenvalues.sqrt().sum())


def score_samples(task: Task, snapshots: list[Snapshot]) -> dict[str, float]:
    """Returns KID for the last snapshot, and the mean distance of all but the first, since GANs swing."""
    test = images.load_test_images(task)
    network = _load_feature_network(task.data)
    real_features = features_of(network, _remove_padding(task, test.pixels))
    distances = []
    for snapshot in snapshots:
        samples = draw_samples(task, snapshot, test.conditions)
        features = features_of(network, _remove_padding(task, samples))
        distances.append(compute_frechet_distance(features, real_features))
    halfway, *late = distances
    scores = {"distance": sum(late) / len(late), "halfway_distance": halfway}
    if task.network == "pix2pix":
        scores["error"] = float(functional.l1_loss(samples, test.pixels))
    return scores | _compute_kid(samples, test.pixels)


def _remove_padding(task: Task, pixels: Tensor) -> Tensor:
    """The classifier of digits takes 28 pixels per side."""
    return pixels[..., 2:-2, 2:-2] if task.data == "mnist-padded" else pixels


def _compute_kid(samples: Tensor, real: Tensor) -> dict[str, float]:
    """Where there are enough, the two sets take alternate rows, so that no sample meets its own target."""
    stride = len(real) // _KID_IMAGES
    real_features = _extract_real_features(real[::stride])
    scores = compare_features(real_features, _extract_features(samples[stride - 1 :: stride]))
    return {"kid": scores["kid"], "kid_error": scores["kid_error"]}


def measure_kid(samples: Tensor, real: Tensor) -> float:
    return compare_features(_extract_real_features(real), _extract_features(samples))["kid"]


def _extract_real_features(pixels: Tensor) -> Tensor:
    path = (
        cache_dir() / "own_gan" / f"features_{hashlib.sha256(pixels.numpy().tobytes()).hexdigest()[:16]}.pt"
    )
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


@cache
def _load_feature_network(data: str) -> FeatureNetwork:
    """Returns a classifier that ships with dance."""
    if data == "flowers":
        return photograph_network()
    name = "mnist" if data.startswith("mnist") else "fashion-mnist"
    network, _ = cached_network(images.load_dataset(name), seed=0, folder=None, on_training=None)
    return network
