"""Lets rank 0 refuse its snapshot of another world size if the other ranks refuse theirs.

Any number of ranks may load the snapshot of rank 0. Ranks that load separate snapshots must all get a
ValueError, so that all reshard them. Rank 0 has the same snapshot in both cases, so rank 1 tells it which.
"""

from __future__ import annotations

import logging
import time
from typing import Protocol

from dance.base.snapshot import check_rank_and_world

WAIT_S = 30.0  # loading is no collective, so rank 1 may be waiting for rank 0
_POLL_S = 0.02
_PREFIX = "dance/other_world"
_LOG = logging.getLogger("dance")


class Store(Protocol):
    """The store of a process group. This package must not import torch."""

    def add(self, key: str, amount: int, /) -> int: ...

    def check(self, keys: list[str], /) -> bool: ...

    def get(self, key: str, /) -> bytes: ...

    def set(self, key: str, value: str, /) -> None: ...


def share_refusal(
    store: Store, saved_place: tuple[int, int], current_place: tuple[int, int], caller: str, reshard: str = ""
) -> None:
    """Raises ValueError at rank 0 if `admit_other_place` will raise it at rank 1. Only rank 0 waits."""
    saved_rank, saved_world = saved_place
    rank, world = current_place
    if saved_world == world or min(saved_world, world) < 2 or rank > 1:
        return
    try:
        num_loads = store.add(f"{_PREFIX}/loads/{rank}", 1)
        key = f"{_PREFIX}/saved_rank/{num_loads}"
        if rank == 1:
            store.set(key, str(saved_rank))
        elif saved_rank == 0 and _await_saved_rank(store, key) != 0:
            check_rank_and_world(saved_place, current_place, caller, reshard)
    except RuntimeError:  # a group can outlive its store
        return


def _await_saved_rank(store: Store, key: str) -> int:
    """Returns the rank whose snapshot rank 1 loads; 0 if it loads none in time."""
    deadline_s = time.monotonic() + WAIT_S
    while not store.check([key]):
        if time.monotonic() > deadline_s:
            _LOG.warning(
                "dance: rank 0 has waited %.0f s for rank 1 to load a snapshot of another world size too; "
                "load at all ranks at once, or save full_state_dict()",
                WAIT_S,
            )
            return 0
        time.sleep(_POLL_S)
    return int(store.get(key))
