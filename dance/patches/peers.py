"""Publishing over a process group: followers request from the publishers the data that a folder would hold.

For each version, the first publishing rank sends an *announcement*: the publishing ranks, a line break, and
the index of versions. A follower then sends requests, [kind, batch number] as JSON, for the "layout" of the
tensors, the "patch", or one batch of the "full" version. Each is answered by records. An empty message ends
an answer, and also a follower's requests.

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
from torch.distributed.device_mesh import DeviceMesh

from dance.distributed.connections import watch_connections
from dance.distributed.settings_check import GroupGather, gather_settings
from dance.errors import PeerError
from dance.patches.index import Index, Version
from dance.patches.layout import Layout
from dance.patches.records import MAX_RECORD_NBYTES, parse_layout

_TAG = 0x70617463  # keeps these messages apart from the program's own


def gather_json(value: object, mesh: DeviceMesh) -> list[Any]:
    """Returns the JSON values of all ranks of a device mesh, in the order of their ranks."""
    values_by_rank = {str(dist.get_rank()): value}
    for dim in range(mesh.ndim):
        gather = GroupGather(mesh.get_group(dim), torch.device(mesh.device_type))
        peer_values = gather_settings(values_by_rank, gather)
        if peer_values is not None:  # None: the group has no other rank
            for values in peer_values:
                values_by_rank.update(values)
    return [values_by_rank[rank] for rank in sorted(values_by_rank, key=int)]


class Peers:
    """One rank's end of a process group; ranks are global ones. ``src``: a follower's first publisher."""

    def __init__(self, group: object, src: int = 0) -> None:
        if not isinstance(group, dist.ProcessGroup):
            raise ValueError(f"expected a path, a URL or a process group with this rank, got {group!r}")
        if "cpu" not in dist.get_backend_config(group):
            raise ValueError(
                f"patches travel in CPU memory, which {dist.get_backend(group)} cannot send; pass "
                'torch.distributed.new_group(backend="gloo")'
            )
        watch_connections(group)
        self._group = group
        self.rank = dist.get_rank()
        self.ranks = dist.get_process_group_ranks(group)
        self._publishers = [src]
        self._waiting_publishers: list[int] = []

    def serve(
        self, follower: int, announcement: bytes | None, answer: Callable[[str, int], Iterable[bytes]]
    ) -> None:
        """Sends the announcement, if this rank has it, and answers a follower's requests until it is done."""
        if announcement is not None:
            self._send(follower, announcement)
        while request := self._receive(follower):
            kind, batch_number = json.loads(request)
            for record in answer(kind, batch_number):
                self._send(follower, record)
            self._send(follower, b"")

    def receive_index(self) -> Index:
        """Waits for the next version. Returns an index with it and the previous one. `finish` must follow."""
        announcement = self._receive(self._publishers[0])
        ranks_text, _, index_text = announcement.partition(b"\n")
        self._publishers = json.loads(ranks_text)
        self._waiting_publishers = self._publishers
        return Index.parse(index_text, f"the message of rank {self._publishers[0]}")

    def request_layout(self, version: Version) -> Layout:
        data = b"".join(self._request(self._publishers[0], "layout"))
        return parse_layout(data, version)

    def request_records(self, part: int, kind: str) -> Iterator[bytes]:
        """Yields the record of each batch of the publisher at position ``part``."""
        publisher = self._publishers[part]
        if kind == "patch":
            yield from self._request(publisher, kind)
            return
        for batch_number in count():  # one at a time: an error while loading leaves no message in flight
            records = list(self._request(publisher, kind, batch_number))
            if not records:
                return
            yield records.pop()

    def finish(self) -> None:
        """Tells the publishers that this follower has finished, which unblocks them."""
        ranks = self._waiting_publishers
        self._waiting_publishers = []
        for rank in ranks:
            with suppress(PeerError):
                self._send(rank, b"")

    def _request(self, publisher: int, kind: str, batch_number: int = 0) -> Iterator[bytes]:
        self._send(publisher, json.dumps([kind, batch_number]).encode())
        while record := self._receive(publisher):
            yield record

    def _send(self, rank: int, data: bytes) -> None:
        self._transfer(dist.send, rank, torch.tensor([len(data)], device="cpu"))
        if data:
            self._transfer(dist.send, rank, torch.frombuffer(bytearray(data), dtype=torch.uint8))

    def _receive(self, rank: int) -> bytes:
        header = torch.zeros(1, dtype=torch.int64, device="cpu")
        self._transfer(dist.recv, rank, header)
        size = int(header)
        if not 0 <= size <= MAX_RECORD_NBYTES:
            raise PeerError(
                f"rank {rank} announced {size} bytes; do all ranks run the same version of dance?"
            )
        data = np.empty(size, np.uint8)
        if size:
            self._transfer(dist.recv, rank, torch.from_numpy(data))
        return data.tobytes()

    def _transfer(self, send_or_recv: Callable[..., object], rank: int, tensor: torch.Tensor) -> None:
        try:
            send_or_recv(tensor, rank, self._group, _TAG)
        except RuntimeError as error:
            raise PeerError(
                f"rank {rank} has ended or did not answer within the group's timeout; to reconnect, make a "
                "new process group, Publisher and Follower"
            ) from error
