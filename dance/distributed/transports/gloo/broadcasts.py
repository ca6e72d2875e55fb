"""Uncompressed broadcasts that, unlike gloo's own, fail if a rank dies in mid-message."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from dance.distributed.groups.torch_internals import get_timeout
from dance.distributed.transports.gloo.watchdog import get_watchdog

_TAG = 0  # the group has no other point-to-point messages, and gloo keeps the order of those with one tag


def broadcast_parts(group: dist.ProcessGroup, parts: Sequence[tuple[int, torch.Tensor]]) -> None:
    """Sends each part, a source rank and its bytes, straight to all others; RuntimeError if one is lost."""
    rank = group.rank()
    peers = [peer for peer in range(group.size()) if peer != rank]
    watchdog = get_watchdog(group)
    for peer in peers:
        watchdog.watch(peer)
    # Receives come first: gloo tells the peer of each, and that notice must not queue behind data.
    works = [(group.recv([data], source, _TAG), source) for source, data in parts if source != rank]
    for source, data in parts:
        if source == rank:
            works += [(group.send([data], peer, _TAG), peer) for peer in peers]
    timeout = get_timeout(group)
    for work, peer in works:
        watchdog.wait(work, peer, timeout)
