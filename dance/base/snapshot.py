"""Snapshots, copies and pickles of objects that have per-rank state.

Ranks differ mostly in their residuals. Snapshots stay complete in checkpoint formats that flatten
dictionaries, in a file that only rank 0 writes, and when the world size changes.

This module must import without torch, so functions import it when they need it.

``state_dict`` is never a collective, because programs call it at one rank.
"""

from __future__ import annotations

import hashlib
import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

from dance.errors import PeerError

_LOG = logging.getLogger("dance")
_COPY_PREFIX = (
    "part of rank "  # with the rank's number, this is the key of the copy that `wrap_snapshot` adds
)
_CHUNK_NBYTES = 1 << 26  # per broadcast, because NCCL groups stage data on the GPU

PER_RANK_REMEDY = (
    "every rank loads its own. Where one rank writes for all, save full_state_dict(), which all ranks call, "
    "or hand the trainer .all_ranks instead of the state"
)


def wrap_snapshot(state: dict[str, Any]) -> dict[str, Any]:
    """Returns ``state`` with a second copy of itself as one value, under the name of its rank.

    torch.distributed.checkpoint flattens dictionaries, saves only one rank's value for equal keys, and loads
    only keys that the target already has, which in a new process excludes all residuals. A tuple is not
    flattened, and every rank saves its own. Both copies hold the same tensors; torch.save writes them once.
    """
    rank, world = rank_and_world()
    return {**state, f"{_COPY_PREFIX}{rank}": (state, world)}


def unwrap_snapshot(state: Mapping[str, Any]) -> dict[str, Any]:
    """Undoes `wrap_snapshot`, and returns the plain snapshot.

    The outer entries are preferred, since the user may have changed them. But a format that flattens
    dictionaries rebuilds them as new objects, perhaps incomplete; then the copy is returned.
    """
    entries = {key: value for key, value in state.items() if not _is_copy_key(key)}
    container_keys = [key for key, value in entries.items() if _is_container(value)]
    for copy_key in state.keys() - entries.keys():
        copy, _world = state[copy_key]
        shares_objects = any(entries[key] is copy.get(key) for key in container_keys)
        if not shares_objects:
            return dict(copy)
    return entries


def _is_copy_key(key: object) -> bool:
    return str(key).startswith(_COPY_PREFIX)


def _is_container(value: object) -> bool:
    """Returns whether ``value`` is a dict, list or tensor. Unlike a number, it has a meaningful identity."""
    return isinstance(value, (dict, list)) or hasattr(value, "shape")


def check_snapshot_rank(state: Mapping[str, Any], caller: str) -> None:
    """Raises ValueError if ``state`` was saved by another rank or with another world size.

    A process without a process group may load any state.
    """
    saved_place = find_other_place(state)
    if saved_place is not None:
        check_rank_and_world(saved_place, rank_and_world(), caller)


def find_other_place(state: Mapping[str, Any]) -> tuple[int, int] | None:
    """Returns the (rank, world size) that saved ``state``; None if this process can take it as its own."""
    if _get_distributed() is None:
        return None
    for key, value in state.items():
        if _is_copy_key(key):
            saved_rank = int(key.removeprefix(_COPY_PREFIX))
            _copy, saved_world = value
            if saved_world > 1 and (saved_rank, saved_world) != rank_and_world():
                return saved_rank, saved_world
    return None


def admit_other_place(
    saved_place: tuple[int, int], current_place: tuple[int, int], caller: str, reshard: str = ""
) -> None:
    """Logs what is lost where ranks with equal models load the snapshot of one of them.

    After a change of the world size only that of rank 0 is admitted. Another one raises ValueError, because
    several ranks have then saved, and resharding loses nothing.
    """
    saved_rank, saved_world = saved_place
    _, world = current_place
    if saved_rank != 0 and saved_world != world:
        check_rank_and_world(saved_place, current_place, caller, reshard)
    _LOG.warning(
        "dance: rank %d of %d resumes from the snapshot of rank %d of %d, which lacks the residuals (unsent "
        "gradients) of all other ranks; to keep them, save full_state_dict(), which all ranks call%s",
        *current_place,
        *saved_place,
        f", or load {reshard}(the snapshots of all ranks, rank, world)" if reshard else "",
    )


