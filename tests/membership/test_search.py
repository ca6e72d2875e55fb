"""The quick part of the search for faults; ``python -m tests.membership`` runs all of it."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from dance.distributed.members.quorum import Quorum

from .oracle import Invariant
from .simulation import simulate

pytestmark = pytest.mark.medium

_ONCE_FAILED = (4, 24, 55, 611, 706, 826, 1079, 1149, 1943, 3002, 9913)


def _check_seeds(seeds: Iterable[int]) -> None:
    for seed in seeds:
        outcome = simulate(seed)
        if outcome.violations:
            pytest.fail(str(outcome), pytrace=False)


@pytest.mark.slow
def test_the_first_schedules_keep_all_invariants() -> None:
    _check_seeds(range(300))


def test_schedules_that_once_failed_keep_all_invariants() -> None:
    _check_seeds(_ONCE_FAILED)


def test_a_seed_replays_exactly() -> None:
    traces = [simulate(seed).trace for seed in (1, 2, 1)]
    assert traces[0] == traces[2] != traces[1]


def test_the_search_fails_if_any_nodes_may_form_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Quorum, "continues", property(lambda quorum: quorum.latest.number > 0))
    monkeypatch.setattr(Quorum, "has_ended", False)
    unbroken = {Invariant.DROPPED, Invariant.RESTART_WAITS, Invariant.NEWER_WORK, Invariant.STAYS_ENDED}
    for seed in range(100):
        unbroken -= simulate(seed).violations.keys()
        if not unbroken:
            break
    assert not unbroken
