"""The quick part of the search for faults; ``python -m tests.membership`` runs all of it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import get_args

import pytest

from dance.distributed.members.quorum import Quorum
from dance.synchronous import team
from dance.synchronous.repair import plan_repair

from .oracle import Invariant
from .schedule import Replica
from .simulation import simulate

pytestmark = pytest.mark.medium

_ONCE_FAILED = (4, 24, 55, 611, 706, 826, 1079, 1149, 1943, 3002, 9913)


def _check_seeds(seeds: Iterable[int], replica: Replica = "longest") -> None:
    for seed in seeds:
        outcome = simulate(seed, replica)
        if outcome.violations:
            pytest.fail(str(outcome), pytrace=False)


@pytest.mark.slow
@pytest.mark.parametrize("replica", get_args(Replica))
def test_the_first_schedules_keep_all_invariants(replica: Replica) -> None:
    _check_seeds(range(300), replica)


def test_schedules_that_once_failed_keep_all_invariants() -> None:
    _check_seeds(_ONCE_FAILED)


def test_the_synchronous_program_fits_the_product() -> None:
    """Its stand-ins must follow the product's classes, or the search finds only their faults."""
    _check_seeds(range(5), "synchronous")


def test_a_seed_replays_exactly() -> None:
    traces = [simulate(seed).trace for seed in (1, 2, 1)]
    assert traces[0] == traces[2] != traces[1]


@pytest.mark.slow
def test_the_search_fails_if_a_node_misses_a_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(team, "plan_repair", lambda *args: replace(plan_repair(*args), outcome_donors={}))
    assert any(simulate(seed, "synchronous").violations for seed in range(100))


def test_the_search_fails_if_any_nodes_may_form_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Quorum, "continues", property(lambda quorum: quorum.latest.number > 0))
    monkeypatch.setattr(Quorum, "has_ended", False)
    unbroken = {Invariant.DROPPED, Invariant.RESTART_WAITS, Invariant.NEWER_WORK, Invariant.STAYS_ENDED}
    for seed in range(100):
        unbroken -= simulate(seed).violations.keys()
        if not unbroken:
            break
    assert not unbroken
