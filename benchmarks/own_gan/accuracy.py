"""The accuracy on real test images of classifiers that have learned from other images."""

from __future__ import annotations

import warnings

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.own_gan.images import Images
from benchmarks.own_gan.networks import CLASSES
from dance.gan.builtin.metrics.network import fit

_STEPS = 500
_BATCH = 64
_LEARNING_RATE = 0.005


def measure_accuracies(train: Images, test: Images) -> dict[str, float]:
    """Returns percentages for images of 32 grey pixels."""
    torch.manual_seed(0)
    mlp = nn.Sequential(nn.Flatten(), nn.Linear(32 * 32, 100), nn.ReLU(), nn.Linear(100, CLASSES))
    cnn = _make_cnn(32)
    predictions = {
        "logistic": _predict_by_regression(train, test.pixels),
        "mlp": _predict_by_network(mlp, train, test.pixels),
        "cnn": _predict_by_network(cnn, train, test.pixels),
    }
    return {name: _compute_percent(labels, test) for name, labels in predictions.items()}


def measure_cnn_accuracy(train: Images, test: Images) -> float:
    """Returns a percentage, for grey images."""
    torch.manual_seed(0)
    cnn = _make_cnn(test.pixels.shape[-1])
    return _compute_percent(_predict_by_network(cnn, train, test.pixels), test)


def _make_cnn(side: int) -> nn.Module:
    convolutions = [nn.Conv2d(1, 16, 4, 2, 1), nn.ReLU(), nn.Conv2d(16, 32, 4, 2, 1), nn.ReLU()]
    return nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(32 * (side // 4) ** 2, CLASSES))


def _compute_percent(labels: Tensor, test: Images) -> float:
    return 100 * float((labels == test.conditions).double().mean())


def _predict_by_regression(train: Images, pixels: Tensor) -> Tensor:
    """scikit-learn's logistic regression with its defaults, which include a limit of 100 iterations."""
    from sklearn.exceptions import ConvergenceWarning  # every rank imports this module
    from sklearn.linear_model import LogisticRegression

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ConvergenceWarning)
        regression = LogisticRegression().fit(_rescale(train.pixels).flatten(1), train.conditions)
    return torch.from_numpy(regression.predict(_rescale(pixels).flatten(1)))


def _predict_by_network(network: nn.Module, train: Images, pixels: Tensor) -> Tensor:
    batches = (train.draw(_BATCH) for _ in range(_STEPS))
    losses = (functional.cross_entropy(network(_rescale(each.pixels)), each.conditions) for each in batches)
    fit(network, losses, _STEPS, _LEARNING_RATE)
    return torch.cat([network(_rescale(batch)).argmax(1) for batch in torch.split(pixels, _BATCH)])


def _rescale(pixels: Tensor) -> Tensor:
    return (pixels + 1) / 2
