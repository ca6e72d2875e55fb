"""Logs of iperf3 3.12, recorded between two network namespaces with `tc tbf`.

The link had 20 Mbit/s towards the server and 8 back; for tcp_large_buffer and tcp_server_output it had 2.
"""

from __future__ import annotations

import json
import warnings
from pathlib import Path

import pytest

from dance.bandwidth import read_trace

LOGS = Path(__file__).parent / "iperf3"
# The part of the link's rate that is payload: 1,448 bytes in a frame of 1,514 for TCP, and of 1,490 for UDP.
PAYLOAD = {"tcp": 1448 / 1514, "udp": 1448 / 1490}


def read_silently(path):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        return read_trace(path)


@pytest.mark.parametrize(
    ("name", "link_mbps"),
    [
        ("tcp.server.txt", 20),
        ("tcp_parallel.server.txt", 20),
        ("tcp_reverse.client.txt", 8),
        ("tcp_reverse_parallel_omit.client.txt", 8),
        ("tcp_server_output.client.txt", 2),
        ("udp_loss.server.txt", 20),
        ("udp_loss.server.json", 20),
        ("udp_loss_server_output.client.txt", 20),
        ("udp_loss_server_output.client.json", 20),
        ("udp_reverse.client.txt", 8),
    ],
)
def test_a_receiver_gives_the_rate_of_the_link(name, link_mbps):
    trace = read_silently(LOGS / name)
    assert len(trace.mbps) == 5
    # The token bucket of 16 KiB is 7 % of a second at 2 Mbit/s, and so 1.4 % of a test.
    assert trace.mbps.mean() == pytest.approx(link_mbps * PAYLOAD[name[:3]], rel=0.03)


@pytest.mark.parametrize("name", ["udp_loss", "tcp_large_buffer"])
@pytest.mark.parametrize("suffix", ["txt", "json"])
def test_a_sender_whose_data_has_not_arrived_is_refused(name, suffix):
    with pytest.raises(ValueError, match=r"not the link's: it sent .* --get-server-output"):
        read_trace(LOGS / f"{name}.client.{suffix}")


def test_a_sender_whose_data_has_arrived_is_read_as_it_is():
    assert read_silently(LOGS / "tcp.client.txt").mbps.tolist() == [21.7, 18.8, 19.7, 18.8, 18.8]


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("tcp_reverse.server.txt", "does not say what arrived"),
        ("tcp_reverse.server.json", "does not say what arrived"),
        ("udp_reverse.server.txt", "does not say what arrived"),
        ("udp_reverse.server.json", "does not say what arrived"),
        ("tcp_bidir.client.txt", "without --bidir"),
        ("udp_bidir.server.json", "without --bidir"),
    ],
)
def test_a_log_without_one_rate_of_arrival_is_refused(name, cause):
    with pytest.raises(ValueError, match=cause):
        read_trace(LOGS / name)


REPORT = (LOGS / "udp_loss.server.json").read_text()
FAILURE = json.dumps({"start": {}, "intervals": [], "end": {}, "error": "the server is busy"}, indent=1)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (REPORT * 2, "several tests"),
        (REPORT[:2000], "cut off in line"),
        (FAILURE, "measured nothing: the server is busy"),
        ("iperf3: error - the server is busy\n", "measured nothing: the server is busy"),
        ('{"seconds": [0, 1], "mbps": [5, 6]}', "not that of iperf3"),
    ],
    ids=["two tests", "cut off", "error in JSON", "error in text", "other JSON"],
)
def test_a_failed_measurement_is_refused_with_its_cause(text, cause, tmp_path):
    (tmp_path / "log").write_text(text)
    with pytest.raises(ValueError, match=cause):
        read_trace(tmp_path / "log")


def test_json_may_be_surrounded_by_messages_or_come_as_events(tmp_path):
    report = json.loads(REPORT)
    events = [("start", report["start"]), *(("interval", data) for data in report["intervals"])]
    stream = "\n".join(json.dumps({"event": name, "data": data}) for name, data in events)
    for text in (f"warning: Verbose output (-v) may interfere\n{REPORT}{FAILURE}", stream):
        (tmp_path / "log").write_text(text)
        rates = read_silently(tmp_path / "log").mbps.tolist()
        assert rates == [interval["sum"]["bits_per_second"] / 1e6 for interval in report["intervals"][:5]]
