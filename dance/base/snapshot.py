"""Snapshots, copies and pickles of objects that have per-rank state.

Snapshots stay complete in checkpoint formats that flatten dictionaries, in a file that only rank 0 writes,
and when the world size changes.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

from dance.errors import PeerError

_PART = "part of rank "  # and the rank's number
_CHUNK_NBYTES = 1 << 26  # per broadcast, because NCCL groups stage data on the GPU

REMEDY = (
    "every rank loads its own. Where one rank writes for all, save full_state_dict(), which all ranks call, "
    "or hand the trainer .all_ranks instead of the state"
)


def with_whole(state: dict[str, Any]) -> dict[str, Any]:
    """Returns ``state`` with a second copy of itself as one value, under the name of its rank.

    torch.distributed.checkpoint flattens dictionaries, saves only one rank's value for equal keys, and loads
    only keys that the target already has, which in a new process excludes all residuals. A tuple is not
    flattened, and every rank saves its own. Both copies hold the same tensors; torch.save writes them once.
    """
    rank, world = rank_and_world()
    return {**state, f"{_PART}{rank}": (state, world)}


def restored(state: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the argument of `with_whole`, including the caller's later changes."""
    parts = {name: value for name, value in state.items() if not str(name).startswith(_PART)}
    for kept in state.keys() - parts.keys():
        whole, _ = state[kept]
        # A format that flattens dictionaries returns new objects; then only the tuple is complete.
        if not any(value is whole.get(name) for name, value in parts.items() if _is_part(value)):
            return dict(whole)
    return parts


def check_rank(state: Mapping[str, Any], caller: str) -> None:
    """Raises ValueError if ``state`` was saved by another rank or with another world size.

    A process without a process group may load any state.
    """
    for name, value in state.items():
        if _distributed() is not None and str(name).startswith(_PART) and value[1] > 1:
            check_place((int(name.removeprefix(_PART)), value[1]), rank_and_world(), caller)


def check_place(saved: tuple[int, int], here: tuple[int, int], caller: str, reshard: str = "") -> None:
    """Raises ValueError if the (rank, world size) of a snapshot differ from ``here``.

    ``reshard`` names the resharding function that the message suggests.
    """
    if saved != here:
        change = f"; if their number has changed, load {reshard}(the snapshots of all ranks, rank, world)"
        raise ValueError(
            f"{caller}: the snapshot is of rank {saved[0]} of {saved[1]}, this is rank {here[0]} of "
            f"{here[1]}; {REMEDY}{change if reshard else ''}"
        )


def resharded(
    states: Sequence[Mapping[str, Any]],
    rank: int,
    world: int,
    residuals: str,
    reshard: Callable[[Sequence[Any], int, int], Any],
) -> dict[str, Any]:
    """Returns the snapshot for ``rank`` of ``world`` from the snapshots of all former ranks, in their order.

    With an unchanged world every rank gets its own. Otherwise ``reshard`` redistributes the values of
    the key ``residuals``, if no rank's is None; everything else is equal on all ranks.
    """
    parts = [restored(state) for state in states]
    found = [(part["rank"], part["world"]) for part in parts]
    # Before the first step no snapshot knows its rank.
    if any(of for _, of in found) and found != [(each, len(parts)) for each in range(len(parts))]:
        texts = ", ".join(f"{each} of {of}" for each, of in found)
        raise ValueError(f"reshard: expected the snapshots of all ranks in their order, got those of {texts}")
    if len(states) == world:
        return dict(states[rank])
    kept = [part[residuals] for part in parts]
    divided = None if None in kept else reshard(kept, rank, world)
    return {**parts[0], "rank": rank, "world": world, residuals: divided}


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
        """
        states = _gathered(self.state_dict(), self._state_group(), dst)
        return {"ranks": states} if states else {}

    @property
    def all_ranks(self) -> AllRanks:
        """This object with `full_state_dict` as its ``state_dict``, for trainers that save and load.

        Example::

            accelerator.register_for_checkpointing(state.all_ranks)
            dcp.save({"model": model.state_dict(), "compression": state.all_ranks}, checkpoint_id=folder)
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
    dist = _distributed()
    return (0, 1) if dist is None else (dist.get_rank(group), dist.get_world_size(group))


def _distributed() -> Any:
    """Returns torch.distributed if it is initialised. Imports nothing."""
    dist: Any = sys.modules.get("torch.distributed")
    return dist if dist is not None and dist.is_available() and dist.is_initialized() else None


def _gathered(state: dict[str, Any], group: Any, dst: int | None) -> tuple[dict[str, Any], ...]:
    """Returns ``state`` of all ranks in rank order, on the CPU; empty on ranks other than ``dst``."""
    rank, world = rank_and_world(group)
    if dst is not None and dst not in range(world):
        raise ValueError(f"full_state_dict: expected dst to be a rank below {world}, got {dst!r}")
    from dance.base.packing import pack, unpack

    try:
        own = bytearray(pack(restored(state)))
    except ValueError:
        if world > 1:  # so that no rank waits for this one
            _heads(bytearray(), group)
        raise
    if world == 1:
        return (unpack(own),)
    heads = _heads(own, group)
    if failed := [source for source, (size, _) in enumerate(heads) if not size]:
        raise ValueError(f"full_state_dict: rank {failed[0]} has a state that cannot be saved; see its error")
    states = []
    for source, (size, digest) in enumerate(heads):
        data = own if source == rank else bytearray(size)
        broadcast_bytes(data, source, group)
        if dst in (None, rank):
            if _digest(data) != digest:
                raise PeerError(f"full_state_dict: rank {source} sent a state with a wrong checksum")
            states.append(unpack(data))
    return tuple(states)


def broadcast_bytes(data: bytearray, source: int, group: Any = None) -> None:
    """Overwrites ``data`` with that of rank ``source`` of ``group``, which has the same length."""
    import torch

    for chunk in torch.split(torch.frombuffer(data, dtype=torch.uint8), _CHUNK_NBYTES):
        moved = chunk.to(_device(group))
        _distributed().broadcast(moved, group=group, group_src=source)
        chunk.copy_(moved)


def _heads(data: bytearray, group: Any) -> list[list[int]]:
    """Returns the length and the digest of each rank's data."""
    import torch

    own = torch.tensor([len(data), _digest(data)], dtype=torch.int64, device=_device(group))
    heads = [torch.empty_like(own) for _ in range(rank_and_world(group)[1])]
    _distributed().all_gather(heads, own, group=group)
    return [head.tolist() for head in heads]


def _digest(data: bytearray) -> int:
    return int.from_bytes(hashlib.sha256(data).digest()[:8], "little", signed=True)


def _device(group: Any) -> str:
    return "cpu" if "cpu:" in _distributed().get_backend_config(group) else "cuda"


def _is_part(value: Any) -> bool:
    return isinstance(value, (dict, list)) or hasattr(value, "shape")


def check_group(group: Any, caller: str) -> None:
    """Raises TypeError unless ``group`` is the default process group, which every process has."""
    if group is not None:
        raise TypeError(
            f"{caller}: can be copied and pickled only with the default process group, this has another; "
            "make a new one with it, and pass on the state_dict()"
        )


class Copyable:
    """Base class of objects with locks, process groups or running work that can be copied and pickled.

    Attributes in ``_recreated`` are not copied: a copy gets new ones from the factory functions given there.
    """

    _recreated: ClassVar[Mapping[str, Callable[[], Any]]]

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name not in self._recreated}

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        vars(self).update(state)
        for name, make in self._recreated.items():
            setattr(self, name, make())
