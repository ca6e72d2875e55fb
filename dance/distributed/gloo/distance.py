"""Whether the ranks of a group are so far apart that its calls should save round trips."""

from __future__ import annotations

import torch.distributed as dist

from dance.base.tcp.meter import DISTANT_ROUND_TRIP_S
from dance.distributed.connections import round_trip
from dance.distributed.store_logging import without_store_logging
from dance.distributed.torch_internals import get_store
from dance.errors import PeerError

_KEY = "dance/is_distant"


@without_store_logging()
def agree_on_distance(group: dist.ProcessGroup) -> bool:
    """Returns whether ``group`` is distant. All ranks get the same answer, and none waits for another.

    The first rank that asks leaves its verdict in the store. Any rank can judge: if two are far apart, each
    of the others is at least half as far from one of them.
    """
    is_distant = round_trip(group) >= DISTANT_ROUND_TRIP_S
    try:
        return get_store(group).compare_set(_KEY, "", str(is_distant)) == b"True"
    except RuntimeError as error:
        raise PeerError(f"collective: the group's store is lost ({error}); has its host ended?") from error
