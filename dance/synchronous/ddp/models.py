"""The models of a script, as groups of parameters whose gradients are averaged together."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from dance.synchronous.training_state import TrainingState, list_params


@dataclass(frozen=True, kw_only=True)
class Models:
    """The result of `find_models`.

    Attributes:
        root: Has all models without their wrappers, so that its names do not depend on these.
        called: What the script calls, by group.
        params: By group, in the order of the models. Those that only an optimizer has end the first group.
    """

    root: nn.Module
    called: Mapping[str, nn.Module]
    params: Mapping[str, list[Tensor]]


def find_models(model: nn.Module, optimizers: Sequence[Optimizer]) -> Models:
    """Each entry of a ModuleList or ModuleDict is a model of its own, like a separate DDP module."""
    is_container = type(model) in (nn.ModuleList, nn.ModuleDict)
    modules = [_strip_compiler(each) for each in (model.children() if is_container else [model])]
    if not modules:
        raise ValueError("attach: expected at least one model, got none")
    plain_modules = [_unwrap(module) for module in modules]
    root = nn.ModuleList(plain_modules)
    if any(isinstance(layer, DistributedDataParallel) for layer in root.modules()):
        raise ValueError("attach: a DDP module lies inside the model; pass a list of the DDP modules instead")
    names = ["the model"] if len(modules) == 1 else [f"model {index}" for index in range(len(modules))]
    owners: dict[Tensor, str] = {}
    for name, module in zip(names, modules, strict=True):
        for param in module.parameters():
            owners.setdefault(param, name)
    for optimizer in optimizers:
        for optimized in list_params(optimizer):
            owners.setdefault(optimized, names[0])
    params = {name: [param for param, owner in owners.items() if owner == name] for name in names}
    return Models(root=root, called=dict(zip(names, modules, strict=True)), params=params)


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

    journal_nbytes = 1 << 22  # late messages fill the link, so a longer journal would never get shorter

    def list_untrained(self) -> dict[str, Tensor]:
        foreign_names = self.params.keys() - dict(self.model.named_parameters()).keys()
        return {
            name: tensor for name, tensor in super().list_untrained().items() if name not in foreign_names
        }
