"""Estimates from the kernel's counters, and the connections that they are read from."""

from __future__ import annotations

import os
import socket
import struct

import pytest

from dance.bandwidth import LinkMeter
from dance.base.tcp import connection as connection_module
from dance.base.tcp.connection import Connection, Counters, parse_counters
from dance.base.tcp.meter import PathEstimate, PathMeter
from dance.base.tcp.monitor import Monitor

TICK_S = 0.125


def _estimate(rates_mbps: list[float], *, queue_s: float, loss: float = 0.0, peers: int = 1) -> PathEstimate:
    """Each of ``peers`` is 100 ms away, always has data waiting, and takes one rate per tick."""
    meter = PathMeter()
    total_bytes = 0
    for tick, rate_mbps in enumerate([0.0, *rates_mbps]):
        total_bytes += round(rate_mbps * 1e6 / 8 * TICK_S)
        counters = Counters(
            min_round_trip_s=0.1,
            round_trip_s=0.1 + queue_s,
            delivered_bytes=total_bytes,
            unsent_bytes=1,
            sent_bytes=total_bytes,
            lost_bytes=loss * total_bytes,
            busy_s=tick * TICK_S,
            uses_bbr=True,
            is_starting=False,
            pacing_s=0.1,
        )
        meter.observe(tick * TICK_S, dict.fromkeys(range(peers), counters))
    return meter.estimate()


@pytest.mark.parametrize(
    ("rates_mbps", "queue_s", "expected_mbps", "is_lower_bound"),
    [
        ([100] * 8, 0.05, 100, False),
        ([100] * 8, 0.0, 100, True),  # a window or a buffer is the limit
        ([2, 4, 8, 16, 32], 0.05, 32, True),  # slow start
        ([100] * 20 + [10] * 4, 0.05, 10, True),
        ([100] * 20 + [10] * 64, 0.05, 10, False),
        ([10] * 20 + [40, 80], 0.05, 80, True),
        ([100] * 8 + [10, 190], 0.0, 100, True),  # late acknowledgements
    ],
)
def test_the_rate_is_exact_only_on_a_full_link(
    rates_mbps: list[float], queue_s: float, expected_mbps: float, is_lower_bound: bool
) -> None:
    for peers in (1, 3):
        path = _estimate(rates_mbps, queue_s=queue_s, peers=peers)
        assert path.rate_mbps == pytest.approx(peers * expected_mbps)
        assert (path.is_lower_bound, path.round_trip_s) == (is_lower_bound, 0.1)


@pytest.mark.parametrize(("loss", "expected"), [(0.0, False), (0.01, False), (0.2, True)])
def test_only_heavy_loss_limits_bbr(loss: float, expected: bool) -> None:
    path = _estimate([5] * 40, queue_s=0.0, loss=loss)
    assert path.packet_loss == pytest.approx(loss)
    assert path.is_loss_limited == expected


@pytest.mark.parametrize(("kernel_mbps", "is_lower_bound"), [(10.0, False), (30.0, True)])
def test_deliveries_of_one_size_get_the_kernels_round_trip(kernel_mbps: float, is_lower_bound: bool) -> None:
    meter = LinkMeter()
    meter.observe(1_250_000, 1.0)
    meter.path = PathEstimate(round_trip_s=0.15, rate_mbps=kernel_mbps, is_lower_bound=False)
    assert meter.predict_s(125_000) == pytest.approx(0.25)
    assert meter.estimate().is_lower_bound == is_lower_bound


@pytest.mark.parametrize("has_cookies", [True, False])
def test_a_connection_is_not_mistaken_for_the_next_owner_of_its_descriptor(
    has_cookies: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_cookies:  # as under gVisor
        monkeypatch.setattr(connection_module, "_SO_COOKIE", 12345)
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as first,
        socket.create_connection(server.getsockname()) as second,
    ):
        connection = Connection.from_socket(first.fileno(), first)
        first.sendall(bytes(1234))
        assert connection.read().sent_bytes == 1234
        assert connection.set_congestion_control(b"reno")
        os.dup2(second.fileno(), first.fileno())
        assert connection.read() is None
        assert not connection.set_congestion_control(b"reno")


@pytest.mark.parametrize("nbytes", [104, 192, 224])
def test_a_kernel_with_fewer_counters_still_tells_round_trip_and_loss(nbytes: int) -> None:
    info = bytearray(nbytes)
    info[0] = 1  # established
    for offset, value in {16: 1000, 68: 80_000, 100: 3}.items():  # tcpi_snd_mss, _rtt and _total_retrans
        struct.pack_into("I", info, offset, value)
    counters = parse_counters(bytes(info), b"cubic")
    assert (counters.min_round_trip_s, counters.lost_bytes) == (pytest.approx(0.08), 3000)


def test_a_wrong_opt_out_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DANCE_BBR", "off")
    with pytest.raises(ValueError, match="DANCE_BBR is 'off'; set it to 0"):
        Monitor()
