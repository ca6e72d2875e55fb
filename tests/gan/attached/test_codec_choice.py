"""The codecs of `attach` follow a link that changes, and hold still on one that does not."""

from __future__ import annotations

import math
from itertools import groupby

import numpy as np
import pytest

from dance.bandwidth import LinkEstimate, LinkMeter
from dance.gan.attached.base.codecs import Codecs

NUMEL = 4096  # 16 kB uncompressed, 8 kB as fp16, 4 kB as int8, and 2 kB as int4
STEP_S = 0.2  # of which 3 % carry 750 bytes for each Mbit/s


def list_changes(codecs):
    """Returns the step and the name of each new codec."""
    runs = groupby(enumerate(codecs), key=lambda entry: entry[1].name)
    return [(next(entries)[0], name) for name, entries in runs]


def follow(rates_mbps):
    codecs = Codecs("auto")
    links = [{1: LinkEstimate(rate_mbps=mbps, latency_s=0.0)} for mbps in rates_mbps]
    return list_changes(codecs.choose("image", NUMEL, link, step, STEP_S) for step, link in enumerate(links))


@pytest.mark.parametrize("mbps", [4, 6, 8, 11, 16, 22, 32])
def test_codecs_hold_still_on_a_steady_link_with_noisy_timings_and_steps(mbps):
    random = np.random.default_rng(0)
    codecs, meter, chosen = Codecs("auto"), LinkMeter(), []
    for step in range(600):
        step_s = STEP_S * random.uniform(0.8, 1.2)
        chosen.append(codecs.choose("image", NUMEL, {1: meter.estimate()}, step, step_s))
        num_bytes = chosen[-1].packet_nbytes(NUMEL)
        meter.observe(num_bytes, 8e-6 * num_bytes / mbps * random.lognormal(0.0, 0.2))
    assert len(list_changes(chosen[50:])) <= 2
    assert 1 / 5 < chosen[-1].packet_nbytes(NUMEL) / (750 * mbps) < 1.5


def test_a_collapse_is_followed_at_once_and_a_faster_one_after_eight_steps():
    assert follow([100] * 20 + [1] * 20 + [12] * 20) == [(0, "none"), (20, "int4"), (48, "int8")]


def test_a_small_excess_must_last_until_it_has_cost_half_of_a_step():
    slow_mbps = 10
    budget_nbytes = 750 * slow_mbps
    uncompressed_nbytes = 4 * NUMEL + 64  # with the header
    excess_budgets = uncompressed_nbytes / budget_nbytes - 1  # in each slow step
    tolerated_budgets = 16  # of 3 % of a step each
    steps_to_change = math.ceil(tolerated_budgets / excess_budgets)

    brief_dip = [100] + [slow_mbps] * (steps_to_change - 1)
    assert follow(brief_dip * 50) == [(0, "none")]
    assert follow(brief_dip + [slow_mbps] * 7) == [(0, "none"), (steps_to_change, "int8")]


def test_brief_overestimates_change_nothing():
    assert follow(([1] + [100] * 7) * 50) == [(0, "int4")]


def test_a_finer_codec_must_have_fitted_during_the_whole_wait():
    assert follow([1] + [12] * 8 + [100] + [12] * 20) == [(0, "int4"), (9, "int8")]


def test_an_estimate_that_keeps_swinging_soon_leaves_the_codec_alone():
    changes = follow(([1] * 5 + [100] * 50) * 20)
    assert changes == [(0, "int4"), (13, "none"), (55, "int4"), (92, "none"), (110, "int4")]


def test_the_wait_is_short_again_after_a_change_that_has_lasted():
    changes = follow([1] + [100] * 19 + [1] + [100] * 679 + [1] + [100] * 20)
    assert [step for step, _ in changes] == [0, 9, 20, 53, 700, 709]


def test_small_and_large_messages_of_one_kind_each_keep_their_codec():
    codecs, links = Codecs("auto"), {1: LinkEstimate(rate_mbps=1.0, latency_s=0.0)}
    for step in range(20):
        names = [codecs.choose("image", numel, links, step, STEP_S).name for numel in (64, NUMEL)]
        assert names == ["none", "int4"]
