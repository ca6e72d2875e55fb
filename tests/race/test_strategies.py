"""Each strategy of the race against its published recurrence, written out in float64, or against `LocalSGD`.

Strategies get random gradients or moves of about 1 an element. Without its core idea (a momentum, error
feedback, a pull, a warm start) a strategy is off by 0.01 or more after the second round.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pytest
import torch
from processes import run_ranks
from scipy.fft import dct, idct
from torch import Tensor, nn

import dance
from benchmarks.race import Link, Strategy, Workers
from benchmarks.race import strategies as known
from benchmarks.race.strategy import Muon
from benchmarks.race.sweep import tuned, with_settings
from dance.local_sgd import LocalSGD

ROUNDS = 5
SHAPES = ((40, 30), (40,), (24, 40), (24,), (8, 24), (8,))
NUMEL = sum(map(math.prod, SHAPES))
ATOL = 1e-4  # 50 roundings in float32 of values below 32


class Recording(Link):
    """Keeps the partners of the last swap."""

    def swap(self, rows: Tensor, partners: Sequence[int], codec: str = "none") -> Tensor:
        self.partners = [*partners]
        return super().swap(rows, partners, codec)


def workers_of(count: int) -> Workers:
    """Workers with the parameters `SHAPES`, all zero."""
    workers = Workers(nn.Sequential(nn.Linear(30, 40), nn.Linear(40, 24), nn.Linear(24, 8)), count)
    workers.weights.detach().zero_()
    return workers


def started(strategy: Strategy, count: int, total: int) -> tuple[Tensor, Recording]:
    workers = workers_of(count)
    link = Recording(count, mbps=1.0, latency_ms=0.0, step_ms=1.0, total=total)
    with torch.no_grad():
        strategy.start(workers, link)
    return workers.weights.detach(), link


def noise(count: int, seed: int) -> Tensor:
    return torch.randn(count, NUMEL, generator=torch.Generator().manual_seed(seed))


def parts(rows: Any) -> list[Any]:
    """Views of the parameters in ``rows``, each with the workers as its first dimension."""
    pieces = np.split(rows, np.cumsum([*map(math.prod, SHAPES)])[:-1], axis=1)
    return [piece.reshape(-1, *shape) for piece, shape in zip(pieces, SHAPES, strict=True)]


def gradients(strategy: Strategy, link: Link) -> Iterator[tuple[Any, Any]]:
    """Yields for each step the gradients of all workers, and what the strategy hands to the optimizer."""
    for step in range(link.total):
        rows = noise(link.workers, step)
        given = rows.double().numpy()
        link.compute()
        strategy.after_backward(rows, link)
        yield given, rows.numpy()


def rounds(strategy: Strategy, weights: Tensor, link: Link, every: int) -> Iterator[Any]:
    """Moves the workers in every step; yields after ``every`` steps by how much each has moved in them."""
    for first in range(0, link.total, every):
        moved = np.zeros(weights.shape)
        for step in range(first, first + every):
            move = noise(link.workers, step) / every**0.5
            weights += move
            moved += move.numpy()
            link.compute()
            strategy.after_step(weights, link)
        yield moved


def assert_rows(rows: Any, expected: Any, atol: float = ATOL) -> None:
    np.testing.assert_allclose(rows, np.broadcast_to(expected, rows.shape), rtol=0, atol=atol)


def largest(rows: Any, count: int) -> Any:
    """Zeroes all but the ``count`` largest magnitudes along the last axis."""
    return np.where(np.abs(rows) >= np.sort(np.abs(rows))[..., -count, None], rows, 0.0)


def test_ddp_hands_on_the_mean() -> None:
    strategy = known.Ddp()
    for given, handed in gradients(strategy, started(strategy, 4, ROUNDS)[1]):
        assert_rows(handed, given.mean(0))


def test_ddp_int8_does_not_add_up_its_errors() -> None:
    """With feedback the sum misses only the last residuals: less than a level, at most 6 / 127 here.

    Without, errors of 0.005 add up over 400 steps to 0.1, and three times that at the worst element.
    """
    strategy = known.DdpInt8()
    _, link = started(strategy, 2, 400)
    missing = sum(given.mean(0) - handed for given, handed in gradients(strategy, link))
    assert_rows(missing, 0.0, atol=6 / 127)
    assert link.bytes_sent < 400 * 1.1 * NUMEL


def test_ddp_top_k_is_sgd_with_memory() -> None:
    """Stich et al. 2018, algorithm 1."""
    strategy, memory = known.DdpTopK(), 0.0
    for given, handed in gradients(strategy, started(strategy, 2, ROUNDS)[1]):
        sent = largest(memory + given, math.ceil(NUMEL / 100))
        memory = memory + given - sent
        assert_rows(handed, sent.mean(0))


def test_powersgd_is_one_warm_power_iteration_with_feedback() -> None:
    """Vogels et al. 2019, algorithms 1 and 2: the mean is projected on the span of M Q.

    Sums of 40 products and a factorisation round some ten times more than `ATOL` allows for.
    """
    strategy = known.PowerSgd()
    _, link = started(strategy, 4, ROUNDS)
    right, error = [each.double().numpy() for each in strategy.right], np.zeros(NUMEL)
    for given, handed in gradients(strategy, link):
        owed = error + given.mean(0, keepdims=True)
        sent = owed.copy()
        for k, (matrix,) in enumerate(parts(sent)[::2]):
            basis = np.linalg.svd(matrix @ right[k], full_matrices=False)[0]
            right[k] = matrix.T @ basis
            matrix[:] = basis @ right[k].T
        error = owed - sent
        assert_rows(handed, sent, atol=10 * ATOL)


def test_demo_sends_the_largest_cosines_of_its_momentum() -> None:
    """Peng et al. 2024, algorithm 1, with 4 coefficients for each chunk of 64."""
    strategy, momentum = with_settings(known.DeMo, {"decay": 0.9}), 0.0
    for given, handed in gradients(strategy, started(strategy, 2, ROUNDS)[1]):
        momentum = 0.9 * momentum + np.pad(given, [(0, 0), (0, -NUMEL % 64)]).reshape(2, -1, 64)
        fast = idct(largest(dct(momentum, norm="ortho"), 4), norm="ortho")
        momentum -= fast
        assert_rows(handed, fast.mean(0).ravel()[:NUMEL])


def test_averaging_goes_on_from_the_mean() -> None:
    strategy, mean = known.Averaging(), 0.0
    weights, link = started(strategy, 4, 20 * ROUNDS)
    for moved in rounds(strategy, weights, link, 20):
        mean = mean + moved.mean(0)
        assert_rows(weights, mean)


def test_averaged_once_sends_one_message_at_the_end() -> None:
    strategy, own = known.AveragedOnce(), 0.0
    weights, link = started(strategy, 2, ROUNDS)
    for moved in rounds(strategy, weights, link, 1):
        own = own + moved
        if link.steps < ROUNDS:
            assert_rows(weights, own)
            assert link.bytes_sent == 0
    assert_rows(weights, np.mean(own, 0), atol=np.abs(own).max() / 127)  # half a level in each of two hops
    assert NUMEL < link.bytes_sent < 1.1 * NUMEL


def test_diloco_is_torchs_nesterov_sgd_on_the_mean_change() -> None:
    """Douillard et al. 2023, algorithm 1."""
    strategy, outer = known.DiLoCo(), torch.zeros(NUMEL, dtype=torch.float64)
    optimizer = torch.optim.SGD([outer], 0.7, momentum=0.9, nesterov=True)
    weights, link = started(strategy, 4, 20 * ROUNDS)
    for moved in rounds(strategy, weights, link, 20):
        outer.grad = torch.from_numpy(-moved.mean(0))
        optimizer.step()
        assert_rows(weights, outer)
        assert_rows(strategy.result(weights), outer)


def test_noloco_pulls_random_pairs_together() -> None:
    """Kolehmainen et al. 2025: d = alpha d + beta (the pair's mean change) - gamma (start - the pair's)."""
    strategy, pairings = known.NoLoCo(), set()
    weights, link = started(strategy, 4, 20 * ROUNDS)
    starts, steps = np.zeros((2, 4, NUMEL))
    for moved in rounds(strategy, weights, link, 20):
        pairings.add(tuple(link.partners))
        for one, other in enumerate(link.partners):
            assert one != other
            assert link.partners[other] == one
            apart = starts[one] - starts[[one, other]].mean(0)
            steps[one] = 0.5 * steps[one] + 0.7 * moved[[one, other]].mean(0) - 1.1 * 0.5**0.5 * apart
        starts += steps
        assert_rows(weights, starts)
    assert len(pairings) > 1


def test_sparseloco_sends_from_a_decaying_error() -> None:
    """Sarfi et al. 2025, algorithm 1; the codec has its own oracle in tests/reference."""
    strategy, error, common = with_settings(known.SparseLoCo, {"outer_rate": 0.7}), 0.0, 0.0
    weights, link = started(strategy, 2, 20 * ROUNDS)
    codec = "topk:ratio=0.015625,scope=block,block=4096,values=int2"
    for moved in rounds(strategy, weights, link, 20):
        error = 0.95 * error - moved
        sent = np.stack([dance.decode(dance.encode(row.astype(np.float32), codec)) for row in error])
        error -= sent
        common = common - 0.7 * sent.mean(0)
        assert_rows(weights, common)


def real_local_sgd(rank: int, every: int, codec: str) -> Any:
    weight = torch.zeros(NUMEL)
    local = LocalSGD({"w": weight}, every=every, codec=codec)
    for step in range(every * ROUNDS):
        weight += noise(3, step)[rank] / every**0.5
        local.step()
    return weight.numpy()


@pytest.mark.processes
def test_dance_is_local_sgd_of_real_processes() -> None:
    """With the sparse codec of the digits, so that feedback, decay, the longer step and two hops count."""
    strategy = tuned(known.Dance, "digits")
    assert isinstance(strategy, known.Dance)
    weights, link = started(strategy, 3, strategy.every * ROUNDS)
    for _ in rounds(strategy, weights, link, strategy.every):
        pass
    assert_rows(weights, np.stack(run_ranks(real_local_sgd, 3, strategy.every, strategy.codec)))


def test_dance_rarely_trains_alone_in_the_last_quarter() -> None:
    strategy, own = with_settings(known.DanceRarely, {"every": 2, "codec": "none"}), 0.0
    weights, link = started(strategy, 4, 8)
    for moved in rounds(strategy, weights, link, 2):
        own = own + (moved.mean(0) if link.steps <= 6 else moved)
        assert_rows(weights, own)
    assert_rows(strategy.result(weights), np.asarray(own)[0])


@pytest.mark.parametrize("distinct", [3, 1], ids=["own gradients", "equal gradients"])
def test_muon_maps_the_singular_values_of_its_momentum(distinct: int) -> None:
    """Jordan et al. 2024 by a singular value decomposition; vectors and the last matrix follow torch's AdamW.

    Five iterations multiply a rounding error by at most 3.45 ** 5 = 490, which is within `ATOL`.
    """
    workers, rate = workers_of(3), 0.5
    optimizer = Muon(workers.weights, workers, rate)
    plain = torch.zeros(3, NUMEL, dtype=torch.float64)
    adamw = torch.optim.AdamW([plain], rate, betas=(0.9, 0.99), weight_decay=0.01)
    expected, momentum = np.zeros((2, 3, NUMEL))
    for step in range(ROUNDS):
        workers.weights.grad = noise(distinct, step).expand(3, -1).clone()
        plain.grad = workers.weights.grad.double()
        optimizer.step()
        adamw.step()
        momentum = 0.9 * momentum + plain.grad.numpy()
        nesterov = parts(plain.grad.numpy() + 0.9 * momentum)
        for k, (own, other) in enumerate(zip(parts(expected), parts(plain.numpy()), strict=True)):
            if k not in (0, 2):
                own[:] = other
                continue
            left, values, right = np.linalg.svd(nesterov[k], full_matrices=False)
            values /= np.linalg.norm(values, axis=1, keepdims=True)
            for _ in range(5):
                values = 3.4445 * values - 4.7750 * values**3 + 2.0315 * values**5
            own -= rate * (0.01 * own + 0.2 * max(SHAPES[k]) ** 0.5 * (left * values[:, None]) @ right)
        assert_rows(workers.weights.detach(), expected)
