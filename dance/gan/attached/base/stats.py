"""The counters that a rank reports in `AttachedGan.stats`."""

from __future__ import annotations

from typing import TypedDict


class CodingStats(TypedDict):
    """How one kind of tensor has lately travelled."""

    format: str  # "exact", "packet", "cosine" or "deflate"
    bits_per_value: float
    rms_error: float | None  # in the tensor's units; measured only for images under codec="auto"


class LinkStats(TypedDict):
    """The estimated rate of the link to one peer, and the last codec on it for each kind of tensor."""

    mbps: float | None
    is_lower_bound: bool  # whether the link may be much faster
    codecs: dict[str, str]  # or else "cosine", "deflate" or "exact", if that format has travelled
    coding: dict[str, CodingStats]  # by kind, in both directions


class _CommonStats(TypedDict):
    bytes_sent: int
    raw_bytes: int  # the same without compression
    wait_s: float  # the time spent waiting for peers
    codecs: dict[str, str]  # the last codec for each kind of tensor
    nodes: tuple[int, ...]  # the ranks that take part


class RankStats(_CommonStats, total=False):
    """The counters of all layouts, and those that only one layout has."""

    # The model parallel layout:
    bytes_received: int
    messages_sent: int
    links: dict[int, LinkStats]
    # With a pipeline:
    lag: int
    gossip_every: int  # the steps in which each weight of a discriminator is gossiped once
    site_wait_s: dict[int, float]  # at rank 0, the ``wait_s`` of each site
    # The synchronous method:
    mbps: float | None  # the estimated rate of this rank's link
    rounds: int  # all-reduces, each of which waits for the other sites
    # The data parallel layout:
    extra_steps: int  # taken while a round waited for a slower site or link
