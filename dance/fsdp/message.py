"""The layout of the gradients that FSDP reduce-scatters in one message.

FSDP splits each gradient of a module into one shard per rank, and pads the shards to equal sizes. It sends
them as one flat tensor with a row per rank, which holds that rank's shard of every gradient. FSDP's own
records are private classes, so they have the type Any here.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import torch

from dance.codecs.feedback_snapshot import Place


@dataclass(frozen=True, kw_only=True)
class Parameter:
    """A parameter with its unsharded ``shape``. FSDP shards it along ``dim``."""

    name: str
    shape: tuple[int, ...]
    dim: int

    def get_stacked_shape(self, world: int) -> tuple[int, ...]:
        """Returns the shape of the padded shards of ``world`` ranks, concatenated along dimension 0."""
        shape = list(self.shape)
        shape[self.dim] = math.ceil(shape[self.dim] / world)
        shape[0] *= world
        return tuple(shape)


@dataclass(frozen=True)
class GradientMessage:
    """Describes one message.

    Attributes:
        key: The path of the first of ``modules``. It names the message's residual.
        modules: The FSDP modules that share the message.
        parameters: Those that are trained, in the order of the message.
        world: The number of shards.
        fsdp_params: FSDP's record of each of ``parameters``.
        group: The process group of the ranks that hold the shards.
        param_group: FSDP's record of all parameters of ``modules``.
    """

    key: str
    modules: tuple[Any, ...]
    parameters: tuple[Parameter, ...]
    world: int
    fsdp_params: tuple[Any, ...] = field(default=(), compare=False, repr=False)
    group: Any = field(default=None, compare=False, repr=False)
    param_group: Any = field(default=None, compare=False, repr=False)

    def get_collectives(self) -> tuple[object, object]:
        """Returns the reduce-scatter and the all-gather that FSDP uses now; it has public setters only."""
        return self.param_group._reduce_scatter_comm, self.param_group._all_gather_comm

    def list_sharded(self) -> dict[str, torch.Tensor]:
        """Returns the parameters that optimizers update; a module may be holding gathered ones instead."""
        return {name: param.sharded_param for name, param in zip(self.names, self.fsdp_params, strict=True)}

    def list_gathered(self) -> dict[str, torch.Tensor]:
        """Returns the parameters of a pass that is under way. Their hooks act before the reduction."""
        return dict(zip(self.names, [param._unsharded_param for param in self.fsdp_params], strict=True))

    def get_shard(self, row: torch.Tensor, name: str) -> torch.Tensor:
        """Returns the flat shard of a parameter in this rank's ``row``, without padding."""
        position = self.names.index(name)
        numel = self.fsdp_params[position].sharded_size.numel()
        return row.narrow(0, sum(self._shard_numels[:position]), numel)

    @cached_property
    def names(self) -> tuple[str, ...]:
        return tuple(param.name for param in self.parameters)

    @cached_property
    def shard_shapes(self) -> list[torch.Size]:
        """The shape of each parameter in one row, padding included."""
        stacked_shapes = [param.get_stacked_shape(self.world) for param in self.parameters]
        return [torch.Size([rows // self.world, *other_sides]) for rows, *other_sides in stacked_shapes]

    @cached_property
    def _shard_numels(self) -> list[int]:
        return [shape.numel() for shape in self.shard_shapes]

    @property
    def numel(self) -> int:
        return self.world * sum(self._shard_numels)

    def split(self, flat_grads: torch.Tensor) -> dict[str, torch.Tensor]:
        """Returns a copy of each parameter's gradient, in its own shape."""
        rows = flat_grads.view(self.world, -1)
        shards_by_param = torch.split(rows, self._shard_numels, dim=1)
        grads = {}
        for param, shards in zip(self.parameters, shards_by_param, strict=True):
            padded_grad = shards.reshape(param.get_stacked_shape(self.world))
            if param.dim != 0:
                padded_grad = torch.cat(padded_grad.chunk(self.world), dim=param.dim)
            grads[param.name] = padded_grad.narrow(0, 0, param.shape[0]).clone()
        return grads

    def split_row(self, row: torch.Tensor) -> dict[str, torch.Tensor]:
        """Returns a copy of each parameter's shard in one rank's ``row``, padding included."""
        shards = zip(self.names, torch.split(row, self._shard_numels), self.shard_shapes, strict=True)
        return {name: shard.reshape(shape).clone() for name, shard, shape in shards}

    def locate_shards(self, rank: int) -> dict[str, Place]:
        """Returns where the shards of ``rank`` lie in the parameters."""
        places = {}
        for param in self.parameters:
            shard_size = math.ceil(param.shape[param.dim] / self.world)
            places[param.name] = (param.shape, param.dim, rank * shard_size)
        return places

    def join(self, grads: Mapping[str, torch.Tensor]) -> torch.Tensor:
        """Returns the message of unsharded gradients, with zeros as padding: the inverse of `split`."""
        shards_by_param = []
        for param in self.parameters:
            grad = grads[param.name]
            if param.dim != 0:
                grad = torch.cat(grad.chunk(self.world, dim=param.dim))
            padded_grad = grad.new_zeros(param.get_stacked_shape(self.world))
            padded_grad[: grad.shape[0]] = grad
            shards_by_param.append(padded_grad.reshape(self.world, -1))
        return torch.cat(shards_by_param, dim=1).flatten()

    def clear_parameters(self, flat_grads: torch.Tensor, names: set[str]) -> None:
        """Sets the gradients of ``names`` to zero, in the whole message or in one rank's row."""
        rows = flat_grads.view(-1, sum(self._shard_numels))
        for param, shards in zip(self.parameters, torch.split(rows, self._shard_numels, dim=1), strict=True):
            if param.name in names:
                shards.zero_()

    def clear_padding(self, flat_grads: torch.Tensor, only_rank: int | None = None) -> None:
        """Sets the padding to zero, in place. With ``only_rank``, ``flat_grads`` is just that rank's row."""
        ranks = range(self.world) if only_rank is None else range(only_rank, only_rank + 1)
        rows = flat_grads.view(len(ranks), -1)
        offset = 0
        for param, shard_numel in zip(self.parameters, self._shard_numels, strict=True):
            if shard_numel == 0:
                continue
            numel = math.prod(param.shape)
            first_padded_rank = numel // shard_numel
            for rank in range(max(ranks.start, first_padded_rank), ranks.stop):
                used_numel = max(0, numel - rank * shard_numel)
                rows[rank - ranks.start, offset + used_numel : offset + shard_numel] = 0.0
            offset += shard_numel


def find_gradient_messages(module: torch.nn.Module) -> tuple[GradientMessage, ...]:
    """Returns the messages of all FSDP modules in ``module``; ValueError if there are none.

    FSDP has no public interface for which parameters share a message, and in which order. This reads
    `_get_fsdp_state`, `fsdp_params`, `_orig_size`, `fsdp_placement` and `mesh_info` (torch 2.9 to 2.13).
    """
    from torch.distributed.fsdp import FSDPModule  # slow to import, and most programs do without it

    param_names = {id(param): name for name, param in module.named_parameters()}
    messages: dict[int, GradientMessage] = {}  # by the id of FSDP's parameter group
    for path, submodule in module.named_modules():
        if not isinstance(submodule, FSDPModule):
            continue
        param_group = _get_param_group(path, submodule)
        if param_group is None:
            continue
        message = messages.get(id(param_group))
        if message is None:
            message = _make_message(path, param_group, param_names)
        messages[id(param_group)] = replace(message, modules=(*message.modules, submodule))
    if not messages:
        raise ValueError("fsdp: no module is sharded; call torch.distributed.fsdp.fully_shard first")
    return tuple(messages.values())


def _get_param_group(path: str, fsdp_module: Any) -> Any:
    """Returns FSDP's record of the parameters that a module manages; None if it manages none."""
    state = fsdp_module._get_fsdp_state()
    param_groups = getattr(state, "_fsdp_param_groups", None)
    if param_groups is None:  # older versions of torch have just one
        param_groups = [state._fsdp_param_group]
    if len(param_groups) > 1:
        raise ValueError(
            f"fsdp: {path!r} is sharded over several meshes; torch takes custom collectives for one only"
        )
    param_group = param_groups[0] if param_groups else None
    if param_group is not None and not hasattr(param_group.mesh_info, "shard_mesh_size"):
        name = path if path else type(fsdp_module).__name__
        raise ValueError(
            f"fsdp: {name!r} is replicated, not sharded; call fully_shard with a mesh of shape (ranks, 1) "
            "instead, or use DDP and dance.ddp.attach"
        )
    return param_group


def _make_message(key: str, param_group: Any, param_names: Mapping[int, str]) -> GradientMessage:
    """Returns the message of a parameter group, still without modules. ``param_names`` is indexed by id."""
    fsdp_params = []
    parameters = []
    for fsdp_param in param_group.fsdp_params:
        if id(fsdp_param.sharded_param) not in param_names:
            fsdp_param.reset_sharded_param()  # a load has replaced it, which FSDP notices in its first step
        if fsdp_param.sharded_param.requires_grad:
            name = param_names[id(fsdp_param.sharded_param)]
            shape = tuple(fsdp_param._orig_size)
            fsdp_params.append(fsdp_param)
            parameters.append(Parameter(name=name, shape=shape, dim=fsdp_param.fsdp_placement.dim))
    return GradientMessage(
        key=key,
        modules=(),
        parameters=tuple(parameters),
        world=param_group.mesh_info.shard_mesh_size,
        fsdp_params=tuple(fsdp_params),
        group=param_group.mesh_info.shard_process_group,
        param_group=param_group,
    )
