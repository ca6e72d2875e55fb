"""`Machine`: the ranks that form one node, and the exact collectives among them."""

from __future__ import annotations

import hashlib
import os
import socket
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from itertools import groupby
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from dance.base.packing import pack, unpack
from dance.base.rendezvous import serve_store
from dance.base.site_names import NEW_GROUP_RANKS, get_site_names, get_withdrawn_ranks
from dance.distributed.engine.pieces import copy_each, unflatten_like
from dance.distributed.groups import lifetime
from dance.distributed.groups.model_tensors import group_by_size
from dance.distributed.groups.torch_internals import Store, TCPStore
from dance.distributed.members.seat import Group
from dance.distributed.members.siblings import Siblings
from dance.errors import PeerError

_MEETING = timedelta(minutes=5)  # for all ranks of a machine to start
_TIMEOUT = timedelta(hours=12)  # the other ranks wait while the first one catches up
_POLL_S = 0.05
_BUCKET_NBYTES = 1 << 25


@dataclass(frozen=True, kw_only=True)
class Placement:
    """Where the launcher has put this process.

    Attributes:
        node: The number of its machine, among ``nodes``.
        ranks: Those of its machine.
    """

    rank: int
    world_size: int
    node: int
    nodes: frozenset[int]
    ranks: range

    @classmethod
    def from_env(cls) -> Placement:
        """Reads torchrun's variables. Without those of machines, each process is one."""
        rank = int(os.environ["RANK"])
        world_size = max(int(os.environ["WORLD_SIZE"]), rank + 1)
        if "GROUP_RANK" not in os.environ or "LOCAL_WORLD_SIZE" not in os.environ:
            nodes = frozenset(range(world_size)) - get_withdrawn_ranks() | {rank}
            return cls(rank=rank, world_size=world_size, node=rank, nodes=nodes, ranks=range(rank, rank + 1))
        if missing := [name for name in ("LOCAL_RANK", "GROUP_WORLD_SIZE") if name not in os.environ]:
            raise ValueError(
                f"members: the environment has GROUP_RANK, but lacks {' and '.join(missing)}; set LOCAL_RANK "
                "to this rank's number within its machine, and GROUP_WORLD_SIZE to the number of machines"
            )
        first_rank = rank - int(os.environ["LOCAL_RANK"])
        ranks = range(first_rank, first_rank + int(os.environ["LOCAL_WORLD_SIZE"]))
        node = int(os.environ["GROUP_RANK"])
        all_nodes = set(range(int(os.environ["GROUP_WORLD_SIZE"])))
        if sites := get_site_names(range(world_size)):  # the hub knows a site by its ranks
            node = first_rank
            all_nodes = {sites.index(site) for site in sites}
        nodes = frozenset(all_nodes) - get_withdrawn_ranks() | {node}
        return cls(rank=rank, world_size=world_size, node=node, nodes=nodes, ranks=ranks)


