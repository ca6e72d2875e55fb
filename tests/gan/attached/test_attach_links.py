"""``links`` slows every method of `attach`, and `history` shows what crossed."""

import math
import signal
import time
from types import SimpleNamespace

import faults
import pandas as pd
import pytest
import torch
import torch.distributed as dist
from own_gans import BATCH, adams, d_loss, descend, mlp
from processes import run_once

from dance.bandwidth import Trace
from dance.distributed.members import Members
from dance.gan import attach
from dance.gan.attached import history

MBPS, STEPS, WIDTH = 4.0, 8, 256
METHODS = {
    "ac-gan": {"method": "ac-gan", "pipeline": "auto"},
    "local sgd": {"layout": "data-parallel", "every": 2},
    "fl-gan": {"method": "fl-gan", "every": 2},
    "gossip-gan": {"method": "gossip-gan", "every": 2},
    "synchronous": {"method": "synchronous"},
}


def build(**options):
    g, d = mlp(4, 8, WIDTH), mlp(WIDTH, 8, 1)
    g_adam, d_adam = adams(g, d)
    gan = attach(g, d, g_adam, d_adam, codec="none", **options)

    def train_epoch():
        for _, fake in gan.samples(range(STEPS), lambda _: gan.randn(BATCH, 4)):
            descend(d_adam, d_loss(d(torch.randn(BATCH, WIDTH)), d(fake.detach())))
            descend(g_adam, -d(fake).mean())

    return gan, train_epoch


def train_with_links(rank, _):
    results = {}
    for name, options in METHODS.items():
        gan, train_epoch = build(links=Trace(times_s=[0], mbps=[MBPS]), **options)
        start_s = time.monotonic()
        train_epoch()
        gan.close()
        results[name] = gan.history, time.monotonic() - start_s

    gan, train_epoch = build(**METHODS["ac-gan"], main_has_data=True)
    train_epoch()
    state = gan.state_dict()
    gan.close()
    results["saved"] = gan.history
    gan, train_epoch = build(**METHODS["ac-gan"], main_has_data=True)
    gan.load_state_dict(state)
    results["loaded"] = gan.history
    train_epoch()
    gan.close()
    results["resumed"] = gan.history, gan.stats()["bytes_sent"]

    for links, words in [
        ("fast", "expected 10mbit,5ms"),
        ("2: 1mbit", "there are nodes 0 to 1"),
        (10, "expected links to be a text"),
        ("1mbit" if rank else None, "ranks differ in links"),
    ]:
        with pytest.raises(ValueError, match=words):
            build(links=links)
    return results


@pytest.mark.processes
@pytest.mark.parametrize("name", METHODS)
def test_no_method_sends_faster_than_its_link_and_each_has_a_history(name):
    for results in run_once(train_with_links, 2):
        rows, seconds = results[name]
        frame = pd.DataFrame(rows)
        assert [*frame.columns[:5]] == ["step", "seconds", "bytes", "mbps", "bits"]
        assert frame["step"].tolist() == [*range(1, STEPS + 1)]
        assert frame["seconds"].is_monotonic_increasing
        assert frame["bytes"].is_monotonic_increasing
        last = frame.iloc[-1]
        assert last["bytes"] >= STEPS * BATCH * WIDTH * 4  # the samples, which are the least
        assert seconds >= 8 * last["bytes"] / (1e6 * MBPS)
        assert 32 <= last["bits"] < 34  # with headers and small tables


@pytest.mark.processes
def test_a_resumed_history_continues_the_steps_and_counts_its_own_bytes():
    for results in run_once(train_with_links, 2):
        rows, nbytes = results["resumed"]
        assert results["saved"][-1]["step"] == STEPS
        assert results["loaded"] == []
        assert [row["step"] for row in rows] == [*range(STEPS + 1, 2 * STEPS + 1)]
        assert 0 < rows[0]["bytes"] < rows[-1]["bytes"] <= nbytes


def test_a_script_that_runs_alone_has_a_history_without_traffic():
    gan, train_epoch = build(links="1kbit")
    train_epoch()
    gan.close()
    assert [(row["step"], row["bytes"]) for row in gan.history] == [(step + 1, 0) for step in range(STEPS)]
    assert math.isnan(gan.history[-1]["mbps"])


def test_a_long_history_keeps_evenly_spaced_rows_and_the_present_step():
    progress = SimpleNamespace(step=0)
    role = SimpleNamespace(
        progress=progress, stats=lambda: {"bytes_sent": progress.step, "raw_bytes": 8 * progress.step}
    )
    rows = history.History(role, logs=False)
    for progress.step in range(20_001):
        rows.record_if_due()
    progress.step += 1
    frame = pd.DataFrame(rows.read())
    assert frame["step"].tolist() == frame["bytes"].tolist() == [*range(8, 20_001, 8), 20_001]
    assert set(frame["bits"]) == {4}


def lose_a_site(port, node, say, hear):
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3), timeout_s=faults.SILENCE_S)
    gan, train_epoch = build(**METHODS["ac-gan"], members=members, main_has_data=True, links="20mbit,2ms")
    await_return = faults.watch_for_return(members, port)
    for epoch in range(gan.epoch, 4):
        train_epoch()
        if node == 1 and epoch < 2:
            say("pauses")
            if hear() == "await a site":
                await_return()
    stats = gan.stats()
    gan.close()
    say((stats["nodes"], gan.history[-1]["step"], stats["round_trip_s"]))


@pytest.mark.processes
def test_a_site_is_killed_and_returns_over_emulated_links():
    with faults.nodes(lose_a_site, 0, 1, 2) as running:
        running.next(1)
        running.signal(signal.SIGKILL, 2)
        running.tell("go on", 1)
        running.next(1)
        running.start(2)
        running.tell("await a site", 1)
        assert running.next(0, 1, 2) == [((0, 1, 2), 4 * STEPS, 0.008)] * 3