def check_rank_and_world(
    saved_place: tuple[int, int], current_place: tuple[int, int], caller: str, reshard: str = ""
) -> None:
    """Raises ValueError if the (rank, world size) of a snapshot differ from those of this process.

    ``reshard`` names the resharding function that the message suggests.
    """
    if saved_place == current_place:
        return
    saved_rank, saved_world = saved_place
    rank, world = current_place
    message = (
        f"{caller}: the snapshot is of rank {saved_rank} of {saved_world}, this is rank {rank} of {world}; "
        f"{PER_RANK_REMEDY}"
    )
    if reshard:
        message += f"; if their number has changed, load {reshard}(the snapshots of all ranks, rank, world)"
    raise ValueError(message)


def reshard_snapshots(
    states: Sequence[Mapping[str, Any]],
    rank: int,
    world: int,
    residuals_key: str,
    reshard: Callable[[Sequence[Any], int, int], Any],
) -> dict[str, Any]:
    """Returns the snapshot for ``rank`` of ``world`` from the snapshots of all former ranks, in their order.

    With an unchanged world every rank gets its own. Otherwise ``reshard`` redistributes the values of
    ``residuals_key``, if no rank's is None; everything else is equal on all ranks.
    """
    snapshots = [unwrap_snapshot(state) for state in states]
    _check_rank_order(snapshots)
    if len(states) == world:
        return dict(states[rank])
    residuals_by_rank = [snapshot[residuals_key] for snapshot in snapshots]
    residuals = None if None in residuals_by_rank else reshard(residuals_by_rank, rank, world)
    return {**snapshots[0], "rank": rank, "world": world, residuals_key: residuals}


def _check_rank_order(snapshots: Sequence[Mapping[str, Any]]) -> None:
    """Raises ValueError unless these are the snapshots of all ranks, in order of rank."""
    places = [(snapshot["rank"], snapshot["world"]) for snapshot in snapshots]
    if not any(world for _, world in places):  # before the first step no snapshot knows its rank
        return
    if places != [(rank, len(snapshots)) for rank in range(len(snapshots))]:
        text = ", ".join(f"{rank} of {world}" for rank, world in places)
        raise ValueError(f"reshard: expected the snapshots of all ranks in their order, got those of {text}")


class HasRankState:
    """Base class of objects with per-rank state; saves the states of all ranks as one."""

    def state_dict(self) -> dict[str, Any]:
        raise NotImplementedError

    def load_state_dict(self, state: Any) -> None:
        raise NotImplementedError

    def _state_group(self) -> Any:
        """Returns the process group whose ranks each have a part of the state; None: the default one."""
        return None

    def full_state_dict(self, dst: int | None = None) -> dict[str, Any]:
        """Returns the snapshots of all ranks as one, on the CPU. All ranks call it, as a collective.

        `load_state_dict` accepts it on every rank, also with another world size. It is as large as all parts
        together: with ``dst`` only that rank gets it, the others an empty dictionary.

        Under DDP the ranks have equal models, so one file is enough:

            residuals = state.full_state_dict(dst=0)
            if torch.distributed.get_rank() == 0:
                saved = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "dance": residuals}
                torch.save(saved, "last.pt")

        All ranks of the new run load it after ``attach``:

            saved = torch.load("last.pt")
            model.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
            state.load_state_dict(saved["dance"])
        """
        states = _gather_states(self.state_dict(), self._state_group(), dst)
        return {"ranks": states} if states else {}

    @property
    def all_ranks(self) -> AllRanks:
        """This object with `full_state_dict` as its ``state_dict``, for trainers that save and load.

        Every rank then briefly holds 4 bytes per parameter and rank. Passing the object itself avoids that,
        but only the same number of ranks can load the result. Give it to Fabric, to Accelerate's
        ``register_for_checkpointing``, or to torch.distributed.checkpoint:

            import torch.distributed.checkpoint as dcp
            dcp.save({"model": ddp.module.state_dict(), "compression": state.all_ranks}, checkpoint_id=folder)

        Any number of ranks load that after ``attach``:

            saved = {"model": ddp.module.state_dict(), "compression": state.all_ranks}
            dcp.load(saved, checkpoint_id=folder)
            ddp.module.load_state_dict(saved["model"])
        """
        return AllRanks(self)


