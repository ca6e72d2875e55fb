"""Whether the ranks of a group are on several machines, and so far apart that round trips count."""

from __future__ import annotations

import torch.distributed as dist

from dance.base.tcp.meter import DISTANT_ROUND_TRIP_S
from dance.distributed.groups.connections import round_trip
from dance.distributed.groups.store_logging import without_store_logging
from dance.distributed.groups.torch_internals import get_store
from dance.errors import PeerError


def agree_on_distance(group: dist.ProcessGroup) -> bool:
    """Returns whether ``group`` is distant. All ranks get the same answer, and none waits for another.

    The first rank that asks leaves its verdict in the store. Any rank can judge: if two are far apart, each
    of the others is at least half as far from one of them.
    """
    return _agree(group, "dance/is_distant", verdict=round_trip(group) >= DISTANT_ROUND_TRIP_S)


def agree_on_machines(group: dist.ProcessGroup) -> bool:
    """Returns whether gloo connects ``group`` across machines; the ranks agree as in `agree_on_distance`."""
    return _agree(group, "dance/spans_machines", verdict=round_trip(group) > 0.0)


@without_store_logging()
def _agree(group: dist.ProcessGroup, key: str, *, verdict: bool) -> bool:
    try:
        return get_store(group).compare_set(key, "", str(verdict)) == b"True"
    except RuntimeError as error:
        raise PeerError(f"collective: the group's store is lost ({error}); has its host ended?") from error
