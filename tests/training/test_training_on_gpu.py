"""Tests of the training methods once more, with their ranks on simulated GPUs over NCCL."""

from __future__ import annotations

from functools import cache, partial
from importlib import import_module
from typing import Any

import faults
import processes
import pytest
import simulated_gpu
from simulated_ranks import on_gpu

pytestmark = [pytest.mark.processes, pytest.mark.slow]

# By module: tests, with their parameters.
TESTS: dict[str, list[tuple[Any, ...]]] = {
    "test_ddp": [
        ("test_rules_min_bytes_and_the_codec_of_the_moment",),
        ("test_what_is_not_finite_reaches_all_ranks_and_leaves_residuals_finite",),
    ],
    "test_ddp_state": [
        ("test_nothing_is_lost_when_buckets_are_rebuilt_or_the_codec_changes", 3),
        ("test_residuals_follow_a_loss_scale",),
        ("test_a_resumed_run_and_a_new_ddp_instance_have_the_bits_of_an_uninterrupted_run",),
    ],
    "test_fsdp": [
        ("test_feedback_loses_nothing", 3, "sign"),
        ("test_weights_are_gathered_in_a_codec", 3),
    ],
    "test_local_sgd": [
        ("test_the_outer_step_is_that_of_the_paper", 2),
        ("test_feedback_loses_nothing", "topk:ratio=0.05", 2),
        ("test_a_resumed_run_has_the_bits_of_an_uninterrupted_one", "int8:rounding=stochastic"),
        ("test_statistics_of_a_module_are_averaged",),
        ("test_parameters_of_16_bits_have_a_start_of_32",),
        ("test_auto_is_a_codec",),
        ("test_what_is_not_finite_is_told_to_all",),
    ],
    "test_local_sgd_delay": [
        ("test_parts_land_later_and_keep_what_was_learned_meanwhile", 7, 2),
        ("test_a_message_on_its_way_is_saved_and_copied",),
        ("test_all_are_told_of_a_late_nan_when_it_lands", True),
        ("test_frozen_parts_and_statistics_land_too",),
    ],
    "test_elastic_local_sgd": [("test_the_others_go_on_and_a_lost_node_returns",)],  # over gloo
}
# Of the jobs that a module runs in one set of processes, those that these tests need.
JOBS = {
    "test_fsdp": ("conserve sign", "gather"),
    "test_local_sgd": ("paper", "conserve topk", "resume int8", "whole", "bfloat", "automatic", "overflow"),
    "test_local_sgd_delay": ("late 7 2", "resume", "stumble True", "freeze"),
}
CASES = [(module, *each) for module, tests in TESTS.items() for each in tests]


def with_its_jobs(function: Any, *given: Any) -> Any:
    if wanted := JOBS.get(function.__module__):
        module: Any = import_module(function.__module__)
        module.JOBS = {
            world: {name: job for name, job in jobs.items() if name.startswith(wanted)}
            for world, jobs in module.JOBS.items()
        }
    return on_gpu(function, *given)


@cache
def moved(function: Any) -> Any:
    """Always the same for a function, so that `processes.run_once` knows it again."""
    return partial(with_its_jobs, function)


def starting_on_gpu(start: Any, function: Any, *given: Any, **options: Any) -> Any:
    return start(moved(function), *given, **options)


@pytest.mark.parametrize("case", CASES, ids=lambda case: "-".join(map(str, case)))
def test_on_a_gpu(case: tuple[Any, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    simulated_gpu.require()
    module, starters = import_module(case[0]), (processes.run_ranks, processes.run_once, faults.nodes)
    replaced = []
    for name, value in list(vars(module).items()):
        start, given = (value.func, value.args) if isinstance(value, partial) else (value, ())
        if any(start is each for each in starters):
            monkeypatch.setattr(module, name, partial(starting_on_gpu, start, *given))
            replaced.append(name)
    assert replaced
    getattr(module, case[1])(*case[2:])
