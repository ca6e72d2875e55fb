"""`Auto` between distant ranks, whose calls all have one size."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from policy_world import World, drive, steady

from dance.base.tcp.meter import PathEstimate
from dance.codecs import Codec
from dance.policy import Auto, Outcome, Send
from dance.policy.normal import relative_error

ROUND_TRIP_S = 0.15


class DistantWorld(World):
    """A call takes a round trip more, which the kernel knows. ``latency_s`` stands for TCP's pacing."""

    def call(self, send: Send, codec: Codec) -> list[Outcome]:
        path = PathEstimate(round_trip_s=ROUND_TRIP_S, rate_mbps=5.0, packet_loss=0.01)
        outcomes = super().call(send, codec)
        return [replace(outcome, seconds=outcome.seconds + ROUND_TRIP_S, path=path) for outcome in outcomes]


@pytest.mark.parametrize("budget_s", [None, 0.05])
@pytest.mark.parametrize(
    ("mbps", "numel", "is_coarse"),
    [(1000, 120_000, False), (10, 1_000_000, True)],
)
@pytest.mark.usefixtures("simulated_speeds")
def test_precision_is_given_up_only_where_bytes_are_the_cost(
    mbps: float, numel: int, is_coarse: bool, budget_s: float | None
) -> None:
    world = DistantWorld(trace=steady(mbps), latency_s=0.04)
    codecs = drive(world, lambda: Auto(budget_s=budget_s), numel, calls=60, feedback=True).codecs
    assert {relative_error(codec) > 0.02 for codec in codecs[20:]} == {is_coarse}


@pytest.mark.usefixtures("simulated_speeds")
def test_the_agreed_link_survives_a_resume() -> None:
    policies = [Auto(), Auto()]
    drive(DistantWorld(trace=steady(1000)), iter(policies).__next__, 120_000, calls=8)
    resumed = Auto()
    resumed.load_state_dict(json.loads(json.dumps(policies[0].state_dict())))
    link = resumed.link_estimate()
    assert link == policies[1].link_estimate()
    assert (link.is_lower_bound, link.latency_s, link.packet_loss) == (True, 0.15, 0.01)


@pytest.mark.usefixtures("simulated_speeds")
def test_without_meters_the_kernel_gives_the_rate() -> None:
    policies = [Auto(), Auto()]
    drive(DistantWorld(trace=steady(1000), is_gloo=False), iter(policies).__next__, 120_000, calls=8)
    assert policies[0].link_estimate().rate_mbps == 5.0
