"""Publishing over a process group: followers request from the publishers the data that a store would hold.

Messages are point to point, so a follower that needs a full version, or has died, affects no other.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import count
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from dance.distributed.connections import watch_connections
from dance.distributed.settings_check import GroupGather, gather_settings
from dance.errors import PeerError
from dance.patches.index import Index, Version
from dance.patches.layout import Layout
from dance.patches.records import LARGEST_RECORD, parse_layout

_TAG = 0x70617463  # keeps these messages apart from the program's own


def gather(value: Any, mesh: Any) -> list[Any]:
    """Returns the JSON values of all ranks of a device mesh, in the order of their ranks."""
    found = {str(dist.get_rank()): value}
    for dim in range(mesh.ndim):
        rows = gather_settings(found, GroupGather(mesh.get_group(dim), torch.device(mesh.device_type)))
        found = {rank: each for row in rows or [found] for rank, each in row.items()}
    return [found[rank] for rank in sorted(found, key=int)]


class Peers:
    """One rank's end of a process group; ranks are global ones. ``src``: a follower's first publisher."""

    def __init__(self, group: Any, src: int = 0) -> None:
        if not isinstance(group, dist.ProcessGroup):
            raise ValueError(f"expected a path, a URL or a process group with this rank, got {group!r}")
        if "cpu" not in dist.get_backend_config(group):
            raise ValueError(
                f"patches travel in CPU memory, which {dist.get_backend(group)} cannot send; pass "
                'torch.distributed.new_group(backend="gloo")'
            )
        watch_connections(group)
        self._group = group
        self.rank, self.ranks = dist.get_rank(), dist.get_process_group_ranks(group)
        self._publishers = [src]
        self._waiting: list[int] = []

    def serve(
        self, follower: int, index: bytes | None, answer: Callable[[str, int], Iterable[bytes]]
    ) -> None:
        """Answers a follower's requests until it is done; the first publisher sends the index first."""
        if index is not None:
            self._send(follower, index)
        while request := self._receive(follower):
            for record in answer(*json.loads(request)):
                self._send(follower, record)
            self._send(follower, b"")

    def versions(self) -> list[Version]:
        """Waits for the next version; returns the previous one, if any, and it. `done` must follow."""
        ranks, _, index = self._receive(self._publishers[0]).partition(b"\n")
        self._publishers = self._waiting = json.loads(ranks)
        return [*Index.parse(index, f"the message of rank {self._publishers[0]}").versions]

    def layout(self, version: Version) -> Layout:
        return parse_layout(b"".join(self._ask(0, "layout")), version)

    def records(self, version: Version, part: int, kind: str) -> Iterator[bytes]:
        if kind == "patch":
            yield from self._ask(part, kind)
            return
        for number in count():  # one at a time: an error while loading leaves no message in flight
            if not (records := list(self._ask(part, kind, number))):
                return
            yield records.pop()

    def done(self) -> None:
        """Tells the publishers that this follower has finished, which unblocks them."""
        ranks, self._waiting = self._waiting, []
        for rank in ranks:
            with suppress(PeerError):
                self._send(rank, b"")

    def _ask(self, part: int, kind: str, number: int = 0) -> Iterator[bytes]:
        self._send(self._publishers[part], json.dumps([kind, number]).encode())
        while record := self._receive(self._publishers[part]):
            yield record

    def _send(self, rank: int, data: bytes) -> None:
        self._transfer(dist.send, rank, torch.tensor([len(data)], device="cpu"))
        if data:
            self._transfer(dist.send, rank, torch.frombuffer(bytearray(data), dtype=torch.uint8))

    def _receive(self, rank: int) -> bytes:
        size = int(self._transfer(dist.recv, rank, torch.zeros(1, dtype=torch.int64, device="cpu")))
        if not 0 <= size <= LARGEST_RECORD:
            raise PeerError(
                f"rank {rank} announced {size} bytes; do all ranks run the same version of dance?"
            )
        data = np.empty(size, np.uint8)
        if size:
            self._transfer(dist.recv, rank, torch.from_numpy(data))
        return data.tobytes()

    def _transfer(self, call: Callable[..., Any], rank: int, tensor: torch.Tensor) -> torch.Tensor:
        try:
            call(tensor, rank, self._group, _TAG)
        except RuntimeError as error:
            raise PeerError(
                f"rank {rank} has ended or did not answer within the group's timeout; to reconnect, make a "
                "new process group, Publisher and Follower"
            ) from error
        return tensor
