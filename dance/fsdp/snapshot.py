"""`Sharding`: converts between the mean's snapshot and the stored one, which has residuals by parameter."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, cast

import torch
import torch.distributed as dist

from dance.base.other_world import share_refusal
from dance.base.snapshot import admit_other_place, find_other_place, rank_and_world, unwrap_snapshot
from dance.codecs.feedback_snapshot import (
    FeedbackSnapshot,
    Place,
    check_residuals,
    drop_arrays,
    reshard,
    widen_shard,
)
from dance.distributed.groups.torch_internals import get_store
from dance.fsdp.message import GradientMessage
from dance.fsdp.replicas import ReplicaGroup, get_replica_group
from dance.gradients.mean import MeanSnapshot
from dance.gradients.migration import convert_sharded

_SAME_MODEL = "load it into the model that it was saved with"
_OF_SHARD = {"low_rank", "look_ahead", "masked"}  # entries that hold only on the same mesh
_BESIDE_RESIDUALS = {*_OF_SHARD, "discards", "mesh"}


class Sharding:
    """The ``messages`` of a model, and the ``replicas`` of those that have any.

    A stored snapshot has the entries of `ErrorFeedback` at its top, so that `reshard` takes it.
    """

    def __init__(self, messages: Sequence[GradientMessage], replicas: Mapping[str, ReplicaGroup]) -> None:
        self._messages = messages
        self._replicas = replicas
        self._mesh = str(messages[0].param_group.mesh_info.mesh.mesh.tolist())

    def pack(self, snapshot: MeanSnapshot, *, is_whole: bool) -> dict[str, Any]:
        """Returns the stored form; with ``is_whole`` its residuals have the shapes of the parameters."""
        entries = {key: value for key, value in snapshot.items() if key != "residuals"}
        if entries:
            entries["mesh"] = self._mesh
        if "residuals" not in snapshot:
            return entries
        feedback = snapshot["residuals"]
        residuals: dict[str, torch.Tensor] = {}
        places: dict[str, Place] = {}
        steps: dict[str, int] = {}
        for message in self._messages:
            steps |= dict.fromkeys(message.names, feedback["steps"].get(message.key, 0))
            residual = feedback["residuals"].get(message.key)
            if residual is not None and message.key in self._replicas:
                shards, shard_places = self._replicas[message.key].split_residual(residual)
                residuals |= shards
                places |= shard_places
            elif residual is not None:
                residuals |= message.split(residual)
        if is_whole:
            residuals = {name: widen_shard(shard, places.get(name)) for name, shard in residuals.items()}
        elif places:  # torch.distributed.checkpoint demands every key of a new process from the checkpoint
            entries["places"] = places
        # "owed" lists the residuals, so that loading notices if a checkpoint format has dropped any.
        return {**feedback, **entries, "residuals": residuals, "steps": steps, "owed": tuple(residuals)}

    def unpack(self, state: Mapping[str, Any]) -> tuple[MeanSnapshot, dict[str, torch.Tensor | None]]:
        """Returns this rank's snapshot, and by message the rows of residuals that belong to others."""
        entries = self._adopt(_take_own(state["ranks"]) if "ranks" in state else state)
        kept_keys = {"discards", *_OF_SHARD} if entries.get("mesh") == self._mesh else {"discards"}
        snapshot = cast(MeanSnapshot, {key: entries[key] for key in entries.keys() & kept_keys})
        if entries.keys() <= _BESIDE_RESIDUALS:
            return snapshot, {}
        if not {"residuals", "steps"} <= entries.keys():
            raise ValueError(
                f"fsdp: expected what state_dict or reshard gave, got the keys {sorted(entries)}"
            )
        check_residuals(entries, "fsdp")
        steps = {}
        for message in self._messages:
            steps[message.key] = max((entries["steps"].get(name, 0) for name in message.names), default=0)
        residuals = {}
        foreign_rows = {}
        for key, residual in self._join_residuals(entries["residuals"], entries.get("places", {})):
            if key in self._replicas:
                residuals[key], foreign_rows[key] = self._replicas[key].divide_residual(residual)
            else:
                residuals[key] = residual
        feedback = {**entries, "residuals": residuals, "steps": steps, "owed": ()}
        snapshot["residuals"] = cast(FeedbackSnapshot, feedback)
        return snapshot, foreign_rows

    def _adopt(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the entries of ``state`` that this rank can use.

        Only the rank that has saved the residuals gets them. All ranks that hold its shard get the rest, in
        which they must agree.
        """
        names = {message.key: message.names for message in self._messages}
        entries = convert_sharded(unwrap_snapshot(state), names)
        saved_place = find_other_place(state)
        if saved_place is None:
            return entries
        share_refusal(get_store(), saved_place, rank_and_world(), "fsdp")
        admit_other_place(saved_place, rank_and_world(), "fsdp")
        saved_rank, _ = saved_place
        if saved_rank == dist.get_rank():
            return entries
        adopted = dict(drop_arrays(entries)) if "residuals" in entries else {}
        group = get_replica_group(self._messages[0])
        if isinstance(group, ReplicaGroup):
            group = group.group
        if group is not None and saved_rank in dist.get_process_group_ranks(group):
            adopted |= {key: entries[key] for key in entries.keys() & _BESIDE_RESIDUALS}
        return adopted

    def _join_residuals(
        self, param_residuals: Mapping[str, torch.Tensor], places: Mapping[str, Place]
    ) -> Iterator[tuple[str, torch.Tensor]]:
        """Yields the key and the whole residual of one message at a time, so that a rank need not hold all.

        Raises ValueError if the residuals of the parameters do not fit.
        """
        unused_names = set(param_residuals)
        for message in self._messages:
            names = set(message.names)
            if names.isdisjoint(unused_names):
                continue
            whole = {
                name: widen_shard(param_residuals[name], places.get(name)) for name in names & unused_names
            }
            for param in message.parameters:
                if param.name not in whole or tuple(whole[param.name].shape) != param.shape:
                    raise ValueError(
                        f"fsdp: the state has no residual of {param.name!r} with shape {param.shape}; "
                        f"{_SAME_MODEL}"
                    )
            yield message.key, message.join(whole)
            unused_names -= names
        if unused_names:
            raise ValueError(
                f"fsdp: the state has a residual of {min(unused_names)!r}, unknown here; {_SAME_MODEL}"
            )


def _take_own(states: Sequence[Mapping[str, Any]]) -> Mapping[str, Any]:
    """Returns this rank's part of the snapshots of all ranks."""
    rank, world = rank_and_world()
    if any("residuals" in state for state in states):
        return reshard([state for state in states if state], rank, world)
    return states[rank] if len(states) == world else {}  # they were saved without feedback
