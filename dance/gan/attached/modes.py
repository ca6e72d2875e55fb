"""What a script sets on its generator and its optimizer, and so has to reach the G-Node with each request."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import NoReturn

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.gan.attached.role import OTHER_LAYOUT
from dance.gan.attached.tensors import DTYPES
from dance.gan.attached.trees import PLAIN


@dataclass(frozen=True)
class CallModes:
    """Training mode, frozen parameters, autocast, and plain attributes such as a temperature."""

    training: list[bool]  # per module
    requires_grad: list[bool]  # per parameter
    attributes: list[tuple[int, str, object]]  # the module's index, the name, and the value set since attach
    autocast_dtype: str | None
    is_grad_enabled: bool


class Modes:
    """Reads the `CallModes` of a generator at a site, and applies them at the G-Node."""

    def __init__(self, generator: nn.Module) -> None:
        self._generator = generator
        self._modules = list(generator.modules())
        self._parameters = list(generator.parameters())
        self._device_type = self._parameters[0].device.type
        self._initial_attributes = [dict(vars(module)) for module in self._modules]
        self._initial_parts = _list_parts(generator)

    def read(self) -> CallModes:
        """Returns the modes at a site. Raises RuntimeError for changes that cannot travel."""
        attributes = self._read_changed_attributes()
        parts = _list_parts(self._generator)
        if list(map(id, parts)) != list(map(id, self._initial_parts)):
            _refuse_replacement("a layer or a tensor")
        return replace(self.read_flags(), attributes=attributes)

    def read_flags(self) -> CallModes:
        """Returns the modes without the attributes."""
        autocast_dtype = None
        if torch.is_autocast_enabled(self._device_type):
            autocast_dtype = str(torch.get_autocast_dtype(self._device_type)).removeprefix("torch.")
        return CallModes(
            training=[bool(module.training) for module in self._modules],
            requires_grad=[parameter.requires_grad for parameter in self._parameters],
            attributes=[],
            autocast_dtype=autocast_dtype,
            is_grad_enabled=torch.is_grad_enabled(),
        )

    def _read_changed_attributes(self) -> list[tuple[int, str, object]]:
        attributes = []
        for index, module in enumerate(self._modules):
            for name, value in vars(module).items():
                if value is self._initial_attributes[index].get(name) or not _is_setting(name):
                    continue
                if type(value) not in PLAIN:
                    _refuse_replacement(f"the attribute {name!r}")
                attributes.append((index, name, value))
        return attributes

    def drop_current_attributes(self, modes: CallModes) -> CallModes:
        """Returns ``modes`` without the attributes that the generator at the G-Node has already."""
        attributes = []
        for index, name, value in modes.attributes:
            current_value = vars(self._modules[index]).get(name)
            if type(current_value) in PLAIN and type(value) in PLAIN and value != current_value:
                attributes.append((index, name, value))
        return replace(modes, attributes=attributes)

    def freeze(self, modes: CallModes) -> None:
        """Freezes the parameters that a site has frozen, and no others."""
        for parameter, requires_grad in zip(self._parameters, modes.requires_grad, strict=True):
            parameter.requires_grad_(requires_grad)

    @contextmanager
    def apply(self, modes: CallModes) -> Iterator[None]:
        """Gives the generator at the G-Node the other modes of a site, within a block."""
        with ExitStack() as stack:
            for module, training in zip(self._modules, modes.training, strict=True):
                _override_attribute(module, "training", training, stack)
            for index, name, value in modes.attributes:
                if _is_setting(name):
                    _override_attribute(self._modules[index], name, value, stack)
            if modes.autocast_dtype is not None:
                stack.enter_context(torch.autocast(self._device_type, DTYPES[modes.autocast_dtype]))
            stack.enter_context(torch.set_grad_enabled(modes.is_grad_enabled))
            yield


def read_hyperparameters(optimizer: Optimizer) -> list[dict[str, object]]:
    """Returns the learning rates and other numbers of each group, which a site's schedulers set."""
    return [
        {name: value for name, value in group.items() if _is_hyperparameter(value)}
        for group in optimizer.param_groups
    ]


def _is_hyperparameter(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_hyperparameter, value))
    return isinstance(value, (*PLAIN, Tensor))


def _override_attribute(module: nn.Module, name: str, value: object, stack: ExitStack) -> None:
    """Sets a plain attribute until ``stack`` closes."""
    attributes = vars(module)
    old_value = attributes.get(name)
    if type(old_value) in PLAIN and type(value) in PLAIN and value != old_value:
        stack.callback(attributes.__setitem__, name, old_value)
        attributes[name] = value


def _is_setting(name: str) -> bool:
    return name not in ("training", "forward") and not name.startswith("_")


def _list_parts(generator: nn.Module) -> list[object]:
    return [*generator.modules(), *generator.parameters(), *generator.buffers()]


def _refuse_replacement(part: str) -> NoReturn:
    raise RuntimeError(
        f"attach: this site has replaced {part} of the generator, but only numbers and strings reach the "
        f"G-Node; do that before attach, or {OTHER_LAYOUT}"
    )
