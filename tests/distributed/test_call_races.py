"""Results do not depend on which thread of a call is ahead."""

from __future__ import annotations

import threading

import pytest
import torch
import torch.distributed as dist
from processes import run_once

import dance.distributed as dd
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.work import Work

NUMEL = 20_000


def test_result_is_available_while_callbacks_of_the_future_run():
    grad = torch.ones(1)
    work = Work(CallStats(collective="all_reduce", world=2, numel=1), [grad])
    may_return = threading.Event()
    work.get_future().add_done_callback(lambda _: may_return.wait())
    finisher = threading.Thread(target=work.finish, args=(None,))
    finisher.start()
    try:
        work.get_future().wait()
        assert work.result()[0] is grad
    finally:
        may_return.set()
        finisher.join()


def exchange_in_overlapping_views(rank, world):
    torch.manual_seed(rank)
    is_equal = []
    for shift in (0, NUMEL):
        memory = torch.randn(world * NUMEL + shift)
        tokens = memory[: world * NUMEL]
        expected = torch.empty_like(tokens)
        dist.all_to_all_single(expected, tokens)
        dd.all_to_all_single(memory[shift:], tokens, codec="lossless")
        is_equal.append(torch.equal(memory[shift:], expected))
    return is_equal


@pytest.mark.processes
@pytest.mark.slow
def test_an_output_may_overlap_the_input():
    for is_equal in run_once(exchange_in_overlapping_views, 2):
        assert is_equal == [True, True]
