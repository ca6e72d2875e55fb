"""Finds the copies that a script keeps of its networks, such as a moving average of the generator."""

from __future__ import annotations

import gc
from weakref import WeakSet

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

from dance.base.instances import find_instances
from dance.gan.attached.base.model_set import ModelSet

_ATTACHED: WeakSet[nn.Module] = WeakSet()


class NetworkCopies:
    """A copy has the class of one of ``models`` and, before training, equal parameters in other tensors."""

    def __init__(self, models: ModelSet) -> None:
        self._networks = [getattr(module, "_orig_mod", module) for module in models.modules]  # if compiled
        self._copies: list[WeakSet[nn.Module]] = [WeakSet() for _ in self._networks]
        _ATTACHED.update(self._networks)

    def search(self) -> None:
        """Adds the present copies. Call it before loading changes the networks, and before training does."""
        for network, copies in zip(self._networks, self._copies, strict=True):
            copies.update(self._find(network))
            if len(copies) > 1:  # a notebook may still hold the networks from before each resume
                copies.difference_update(_ATTACHED)
        if any(self._copies):  # they may be garbage
            gc.collect()

    def _find(self, network: nn.Module) -> list[nn.Module]:
        others = [module for module in find_instances(type(network)) if module not in self._networks]
        copies = [module for module in others if _is_copy(module, network)]
        if not copies:
            return []
        averages = {average.module: average for average in find_instances(AveragedModel)}
        return [averages.get(copy, copy) for copy in copies]

    def name_copies(self) -> dict[str, nn.Module]:
        """Returns the copy of each network that has exactly one."""
        return {
            f"copy of network {index}": next(iter(copies))
            for index, copies in enumerate(self._copies)
            if len(copies) == 1
        }

    def check_distinct(self) -> None:
        """Raises ValueError for several copies of a network, which a resume could not tell apart."""
        for network, copies in zip(self._networks, self._copies, strict=True):
            if len(copies) > 1:
                raise ValueError(
                    f"attach: the script has {len(copies)} equal copies of its {type(network).__name__}, "
                    "which a resume could not tell apart; name those that training changes, as in "
                    "gan.register_for_checkpointing(average=average)"
                )


def _is_copy(module: nn.Module, network: nn.Module) -> bool:
    if "_parameters" not in vars(module):  # its constructor has failed
        return False
    parameters = list(network.parameters())
    other_parameters = list(module.parameters())
    if not parameters or len(parameters) != len(other_parameters):
        return False
    return all(map(_is_equal_copy, other_parameters, parameters))


def _is_equal_copy(copy: nn.Parameter, parameter: nn.Parameter) -> bool:
    is_plain = type(copy) is type(parameter) is nn.Parameter and not (copy.is_meta or parameter.is_meta)
    if not is_plain or copy is parameter or copy.shape != parameter.shape:
        return False
    return torch.equal(copy.detach(), parameter.detach().to(copy))
