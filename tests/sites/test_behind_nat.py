"""The quick form of `benchmarks.sites`: a hub with one open port, and two sites behind NAT."""

from __future__ import annotations

import time

import pytest

from benchmarks import sites
from benchmarks.testbed.namespaces import NatTestbed

pytestmark = [pytest.mark.shaped, pytest.mark.processes, pytest.mark.slow]


def test_local_sgd_averages_at_the_hub_and_survives_a_site_and_the_hub() -> None:
    pytest.importorskip("asyncssh")
    if reason := sites.unavailable():
        pytest.skip(reason)
    numel, everyone = 1_000_000, (0, 1, 2)
    with sites.running(bed := NatTestbed(3, rate_mbps=100.0), ["train", str(numel), "100000", "0.1"]) as run:
        run.until_round(everyone, 0.0)
        first, before = run.told(1)[-1]["round"], bed.counters(1)
        run.until_round(everyone, time.time(), rounds=12)
        sent, rounds = (bed.counters(1) - before).sent_bytes, run.told(1)[-1]["round"] - first
        assert sent / rounds < 1.25 * numel  # a byte an element; shards at all ranks would take 4 / 3
        run.kill(2)
        run.until_round((0, 1), time.time())
        assert "node 2 (site-2) is lost" in run.log(0)
        run.start(2)
        run.until_round(everyone, time.time())
        last = run.told(0)[-1]["round"]
        run.kill(0)
        run.start(0)
        run.until_round(everyone, since_s := time.time())
        assert run.told(0, since_s)[0]["round"] > last
        assert run.agree()
