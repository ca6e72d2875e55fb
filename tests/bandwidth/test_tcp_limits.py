"""What counts as random loss, congestion and a full buffer, and what the system is said to allow."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from dance import cli
from dance.base.tcp import system
from dance.base.tcp.connection import Counters
from dance.base.tcp.limits import Limit, LimitDetector

TICK_S = 0.05
BUFFER_NBYTES = 4 << 20
IDLE = Counters(
    min_round_trip_s=0.1,
    round_trip_s=0.1,
    delivered_bytes=10**6,
    unsent_bytes=0,
    sent_bytes=10**6,
    lost_bytes=0,
    busy_s=0.0,
    uses_bbr=False,
    is_starting=False,
    pacing_s=0.1,
    unacked_bytes=200_000,
)


def _find_limits(sample, seconds=30):
    """Returns the limits in the samples whose fields ``sample(tick)`` gives."""
    detector = LimitDetector(BUFFER_NBYTES)
    ticks = range(round(seconds / TICK_S))
    return {detector.observe(0, tick * TICK_S, replace(IDLE, **sample(tick))) for tick in ticks} - {None}


def _lost_bytes(tick):
    """One packet per second."""
    return 1448 * ((tick + 1) // 20)


@pytest.mark.parametrize("jitter_s", [0.0, 0.005, 0.015])
def test_losses_without_a_queue_are_random(jitter_s):
    rng = random.Random(0)

    def sample(tick):
        return {"lost_bytes": _lost_bytes(tick), "round_trip_s": 0.1 + jitter_s * rng.uniform(0.9, 1.2)}

    assert _find_limits(sample, seconds=4) == {Limit.LOSS}
    assert not _find_limits(sample, seconds=2.5)  # two losses say little


@pytest.mark.parametrize("queue_s", [0.02, 0.05, 0.2])
@pytest.mark.parametrize("least_share", [0.0, 0.8])
def test_losses_at_a_full_queue_are_congestion(queue_s, least_share):
    def sample(tick):
        share = least_share + (1 - least_share) * (tick % 20) / 19
        return {"lost_bytes": _lost_bytes(tick), "round_trip_s": 0.1 + share * (queue_s + least_share * 0.04)}

    assert _find_limits(sample) == {Limit.CONGESTION}


def test_a_queue_at_the_start_is_not_taken_for_jitter():
    def sample(tick):
        is_full = tick < 45 or 80 <= tick < 120
        return {"lost_bytes": _lost_bytes(tick), "round_trip_s": 0.115 if is_full else 0.1}

    assert not _find_limits(sample, seconds=6)


def test_late_acknowledgements_of_a_small_window_hide_no_random_loss():
    def sample(tick):
        round_trip_s = 0.1 if tick < 5 else 0.108 + 0.008 * (tick % 2 == 0)
        return {"lost_bytes": _lost_bytes(tick), "round_trip_s": round_trip_s, "unacked_bytes": 30_000}

    assert _find_limits(sample) == {Limit.LOSS}


def test_needless_retransmissions_are_no_loss():
    assert not _find_limits(lambda tick: {"lost_bytes": 1448 * (tick % 20 == 10)})


@pytest.mark.parametrize(
    ("sample", "expected"),
    [
        (lambda tick: {"unacked_bytes": 4_000_000}, {Limit.BUFFER}),
        (lambda tick: {"unacked_bytes": 4_000_000, "round_trip_s": 0.2}, set()),  # the link is full, too
        (lambda tick: {"unacked_bytes": 2_000_000}, set()),
        (lambda tick: {"unacked_bytes": 2_000_000, "peer_limited_s": tick * TICK_S}, {Limit.BUFFER}),
        (lambda tick: {"peer_limited_s": tick * TICK_S}, set()),  # a slow reader
    ],
)
def test_a_buffer_is_blamed_only_if_it_keeps_the_link_empty(sample, expected):
    assert _find_limits(sample) == expected


@pytest.mark.parametrize(
    ("available", "command"),
    [
        ("reno cubic", "`modprobe tcp_bbr`"),
        ("reno cubic bbr", "`sysctl -w net.ipv4.tcp_allowed_congestion_control='reno cubic bbr'`"),
    ],
)
def test_info_and_warnings_name_the_smallest_remedy(available, command, tmp_path, monkeypatch, capsys):
    settings = {
        "tcp_congestion_control": "cubic",
        "tcp_available_congestion_control": available,
        "tcp_allowed_congestion_control": "reno cubic",
        "tcp_wmem": "4096 16384 1250000",
    }
    for name, value in settings.items():
        (tmp_path / name).write_text(value)
    monkeypatch.setattr(system, "_SETTINGS", tmp_path)
    monkeypatch.setattr(system, "_can_select_bbr", lambda: False)
    monkeypatch.delenv("DANCE_BBR", raising=False)
    assert system.remedy_for_loss().endswith(command)
    assert cli.main(["info"]) == 0
    text = capsys.readouterr().out
    assert command in text
    assert "at most 100 Mbit/s" in text
