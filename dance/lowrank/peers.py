"""`Peers`: how the low-rank method reaches the ranks that it averages with."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from dance.distributed.meters import GroupLink
from dance.distributed.request import Request
from dance.distributed.work import Work


@dataclass(frozen=True, kw_only=True)
class Peers:
    """A group of ``world`` ranks.

    Attributes:
        submit: Starts an asynchronous collective among them.
        link: Over which it arrives; None if nothing is sent.
        hierarchical, seed: As in `dance.distributed.all_reduce`.
        count: Gets each call that has ended, and the bytes that uncompressed gradients would have taken.
    """

    world: int
    submit: Callable[[Request], Work]
    link: GroupLink | None
    hierarchical: bool
    seed: int
    count: Callable[[Work, int], None]
