"""Logs of iperf3 3.12 on loopback, with 8 Mbit/s per stream, after one end got SIGINT or SIGKILL at 3.8 s."""

from __future__ import annotations

import re
import warnings
from pathlib import Path

import pytest

from dance.bandwidth import read_trace

LOGS = Path(__file__).parent / "iperf3"
INTERRUPTED = LOGS / "interrupted"


def read_silently(path):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        return read_trace(path)


@pytest.mark.parametrize(
    ("name", "mbps"),
    [
        ("tcp_client_stopped.server.txt", [7.99, 8.06, 8.0]),
        ("tcp_client_stopped.server.json", [8.0, 8.0, 8.0]),
        ("tcp_client_killed.server.txt", [7.73, 8.0, 7.99]),
        ("tcp_parallel_client_stopped.server.txt", [16.0, 16.0, 16.0]),
        ("tcp_reverse_client_stopped.client.txt", [7.8, 8.19, 7.73, 8.25]),
        ("tcp_reverse_server_stopped.client.txt", [8.06, 8.0, 7.99]),
        ("tcp_reverse_server_killed.client.json", [8.0, 8.0, 8.0]),
        ("tcp_reverse_omit_server_stopped.client.txt", [7.99, 8.0]),
        ("udp_reverse_server_killed.client.txt", [8.06, 7.99, 8.0]),
    ],
)
def test_a_receiver_gives_each_interval_once(name, mbps):
    trace = read_silently(INTERRUPTED / name)
    # A block of 8 KiB more or less is 0.07 Mbit/s.
    assert trace.mbps.tolist() == pytest.approx(mbps, abs=0.07 if name.endswith("json") else 1e-9)


def test_a_sender_names_the_cause():
    for name in (
        "tcp_server_killed.client.txt",
        "udp_server_stopped.client.txt",
        "udp_server_killed.client.json",
    ):
        with pytest.raises(ValueError, match="broke off") as caught:
            read_trace(INTERRUPTED / name)
        cause = re.search(r"broke off \((.*)\), and", str(caught.value))[1]
        assert cause in (INTERRUPTED / name).read_text()


@pytest.mark.parametrize(
    "path",
    [
        INTERRUPTED / "tcp_parallel_client_stopped.server.txt",
        INTERRUPTED / "tcp_reverse_server_stopped.client.txt",
        LOGS / "udp_loss.server.txt",
        LOGS / "udp_reverse.client.txt",
    ],
    ids=lambda path: path.name,
)
def test_a_log_that_is_cut_anywhere_gives_its_first_rates_or_a_refusal(path, tmp_path):
    text = path.read_text()
    rates = read_silently(path).mbps.tolist()
    first_interval = re.search(r"SUM.*?/sec" if "SUM" in text else r"/sec", text)
    for length in range(text.index("[ ID]"), len(text), 3):
        (tmp_path / "log").write_text(text[:length])
        if length < first_interval.end():
            with pytest.raises(ValueError, match="measured nothing"):
                read_trace(tmp_path / "log")
        else:
            found = read_silently(tmp_path / "log").mbps.tolist()
            assert found == rates[: len(found)]


def test_the_total_of_one_stream_is_not_that_of_all(tmp_path):
    lines = [
        f"[{stream}]   0.00-1.00   sec  1.19 MBytes  {mbps} Mbits/sec    0   {role}"
        for stream, mbps, role in [
            ("  5", 10, ""),
            ("  7", 10, ""),
            ("SUM", 20, ""),
            ("  5", 10, "sender"),
            ("  5", 10, "receiver"),
        ]
    ]
    (tmp_path / "log").write_text("\n".join(lines))
    with pytest.raises(ValueError, match="does not say what arrived"):
        read_trace(tmp_path / "log")


def test_a_message_may_land_within_a_line(tmp_path):
    text = (INTERRUPTED / "tcp_client_killed.server.txt").read_text()
    (tmp_path / "log").write_text(text.replace("8.00 Mb", "8.0iperf3: the client has terminated\n0 Mb"))
    assert read_silently(tmp_path / "log").mbps.tolist() == [7.73, 8.0, 7.99]
