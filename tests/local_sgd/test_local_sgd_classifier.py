"""The last layer, fitted to the examples of all ranks, against SciPy with all of them at hand."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
import torch
from processes import run_ranks
from scipy.optimize import minimize
from scipy.special import log_softmax, softmax

from dance.local_sgd import fit_classifier

pytestmark = [pytest.mark.processes, pytest.mark.slow]

CLASSES, INPUTS, STEPS = 4, 6, 60
HELD = {0: (0, 1), 1: (2, 3), 2: ()}  # the classes of each rank; the last has no examples
COUNTS = {0: 90, 1: 40, 2: 0}


def examples(rank: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Features of overlapping classes, of unlike sizes and correlated, as those of a network are."""
    generator = torch.Generator().manual_seed(rank)
    held = torch.tensor(HELD[rank], dtype=torch.long)
    labels = held.repeat_interleave(COUNTS[rank] // 2 if len(held) else 0)
    centres = 0.5 * torch.randn(CLASSES, INPUTS, generator=torch.Generator().manual_seed(9))
    features = centres[labels] + torch.randn(len(labels), INPUTS, generator=generator)
    features[:, 1] += 5 * features[:, 0]
    return features * torch.tensor([1.0, 1.0, 10.0, 0.1, 1.0, 1.0]), labels


def layer(bias: bool) -> torch.nn.Linear:
    torch.manual_seed(0)
    return torch.nn.Linear(INPUTS, CLASSES, bias=bias)


def fit(rank: int) -> dict[tuple[str, bool], np.ndarray]:
    found = {}
    for codec in ("none", "int8"):
        for bias in (False, True):
            last = layer(bias)
            fit_classifier(last, *examples(rank), steps=STEPS, codec=codec)
            parts = [last.weight] + ([last.bias[:, None]] if bias else [])
            found[codec, bias] = torch.cat(parts, 1).detach().numpy()
    return found


@pytest.mark.released
def test_the_loss_is_as_low_as_proved() -> None:
    """After k accelerated steps it is at most the least of loss + |weight - start|^2 / (k + 1)^2.

    The norm is that of the inputs' second moments, whose half bounds the Hessian (Boehning 1992, Beck and
    Teboulle 2009).
    """
    ranks = run_ranks(fit, 3)
    given = [examples(rank) for rank in range(3)]
    labels = torch.cat([each[1] for each in given]).numpy()
    for (codec, bias), weight in ranks[0].items():
        assert all(np.array_equal(rank[codec, bias], weight) for rank in ranks)
        x = torch.cat([each[0] for each in given]).double().numpy()
        if bias:
            x = np.hstack([x, np.ones((len(x), 1))])
        size = np.sqrt((x**2).mean(0))
        x = x / size
        moments = x.T @ x / len(x) + 1e-3 * np.eye(len(size))
        first = layer(bias)
        start = torch.cat([first.weight] + ([first.bias[:, None]] if bias else []), 1).detach().numpy() * size

        def loss(weight: np.ndarray, x: np.ndarray = x) -> float:
            return -float(log_softmax(x @ weight.T, 1)[np.arange(len(x)), labels].mean())

        def bound(
            flat: np.ndarray,
            x: np.ndarray = x,
            moments: np.ndarray = moments,
            start: np.ndarray = start,
            loss: Callable[[np.ndarray], float] = loss,
        ) -> tuple[float, np.ndarray]:
            now = flat.reshape(CLASSES, -1)
            slope = (softmax(x @ now.T, 1) - np.eye(CLASSES)[labels]).T @ x / len(x)
            away = (now - start) @ moments / (STEPS + 1) ** 2
            return loss(now) + float((away * (now - start)).sum()), (slope + 2 * away).ravel()

        best = minimize(bound, start.ravel(), jac=True, method="BFGS")
        assert best.fun < 0.8 * loss(start)  # or the bound would say little
        assert loss(weight * size) <= best.fun, (codec, bias)


def fit_with_narrow_labels(rank: int) -> bool:
    features, labels = examples(rank)
    layers = {dtype: layer(bias=True) for dtype in (torch.int64, torch.int32, torch.uint8)}
    for dtype, last_layer in layers.items():
        fit_classifier(last_layer, features, labels.to(dtype), steps=2)
    return all(torch.equal(last_layer.weight, layers[torch.int64].weight) for last_layer in layers.values())


def test_labels_may_have_any_integer_dtype() -> None:
    assert all(run_ranks(fit_with_narrow_labels, 2))


@pytest.mark.parametrize(
    ("features", "labels", "says"),
    [
        (
            torch.zeros(3, 5),
            torch.zeros(3, dtype=torch.long),
            r"expected features \(examples, 6\), got \(3, 5\)",
        ),
        (torch.zeros(3, 6), torch.zeros(2, dtype=torch.long), "a class for each of 3 examples"),
        (torch.zeros(3, 6), torch.zeros(3), "a class for each of 3 examples, got torch.float32"),
        (torch.zeros(3, 6), torch.tensor([0, 4, 1]), "expected classes below 4"),
    ],
)
def test_what_does_not_fit_is_refused(features: torch.Tensor, labels: torch.Tensor, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        fit_classifier(layer(True), features, labels)
