"""The layout of the gradients that FSDP reduce-scatters in one message."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import torch


@dataclass(frozen=True, kw_only=True)
class Parameter:
    """One parameter. FSDP splits a gradient along ``dim`` into one part per rank and pads the last ones."""

    name: str
    shape: tuple[int, ...]
    dim: int

    def stacked(self, world: int) -> tuple[int, ...]:
        """Returns the shape of all parts, concatenated along dimension 0."""
        shape = list(self.shape)
        part = -(-shape[self.dim] // world)
        shape[self.dim] = part
        shape[0] *= world
        return tuple(shape)


@dataclass(frozen=True)
class GradientMessage:
    """The gradients of the trained ``parameters`` for ``world`` ranks: all parts of rank 0, then of rank 1.

    ``key`` is the path of the first FSDP module that shares the message, ``sharded`` are FSDP's own records
    of the parameters, ``group`` are the ranks that share the shards, ``param_group`` is FSDP's record of all.
    """

    key: str
    modules: tuple[Any, ...]
    parameters: tuple[Parameter, ...]
    world: int
    sharded: tuple[Any, ...] = field(default=(), compare=False, repr=False)
    group: Any = field(default=None, compare=False, repr=False)
    param_group: Any = field(default=None, compare=False, repr=False)

    @property
    def cleared(self) -> bool:
        """Whether gradients were cleared, so that the next backward pass does not add to them."""
        gradients = [each.sharded_param.grad for each in self.sharded]
        if any(each is None for each in gradients):
            return True
        return not any(bool(each.to_local().any()) for each in gradients)  # zero_grad(set_to_none=False)

    @cached_property
    def _sizes(self) -> list[int]:
        return [math.prod(each.stacked(self.world)) // self.world for each in self.parameters]

    @property
    def numel(self) -> int:
        return self.world * sum(self._sizes)

    def split(self, flat: torch.Tensor) -> dict[str, torch.Tensor]:
        """Returns a copy of each parameter's gradient, in its own shape."""
        parts = torch.split(flat.view(self.world, -1), self._sizes, dim=1)
        whole = {}
        for each, part in zip(self.parameters, parts, strict=True):
            stack = part.reshape(each.stacked(self.world))
            if each.dim:
                stack = torch.cat(stack.chunk(self.world), dim=each.dim)
            whole[each.name] = stack.narrow(0, 0, each.shape[0]).clone()
        return whole

    def join(self, whole: Mapping[str, torch.Tensor]) -> torch.Tensor:
        """Returns the message of the gradients ``whole``, with zeros as padding: the inverse of `split`."""
        parts = []
        for each in self.parameters:
            value = whole[each.name]
            if each.dim:
                value = torch.cat(value.chunk(self.world, dim=each.dim))
            stack = value.new_zeros(each.stacked(self.world))
            stack[: value.shape[0]] = value
            parts.append(stack.reshape(self.world, -1))
        return torch.cat(parts, dim=1).flatten()

    def clear_padding(self, flat: torch.Tensor, only: int | None = None) -> None:
        """Sets the padding between parameters to zero, in place; with ``only``, in that rank's part."""
        ranks = range(self.world) if only is None else range(only, only + 1)
        rows, first = flat.view(len(ranks), -1), 0
        for each, size in zip(self.parameters, self._sizes, strict=True):
            used = math.prod(each.shape)
            for rank in range(max(ranks.start, used // size if size else self.world), ranks.stop):
                rows[rank - ranks.start, first + max(0, used - rank * size) : first + size] = 0.0
            first += size


Message = GradientMessage  # name of version 0.1


def messages_of(module: torch.nn.Module) -> tuple[GradientMessage, ...]:
    """Returns the messages of all FSDP modules in ``module``; ValueError if there are none.

    FSDP has no public interface for which parameters share a message, and in which order. This reads
    `_get_fsdp_state`, `fsdp_params`, `_orig_size`, `fsdp_placement` and `mesh_info` (torch 2.9 to 2.13).
    """
    from torch.distributed.fsdp import FSDPModule

    names = {id(each): name for name, each in module.named_parameters()}
    found: dict[int, tuple[str, list[Any], Any]] = {}
    for path, each in module.named_modules():
        if not isinstance(each, FSDPModule):
            continue
        state = each._get_fsdp_state()
        several = getattr(state, "_fsdp_param_groups", None)
        groups = [state._fsdp_param_group] if several is None else several
        if len(groups) > 1:
            raise ValueError(
                f"fsdp: {path!r} is sharded over several meshes; torch takes custom collectives for one only"
            )
        for group in groups:
            if group is not None:
                if not hasattr(group.mesh_info, "shard_mesh_size"):
                    raise ValueError(
                        f"fsdp: {path or type(each).__name__!r} is replicated, not sharded; call fully_shard "
                        "with a mesh of shape (ranks, 1) instead, or use DDP and dance.ddp.attach"
                    )
                found.setdefault(id(group), (path, [], group))[1].append(each)
    if not found:
        raise ValueError("fsdp: no module is sharded; call torch.distributed.fsdp.fully_shard first")
    messages = []
    for path, modules, group in found.values():
        for each in group.fsdp_params:
            if (
                id(each.sharded_param) not in names
            ):  # replaced by a load, which FSDP notices in its first step
                each.reset_sharded_param()
        trained = tuple(each for each in group.fsdp_params if each.sharded_param.requires_grad)
        parameters = tuple(
            Parameter(
                name=names[id(each.sharded_param)],
                shape=tuple(each._orig_size),
                dim=each.fsdp_placement.dim,
            )
            for each in trained
        )
        messages.append(
            GradientMessage(
                key=path,
                modules=tuple(modules),
                parameters=parameters,
                world=group.mesh_info.shard_mesh_size,
                sharded=trained,
                group=group.mesh_info.shard_process_group,
                param_group=group,
            )
        )
    return tuple(messages)
