"""A process group as a location: followers request from the publisher the files that a folder would hold.

A follower sends the name of a file, and the publisher answers with its blocks. An empty message ends an
answer, and also a follower's requests for this version.

Messages are point to point, so a follower that needs a full version, or has died, affects no other.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial

import numpy as np
import torch
import torch.distributed as dist

from dance.distributed.groups.connections import watch_connections
from dance.errors import PeerError
from dance.patches.index import INDEX_FILE, Index, Kind, Version
from dance.patches.layout import Layout
from dance.patches.records import MAX_RECORD_NBYTES, Spool, format_file_name, frame_records

_TAG = 0x70617463  # keeps these messages apart from the program's own
_BLOCK_NBYTES = 1 << 22


class _Peers:
    """One rank's end of a process group; ranks are global ones."""

    def __init__(self, group: object) -> None:
        if not isinstance(group, dist.ProcessGroup):
            raise ValueError(f"expected a path, a URL or a process group with this rank, got {group!r}")
        if "cpu" not in dist.get_backend_config(group):
            raise ValueError(
                f"patches travel in CPU memory, which {dist.get_backend(group)} cannot send; pass "
                'torch.distributed.new_group(backend="gloo")'
            )
        watch_connections(group)
        self._group = group
        self._other_ranks = [rank for rank in dist.get_process_group_ranks(group) if rank != dist.get_rank()]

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


class GroupLocation(_Peers):
    """A follower's end, with the reading methods of `Location`. Requests wait until ``src`` publishes."""

    def __init__(self, group: object, src: int) -> None:
        super().__init__(group)
        if src not in self._other_ranks:
            raise ValueError(
                f"Follower: src={src!r} is not among the group's other ranks {self._other_ranks}; pass the "
                "global rank that runs the Publisher as src"
            )
        self._src = src
        self.display_url = f"rank {src}"

    def read(self, name: str) -> bytes:
        return b"".join(self.stream(name))

    def stream(self, name: str) -> Generator[bytes]:
        self._send(self._src, name.encode())
        blocks = iter(partial(self._receive, self._src), b"")
        try:
            yield from blocks
        except GeneratorExit:
            for _ in blocks:  # they must not be taken for the next answer
                pass

    def local_path(self, name: str) -> None:
        return None

    def release(self) -> None:
        """Ends the requests for this version, which unblocks the publisher."""
        with suppress(PeerError):
            self._send(self._src, b"")


class GroupStore(_Peers):
    """The publisher's end, with the methods of `Store`. It keeps only the newest patch."""

    def __init__(self, group: object, layout: Layout) -> None:
        super().__init__(group)
        self._layout = layout
        self._previous_versions: tuple[Version, ...] = ()  # at most one, without files
        self._patch_spool = Spool()

    def begin(self) -> int:
        return Index(versions=self._previous_versions).newest_number + 1

    def write(self, version: Version, kind: Kind, records: Iterable[bytes]) -> int:
        return self._patch_spool.write(frame_records(records))

    def commit(self, version: Version, encode_full: Callable[[], Iterable[bytes]]) -> int:
        """Serves each follower in a thread, and drops those that do not answer. Returns the bytes sent."""
        # A full version is made on request, so the size of the weights stands for its own.
        index = Index(versions=(*self._previous_versions, replace(version, full=self._layout.nbytes)))
        self._previous_versions = (replace(version, patch=None),)
        small_files = {
            INDEX_FILE: index.to_bytes(),
            f"{self._layout.name}.layout": self._layout.compressed_text,
        }
        sizes = []

        def read_form(name: str) -> Iterator[bytes]:
            if name == format_file_name(version, "full"):
                yield from frame_records(encode_full())
                return
            for start in range(0, version.sizes["patch"], _BLOCK_NBYTES):
                yield self._patch_spool.read(start, _BLOCK_NBYTES)

        def serve(rank: int) -> bool:
            with suppress(PeerError):
                while name := self._receive(rank).decode():
                    if name in small_files:
                        self._send(rank, small_files[name])
                    else:
                        for block in read_form(name):
                            self._send(rank, block)
                            sizes.append(len(block))
                    self._send(rank, b"")
                return True
            return False

        ranks = self._other_ranks
        with ThreadPoolExecutor(max(1, len(ranks))) as pool:
            successes = list(pool.map(serve, ranks))
        lost_ranks = [rank for rank, success in zip(ranks, successes, strict=True) if not success]
        if lost_ranks:
            self._other_ranks = [rank for rank in ranks if rank not in lost_ranks]
            warnings.warn(
                f"publish: ranks {lost_ranks} do not answer and receive no more versions", stacklevel=3
            )
        return sum(sizes)
