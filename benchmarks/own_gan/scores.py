"""Scores of generators that are sampled with `torch.randn` in `eval()` mode."""

from __future__ import annotations

import io
from functools import cached_property
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.own_gan import images
from benchmarks.own_gan.networks import make_gan
from benchmarks.own_gan.outcome import Snapshot
from benchmarks.own_gan.tasks import Task
from dance.base.files import write_atomic
from dance.gan.metrics.judge import Judge

_SAMPLES = 4000
_KID_IMAGES = 200
_CLASSIFIER_STEPS = 1000


@torch.no_grad()
def draw_samples(task: Task, snapshot: Snapshot, seed: int = 0) -> Tensor:
    """Returns equally many samples of each generator, shuffled."""
    gan = make_gan(task, seed)
    gan.g.eval()
    parts = []
    for state in snapshot:
        gan.g.load_state_dict(state)
        parts.append(gan.generate(_SAMPLES // len(snapshot)))
    samples = torch.cat(parts)
    return samples[torch.randperm(len(samples))]


def compute_frechet_distance(first: Tensor, second: Tensor) -> float:
    """Returns the squared distance between normal distributions fitted to two sets of rows."""
    first_covariance = first.double().T.cov()
    second_covariance = second.double().T.cov()
    eigenvalues = torch.linalg.eigvals(first_covariance @ second_covariance).real.clamp(min=0)
    mean_term = (first.mean(0) - second.mean(0)).square().sum()
    return float(mean_term + (first_covariance + second_covariance).trace() - 2 * eigenvalues.sqrt().sum())


def compute_membership_auc(samples: Tensor, members: Tensor, strangers: Tensor) -> float:
    """Returns the probability that a member is closer to its nearest sample than a stranger is."""
    member_distances = torch.cdist(members.flatten(1), samples.flatten(1)).amin(1)
    stranger_distances = torch.cdist(strangers.flatten(1), samples.flatten(1)).amin(1)
    return float((member_distances[:, None] < stranger_distances).float().mean())


class Scorer:
    """Compares samples with the test images. Its classifier is trained once, and kept in ``folder``."""

    def __init__(self, folder: Path) -> None:
        (self._train_images,) = images.divide_train_images(1)
        self._test_images = images.select_test_images()
        self._encoder = _load_classifier(folder / "classifier.pt")[:-1].requires_grad_(False)
        self._test_features = self._encoder(self._test_images)

    def compute_distance(self, samples: Tensor) -> float:
        return compute_frechet_distance(self._encoder(samples), self._test_features)

    def compute_auc(self, samples: Tensor) -> float:
        return compute_membership_auc(samples, self._train_images, self._test_images)

    def compute_kid(self, samples: Tensor) -> float:
        return self._judge.evaluate(samples[:_KID_IMAGES]).kid

    @cached_property
    def _judge(self) -> Judge:
        return Judge(None, self._test_images, count=_KID_IMAGES)


def _load_classifier(path: Path) -> nn.Sequential:
    torch.manual_seed(0)
    layers: list[nn.Module] = [nn.Conv2d(1, 24, 4, 2, 1), nn.ReLU(), nn.Flatten()]
    layers += [nn.Linear(24 * (images.SIDE // 2) ** 2, 64), nn.ReLU(), nn.Linear(64, images.CLASSES)]
    classifier = nn.Sequential(*layers)
    if not path.exists():
        _train_classifier(classifier)
        buffer = io.BytesIO()
        torch.save(classifier.state_dict(), buffer)
        write_atomic(path, buffer.getvalue())
    classifier.load_state_dict(torch.load(path))
    return classifier


def _train_classifier(classifier: nn.Module) -> None:
    inputs, labels = images.load_dataset()
    adam = torch.optim.Adam(classifier.parameters(), 3e-3)
    for rows in torch.randint(len(inputs), (_CLASSIFIER_STEPS, 64)):
        adam.zero_grad()
        torch.autograd.backward(functional.cross_entropy(classifier(inputs[rows]), labels[rows]))
        adam.step()