class Machine:
    """The ``ranks`` of one node, which meet at ``store``. The first is its *delegate*, and alone a member.

    If one of them is lost, the collectives of the others raise PeerError, and so the node is lost.

    Attributes:
        index: That of this process among the ranks.
    """

    def __init__(self, rank: int = 0, ranks: Sequence[int] = (0,), store: Store | None = None) -> None:
        self.index = ranks.index(rank)
        self.size = len(ranks)
        self._ranks = ranks
        self._store = store
        self._host_group: dist.ProcessGroup | None = None
        self._gpu_group: dist.ProcessGroup | None = None

    @classmethod
    def meet(cls, placement: Placement) -> tuple[Machine, Siblings]:
        """Returns once all ranks of this machine have called it. It needs no other machine."""
        size = len(placement.ranks)
        if size == 1:
            return cls(), Siblings(_open_file(), placement.rank, placement.ranks)
        # An abstract socket ends with its process, so a restarted machine finds nothing of its last start.
        run = f"{os.environ['MASTER_ADDR']} {os.environ['MASTER_PORT']} {placement.node}"
        name = f"\0dance-machine-{hashlib.sha256(run.encode()).hexdigest()[:24]}"
        is_delegate = placement.rank == placement.ranks[0]
        try:
            store, descriptor = _host_store(name, size) if is_delegate else _join_store(name)
        except OSError as error:
            raise PeerError(
                f"members: the {size} ranks of node {placement.node} have not met ({error}); start all of "
                "them together and only once, on one machine"
            ) from error
        siblings = Siblings(descriptor, placement.rank, placement.ranks)
        return cls(placement.rank, placement.ranks, store), siblings

    @property
    def is_delegate(self) -> bool:
        return self.index == 0

    def connect(self, device: torch.device) -> None:
        """Forms the machine's groups: over gloo, and also over NCCL if each rank has its own GPU."""
        if self._store is None or self._host_group is not None:
            return
        rank = self._ranks[self.index]
        token = NEW_GROUP_RANKS.set(self._ranks)
        try:
            self._host_group = lifetime.make_group(
                self._store, "dance/machine", self._ranks, rank, connect_s=_TIMEOUT.seconds, timeout=_TIMEOUT
            )
            if device.type == "cuda" and dist.is_nccl_available() and not self._shares_gpus(device):
                self._gpu_group = lifetime.make_nccl_group(self._store, "dance/gpus", self._ranks, rank)
                lifetime.open_communicator(self._gpu_group, device)
        finally:
            NEW_GROUP_RANKS.reset(token)

    @property
    def group(self) -> Group:
        """The ranks over gloo, with their indices as nodes."""
        assert self._host_group is not None
        return Group(generation=0, nodes=tuple(range(self.size)), process_group=self._host_group)

    def draw_start_id(self) -> str:
        """Returns a name for this start of the machine, once all of its ranks have called it."""
        start_id = uuid.uuid4().hex[:8]
        with _explain_loss():
            return start_id if self._store is None else self._gather_texts("start", start_id)[0]

    def _shares_gpus(self, device: torch.device) -> bool:
        """NCCL refuses two ranks on one GPU."""
        gpus = self._gather_texts("gpu", str(torch.cuda.get_device_properties(device).uuid))
        return len(set(gpus)) < self.size

    def _gather_texts(self, topic: str, text: str) -> list[str]:
        """Returns the ``text`` of each rank. It works before `connect`."""
        assert self._store is not None
        keys = [f"{topic}/{index}" for index in range(self.size)]
        self._store.set(keys[self.index], text)
        self._store.wait(keys, _MEETING)
        texts = [value.decode() for value in self._store.multi_get(keys)]
        self._store.set(f"{keys[self.index]}/read", "")
        if self.is_delegate:  # the store ends with its process, which may have nothing left to do
            self._store.wait([f"{key}/read" for key in keys], _MEETING)
        return texts

    def tell(self, news: object = None) -> Any:
        """Returns the delegate's ``news``, which are small and of the types that `pack` takes."""
        if self.size == 1:
            return news
        data = bytearray(pack(news)) if self.is_delegate else bytearray()
        length = torch.tensor([len(data)], dtype=torch.int64, device="cpu")
        self.broadcast([length])
        data += bytes(int(length) - len(data))
        self.broadcast([torch.frombuffer(data, dtype=torch.uint8)])
        return news if self.is_delegate else unpack(data)

    def gather(self, row: Tensor) -> Tensor:
        """Returns the flat ``row`` on the CPU of each rank, as a matrix."""
        rows = row.expand(self.size, -1).clone()
        if self.size > 1:
            with _explain_loss():
                dist.all_gather(list(rows), row, self._host_group)
        return rows

    def add_up(self, tensors: Sequence[Tensor]) -> None:
        """Gives the delegate the sums of ``tensors``, in place. Those of the other ranks become undefined."""
        self._apply(tensors, dist.reduce)

    def broadcast(self, tensors: Sequence[Tensor]) -> None:
        """Gives all ranks the values of the delegate's ``tensors``."""
        self._apply(tensors, dist.broadcast)

    @torch.no_grad()
    def _apply(self, tensors: Sequence[Tensor], collective: Callable[..., object]) -> None:
        if self.size == 1:
            return
        for bucket in _fill_buckets(tensors):
            group = self._gpu_group if bucket[0].is_cuda and self._gpu_group else self._host_group
            assert group is not None
            delegate = dist.get_global_rank(group, 0)
            is_in_place = len(bucket) == 1 and bucket[0].is_contiguous()
            flat = bucket[0] if is_in_place else torch.cat([tensor.flatten() for tensor in bucket])
            with _explain_loss():
                collective(flat, delegate, group=group)
            if not is_in_place:
                copy_each(bucket, unflatten_like(flat, bucket))

    def close(self) -> None:
        """Lets the other ranks fail at once if they still wait for this one."""
        if self._host_group is not None:
            lifetime.destroy(self._host_group)
            self._host_group = None


@contextmanager
def _explain_loss() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise PeerError(
            "members: another rank of this machine has ended, or makes other calls, so the machine leaves "
            "the run; start all of its ranks again"
        ) from error


def _fill_buckets(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Yields runs of tensors of one dtype and device, which are small or single."""
    for _, alike in groupby(tensors, lambda tensor: (tensor.dtype, tensor.device)):
        yield from group_by_size(alike, _BUCKET_NBYTES)


def _open_file() -> int:
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _host_store(name: str, size: int) -> tuple[Store, int]:
    """Starts a store on loopback, and gives the other ranks its port and the descriptor of a new file."""
    with socket.socket(socket.AF_UNIX) as door:
        door.bind(name)
        door.listen(size)
        door.settimeout(_MEETING.seconds)
        store = serve_store(socket.create_server(("127.0.0.1", 0)))
        descriptor = _open_file()
        for _ in range(size - 1):
            with door.accept()[0] as peer:
                socket.send_fds(peer, [str(store.port).encode()], [descriptor])
    return store, descriptor


def _join_store(name: str) -> tuple[Store, int]:
    deadline_s = time.monotonic() + _MEETING.seconds
    while time.monotonic() < deadline_s:
        with socket.socket(socket.AF_UNIX) as door:
            if door.connect_ex(name) == 0:
                port, descriptors, _, _ = socket.recv_fds(door, 8, 1)
                if descriptors:
                    return TCPStore("127.0.0.1", int(port), is_master=False, timeout=_MEETING), descriptors[0]
        time.sleep(_POLL_S)
    raise TimeoutError("its first rank has not come")
