"""Descriptions of wide-area links, and names for typical ones."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Profile:
    """The link of every node.

    Attributes:
        up_mbps: The rate at which a node sends, all headers included.
        down_mbps: The rate at which it receives.
        round_trip_s: The least round trip between two nodes.
        jitter_s: The most that a packet takes in addition, one way. Packets keep their order.
        loss: The share of packets that is lost, in each direction.
        burst_s: If positive, packets are lost in outages of this mean length, and not independently.
        queue_s: How much traffic waits for a busy link before packets are dropped.
        allows_bbr: If not, the kernel refuses programs that select it, as one without its module does.
    """

    up_mbps: float = 100.0
    down_mbps: float = 100.0
    round_trip_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    burst_s: float = 0.0
    queue_s: float = 0.2
    allows_bbr: bool = True

    def __post_init__(self) -> None:
        if not 0.0 <= self.loss < 1.0:
            raise ValueError(f"expected a loss from 0 to below 1, such as 0.01 for 1 %, got {self.loss}")
        for name in ("jitter_s", "burst_s", "queue_s"):
            if not 0.0 <= getattr(self, name) <= 10.0:
                raise ValueError(f"expected {name} of 0 to 10 seconds, got {getattr(self, name)}")


PROFILES = {
    "near": Profile(),
    "distant": Profile(round_trip_s=0.1),
    "continental": Profile(round_trip_s=0.1, loss=0.003),
    "intercontinental": Profile(round_trip_s=0.15, loss=0.01),
    "bursty": Profile(round_trip_s=0.1, jitter_s=0.005, loss=0.01, burst_s=0.005),
    "home": Profile(up_mbps=20.0, down_mbps=200.0, round_trip_s=0.04, jitter_s=0.003, loss=0.003),
}
