"""`dance calibrate gan` shows what the engine's policy chooses on each link."""

from __future__ import annotations

from typing import Any

import pytest

from dance import cli
from dance.cli.calibrate_gan import CalibrateGanConfig, calibrate_gan
from dance.gan import RunConfig

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("one_thread")]
RUN = RunConfig(d_nodes=2, latent=1, g_widths=(8,), d_widths=(2,), compute="10ms")


def test_slow_links_get_coarser_messages_and_gain_more() -> None:
    slow, fast = calibrate_gan(CalibrateGanConfig(mbps=(1000.0, 0.1), latency_ms=0.0, run=RUN))
    assert fast.codecs["feedback"] == "eden:bits=4" != slow.codecs["feedback"]
    # The hub's link carries 16 images and a discriminator to each of two nodes, and as much back.
    one_way_s = 2 * 4 * (16 * 64 + 65 * 2 + 3) * 8 / 0.1e6
    assert one_way_s < slow.uncompressed_s < 2.5 * one_way_s
    assert slow.uncompressed_s > 3 * slow.round_s
    assert fast.uncompressed_s < 1.5 * fast.round_s


def test_the_command_prints_a_row_for_each_rate(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["calibrate", "gan", "--d-nodes", "2", "--g-widths", "8", "--mbps", "3", "700"]) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines() if "eden" in line]
    assert [row[0] for row in rows] == ["3", "700"]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"mbps": (0.0,)}, "--mbps"),
        ({"hub_mbps": -1.0}, "--hub-mbps"),
        ({"run": RunConfig(algorithm="fl-gan")}, "dance train --simulate"),
    ],
)
def test_refusals(changes: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        calibrate_gan(CalibrateGanConfig(**changes))