class AllRanks:
    """Saves and loads the state of all ranks as one. All ranks call both methods."""

    def __init__(self, part: HasRankState) -> None:
        self._part = part

    def state_dict(self) -> dict[str, Any]:
        return self._part.full_state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._part.load_state_dict(state)


def rank_and_world(group: Any = None) -> tuple[int, int]:
    """Returns this process's rank in ``group`` and the world size; (0, 1) without process groups."""
    dist = _get_distributed()
    if dist is None:
        return 0, 1
    return dist.get_rank(group), dist.get_world_size(group)


def _get_distributed() -> Any:
    """Returns torch.distributed if it is initialised. Imports nothing."""
    dist: Any = sys.modules.get("torch.distributed")
    return dist if dist is not None and dist.is_available() and dist.is_initialized() else None


class _Header(NamedTuple):
    """Announces a rank's serialized state. A size of 0 says that the rank could not serialize it."""

    nbytes: int
    checksum: int


def _gather_states(state: dict[str, Any], group: Any, dst: int | None) -> tuple[dict[str, Any], ...]:
    """Returns ``state`` of all ranks in rank order, on the CPU; empty on ranks other than ``dst``."""
    rank, world = rank_and_world(group)
    if dst is not None and dst not in range(world):
        raise ValueError(f"full_state_dict: expected dst to be a rank below {world}, got {dst!r}")
    from dance.base.packing import pack, unpack

    try:
        local_data = bytearray(pack(unwrap_snapshot(state)))
    except ValueError:
        if world > 1:  # so that no rank waits for this one
            _gather_headers(bytearray(), group)
        raise
    if world == 1:
        return (unpack(local_data),)

    headers = _gather_headers(local_data, group)
    for source, header in enumerate(headers):
        if header.nbytes == 0:
            raise ValueError(
                f"full_state_dict: rank {source} has a state that cannot be saved; see its error"
            )
    states = []
    for source, header in enumerate(headers):
        data = local_data if source == rank else bytearray(header.nbytes)
        broadcast_bytes(data, source, group)
        if dst is None or dst == rank:
            if _compute_checksum(data) != header.checksum:
                raise PeerError(f"full_state_dict: rank {source} sent a state with a wrong checksum")
            states.append(unpack(data))
    return tuple(states)


def broadcast_bytes(data: bytearray, source: int, group: Any = None) -> None:
    """Overwrites ``data`` with that of rank ``source`` of ``group``, which has the same length."""
    import torch

    for chunk in torch.split(torch.frombuffer(data, dtype=torch.uint8), _CHUNK_NBYTES):
        device_chunk = chunk.to(_choose_device(group))
        _get_distributed().broadcast(device_chunk, group=group, group_src=source)
        chunk.copy_(device_chunk)


def _gather_headers(data: bytearray, group: Any) -> list[_Header]:
    """Returns the length and the checksum of each rank's data."""
    import torch

    _, world = rank_and_world(group)
    local_header = torch.tensor(
        [len(data), _compute_checksum(data)], dtype=torch.int64, device=_choose_device(group)
    )
    headers = [torch.empty_like(local_header) for _ in range(world)]
    _get_distributed().all_gather(headers, local_header, group=group)
    return [_Header(*header.tolist()) for header in headers]


def _compute_checksum(data: bytearray) -> int:
    """Returns a hash that fits into an int64 tensor."""
    return int.from_bytes(hashlib.sha256(data).digest()[:8], "little", signed=True)


def _choose_device(group: Any) -> str:
    """Returns a device whose tensors ``group`` can send."""
    return "cpu" if "cpu:" in _get_distributed().get_backend_config(group) else "cuda"


def check_default_group(group: Any, caller: str) -> None:
    """Raises TypeError unless ``group`` is the default process group, which every process has."""
    if group is not None:
        raise TypeError(
            f"{caller}: can be copied and pickled only with the default process group, this has another; "
            "make a new one with it, and pass on the state_dict()"
        )


class Copyable:
    """Base class of objects with locks, process groups or running work that can be copied and pickled.

    Attributes in ``_attribute_factories`` are not copied: a copy gets new ones from the factory functions
    given there.
    """

    _attribute_factories: ClassVar[Mapping[str, Callable[[], Any]]]

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name not in self._attribute_factories}

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        vars(self).update(state)
        for name, factory in self._attribute_factories.items():
            setattr(self, name, factory())
