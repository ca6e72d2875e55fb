"""The uncompressed collectives within a site. Unlike gloo's own, they fail if a rank dies in mid-message."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from dance.distributed.gloo.exact import combine_as_ring, split_as_ring, view_as_bytes
from dance.distributed.gloo.watchdog import get_watchdog
from dance.distributed.torch_internals import get_timeout

Part = tuple[int, torch.Tensor]  # a rank, and a contiguous vector from or for it

_TAG = 0  # the group has no other point-to-point messages, and gloo keeps the order of those with one tag
_PIECE_NBYTES = 1 << 20  # received from each peer at a time


def sum_in_place(group: dist.ProcessGroup, vector: torch.Tensor) -> None:
    """An all-reduce with the bits of gloo's. Raises RuntimeError after a timeout or a lost peer."""
    peers = _list_peers(group)
    if not peers:
        return
    rank = group.rank()
    shards = split_as_ring(vector.detach(), group.size())
    piece_numel = _PIECE_NBYTES // vector.itemsize
    buffers = {peer: torch.empty_like(shards[rank][:piece_numel]) for peer in peers}
    for start in range(0, len(shards[0]), piece_numel):
        pieces = [shard[start : start + piece_numel] for shard in shards]
        terms = {peer: buffers[peer][: len(pieces[rank])] for peer in peers}
        _transfer(group, receives=list(terms.items()), sends=[(peer, pieces[peer]) for peer in peers])
        combine_as_ring(torch.add, pieces[rank], terms, rank)
    broadcast_parts(group, list(enumerate(shards)))


def broadcast_parts(group: dist.ProcessGroup, parts: Sequence[Part]) -> None:
    """Sends each part from its rank to all others. Raises RuntimeError after a timeout or a lost peer."""
    receives = []
    sends = []
    for source, vector in parts:
        if source == group.rank():
            sends += [(peer, vector) for peer in _list_peers(group)]
        else:
            receives.append((source, vector))
    _transfer(group, receives=receives, sends=sends)


def _transfer(group: dist.ProcessGroup, *, receives: Sequence[Part], sends: Sequence[Part]) -> None:
    watchdog = get_watchdog(group)
    works = []
    # Receives come first: gloo tells the peer of each, and that notice must not queue behind data.
    for post, parts in ((group.recv, receives), (group.send, sends)):
        for peer, vector in parts:
            if vector.numel():
                watchdog.watch(peer)
                works.append((post([view_as_bytes(vector)], peer, _TAG), peer))
    timeout = get_timeout(group)
    for work, peer in works:
        watchdog.wait(work, peer, timeout)


def _list_peers(group: dist.ProcessGroup) -> list[int]:
    return [peer for peer in range(group.size()) if peer != group.rank()]
