"""The models of a script, as groups of parameters whose gradients are averaged together."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from dance.distributed.members import Members
from dance.synchronous.training_state import TrainingState, list_params

_ONLY_GROUP = "the model"


@dataclass(frozen=True, kw_only=True)
class Models:
    """The result of `find_models`.

    Attributes:
        given: What the script has passed.
        root: Has all models without their wrappers, so that its names do not depend on these.
        called: What the script calls, by group.
        params: By group, in the order of the models. Those that only an optimizer has end the first group.
    """

    given: nn.Module
    root: nn.Module
    called: Mapping[str, nn.Module]
    params: Mapping[str, list[Tensor]]


def check_arguments(model: nn.Module, optimizers: Sequence[object], members: object) -> None:
    """Raises ValueError for what no run with members can train."""
    if not isinstance(members, Members):
        raise ValueError(f"attach: expected members such as Members.from_env(), got {members!r}")
    has_optimizers = optimizers and all(isinstance(optimizer, Optimizer) for optimizer in optimizers)
    if not isinstance(model, nn.Module) or not has_optimizers:
        types = ", ".join(type(value).__name__ for value in (model, *optimizers))
        raise ValueError(f"attach: expected a torch Module and its Optimizer, got {types}")
    if any(isinstance(layer, nn.SyncBatchNorm) for layer in model.modules()):
        raise ValueError(
            "attach: SyncBatchNorm is tied to one process group, and cannot survive a lost node; pass the "
            "plain model, with its BatchNorm layers"
        )
    for optimizer in optimizers:
        if hasattr(optimizer, "consolidate_state_dict") and getattr(optimizer, "world_size", None) != 1:
            raise ValueError(
                f"attach: {type(optimizer).__name__} is sharded, so a lost node would take a part of its "
                "state along; pass the optimizer that it wraps, or leave members out"
            )
    for name, param in model.named_parameters():
        if nn.parameter.is_lazy(param):
            raise ValueError(f"attach: {name} has no size yet; call the model once before attach")
        if hasattr(param, "to_local"):
            raise ValueError(
                f"attach: {name} is sharded, so a lost node would take a part of it along; use dance.fsdp"
            )


def find_models(model: nn.Module, optimizers: Sequence[Optimizer], *, as_one: bool = False) -> Models:
    """Each entry of a ModuleList or ModuleDict is a model of its own, like a separate DDP module.

    With ``as_one`` they are parts of one model instead, such as heads of which each rank uses another.
    """
    is_container = type(model) in (nn.ModuleList, nn.ModuleDict)
    if as_one and len(list(model.children())) > 1:
        is_container = False
    modules = [_strip_compiler(module) for module in (model.children() if is_container else [model])]
    if not modules:
        raise ValueError("attach: expected at least one model, got none")
    plain_modules = [_unwrap(module) for module in modules]
    root = nn.ModuleList(plain_modules)
    if any(isinstance(layer, DistributedDataParallel) for layer in root.modules()):
        raise ValueError("attach: a DDP module lies inside the model; pass a list of the DDP modules instead")
    names = [_ONLY_GROUP] if len(modules) == 1 else [f"model {index}" for index in range(len(modules))]
    owners: dict[Tensor, str] = {}
    for name, module in zip(names, modules, strict=True):
        for param in module.parameters():
            owners.setdefault(param, name)
    for optimizer in optimizers:
        for optimized in list_params(optimizer):
            owners.setdefault(optimized, names[0])
    params = {name: [param for param, owner in owners.items() if owner == name] for name in names}
    return Models(given=model, root=root, called=dict(zip(names, modules, strict=True)), params=params)


def _strip_compiler(module: nn.Module) -> nn.Module:
    """Returns the DDP module that torch.compile has wrapped, and any other module as it is."""
    inner = getattr(module, "_orig_mod", module)
    return inner if isinstance(inner, DistributedDataParallel) else module


def _unwrap(module: nn.Module) -> nn.Module:
    if isinstance(module, DistributedDataParallel):
        if module.static_graph:
            raise ValueError("attach: with members DDP sends nothing itself; remove static_graph=True")
        module = module.module
    inner: nn.Module = getattr(module, "_orig_mod", module)
    return inner


class ModelState(TrainingState):
    """Leaves the parameters alone that only an optimizer has, such as master weights."""

    def list_untrained(self) -> dict[str, Tensor]:
        foreign_names = self.params.keys() - dict(self.model.named_parameters()).keys()
        return {
            name: tensor for name, tensor in super().list_untrained().items() if name not in foreign_names
        }
