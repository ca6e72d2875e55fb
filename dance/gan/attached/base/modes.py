"""Carries a script's settings of the generator and its optimizer to the rank that runs them.

A script calls ``generator.eval()`` or changes a learning rate at its site, but the real generator is at the
G-Node. So each request includes the modes. Only plain values can travel: numbers, strings, booleans and None.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import chain
from operator import is_
from typing import NoReturn

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.gan.attached.base.role import USE_DATA_PARALLEL
from dance.gan.common import trees
from dance.gan.common.trees import DTYPES, PLAIN_TYPES

type Hyperparameters = list[dict[str, object]]  # an optimizer's `param_groups` without the parameters
BASE_ATTRIBUTES = frozenset(vars(nn.Module()))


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
        # While the modules hold the same objects as in the last call of `read`, it need not search them.
        self._views = _view_contents(self._modules)
        self._contents: list[object] = []
        self._attributes: list[tuple[int, str, object]] = []
        self._switches = [
            (index, name)
            for index, attributes in enumerate(self._initial_attributes)
            for name, value in attributes.items()
            if name.startswith("_") and _is_setting(name) and _is_switch(value)
        ]
        self._written: set[tuple[int, str]] = set()  # the switches that a pass or a step has changed

    def read(self) -> CallModes:
        """Returns the modes at a site. Raises RuntimeError for changes that cannot travel."""
        contents = list(chain.from_iterable(self._views))
        if len(contents) != len(self._contents) or not all(map(is_, contents, self._contents)):
            self._attributes = self._read_changed_attributes()
            parts = _list_parts(self._generator)
            if list(map(id, parts)) != list(map(id, self._initial_parts)):
                _refuse_replacement("a layer or a tensor")
            self._views = _view_contents(self._modules)
            self._contents = list(chain.from_iterable(self._views))
        attributes = self._attributes
        if self._generator.training:  # a private number may be a site's counter, and must not split BatchNorm
            attributes = [
                (index, name, value)
                for index, name, value in attributes
                if not name.startswith("_") or type(value) not in (int, float)
            ]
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
        """Returns the module index, name and value of every attribute that was set since `attach`."""
        attributes = []
        for index, module in enumerate(self._modules):
            initial_attributes = self._initial_attributes[index]
            for name, value in vars(module).items():
                if value is initial_attributes.get(name) or not _is_setting(name):
                    continue
                if not name.startswith("_"):
                    if type(value) not in PLAIN_TYPES:
                        _refuse_replacement(f"the attribute {name!r}")
                    attributes.append((index, name, value))
                elif _is_switch(initial_attributes.get(name)) and _is_switch(value):
                    attributes.append((index, name, value))
        return attributes

    def drop_written_attributes(self, modes: CallModes) -> CallModes:
        """A site runs no pass, so its copy of a flag that ``forward`` clears stays set for good."""
        attributes = [attribute for attribute in modes.attributes if attribute[:2] not in self._written]
        return replace(modes, attributes=attributes)

    def drop_current_attributes(self, modes: CallModes) -> CallModes:
        """Returns ``modes`` without the attributes that the generator at the G-Node has already."""
        attributes = filter(self._is_change, self.drop_written_attributes(modes).attributes)
        return replace(modes, attributes=list(attributes))

    def _is_change(self, attribute: tuple[int, str, object]) -> bool:
        """Returns whether a value differs from the present one. A site may replace only plain values."""
        index, name, value = attribute
        present = vars(self._modules[index]).get(name)
        return value is not present and _is_plain(present) and _is_plain(value) and value != present

    def freeze(self, modes: CallModes) -> None:
        """Freezes the parameters that a site has frozen, and no others."""
        for parameter, requires_grad in zip(self._parameters, modes.requires_grad, strict=True):
            parameter.requires_grad_(requires_grad)

    @contextmanager
    def apply_to_layers(self, modes: CallModes) -> Iterator[None]:
        """Gives the generator a site's training mode and attributes, within a block."""
        with ExitStack() as stack:
            overrides: list[tuple[int, str, object]] = [
                (index, "training", training) for index, training in enumerate(modes.training)
            ]
            overrides += [
                each for each in self.drop_written_attributes(modes).attributes if _is_setting(each[1])
            ]
            for index, name, value in filter(self._is_change, overrides):
                attributes = vars(self._modules[index])
                stack.callback(attributes.__setitem__, name, attributes.get(name))
                attributes[name] = value
            with self.note_written_switches():
                yield

    @contextmanager
    def note_written_switches(self) -> Iterator[None]:
        """A switch that changes within the block is the generator's own state, which no site overrides."""
        switches = self._read_switches()
        yield
        for key, value in self._read_switches().items():
            if value is not switches[key]:
                self._written.add(key)

    def _read_switches(self) -> dict[tuple[int, str], object]:
        return {(index, name): vars(self._modules[index]).get(name) for index, name in self._switches}

    @contextmanager
    def apply(self, modes: CallModes) -> Iterator[None]:
        """Also gives it the site's autocast and grad mode."""
        with self.apply_to_layers(modes), ExitStack() as stack:
            if modes.autocast_dtype is not None:
                stack.enter_context(torch.autocast(self._device_type, DTYPES[modes.autocast_dtype]))
            stack.enter_context(torch.set_grad_enabled(modes.is_grad_enabled))
            yield


class ContainerWatch:
    """At a site: lists and dicts of the generator whose changes would not reach its samples."""

    def __init__(self, generator: nn.Module) -> None:
        self._containers = []
        for path, module in generator.named_modules(prefix="generator"):
            for name, value in list_own_attributes(module):
                if type(value) in (list, dict) and (content := _describe(value)):
                    self._containers.append((f"{path}.{name}", value, content))

    def check(self, *, main_has_data: bool) -> None:
        """Raises ValueError if the script has changed one, unless it also runs its steps at rank 0."""
        for path, value, content in () if main_has_data else self._containers:
            if _describe(value) != content:
                raise ValueError(
                    f"attach: this site has changed {path} in place, which does not reach rank 0; set a "
                    "number or a string as an attribute, or pass the value to the generator"
                )


def _describe(container: object) -> str | None:
    with suppress(ValueError):
        return repr(trees.split(container)[0])
    return None


def list_own_attributes(module: nn.Module) -> list[tuple[str, object]]:
    """Returns the attributes that not every module has."""
    return [item for item in vars(module).items() if item[0] not in BASE_ATTRIBUTES]


def read_hyperparameters(optimizer: Optimizer) -> Hyperparameters:
    """Returns the learning rates and other numbers of each group, which a site's schedulers set."""
    return [
        {name: value for name, value in group.items() if _is_hyperparameter(value)}
        for group in optimizer.param_groups
    ]


def check_hyperparameters(optimizer: Optimizer, new_groups: Hyperparameters) -> None:
    """Raises ValueError if a step with a site's ``new_groups`` would fail, or spoil the weights."""
    if len(new_groups) != len(optimizer.param_groups):
        raise ValueError(
            f"attach: the generator's optimizer has {len(new_groups)} groups at this site, and "
            f"{len(optimizer.param_groups)} at rank 0; add groups at all ranks, before attach"
        )
    for group, new_group in zip(optimizer.param_groups, new_groups, strict=True):
        for name, value in new_group.items():
            if not _can_replace(group.get(name), value):
                raise ValueError(
                    f"attach: the generator's optimizer has {name}={value!r} at this site; expected a value "
                    f"such as {group[name]!r}"
                )


def _can_replace(old_value: object, new_value: object) -> bool:
    """Returns whether numbers stay numbers, and tuples keep their length."""
    if isinstance(old_value, tuple):
        if not isinstance(new_value, tuple) or len(new_value) != len(old_value):
            return False
        return all(map(_can_replace, old_value, new_value))
    if type(old_value) not in (int, float) or isinstance(new_value, Tensor):
        return True
    return isinstance(new_value, (int, float)) and (new_value == old_value or math.isfinite(new_value))


def set_hyperparameters(optimizer: Optimizer, new_groups: Hyperparameters) -> None:
    """Updates each group of ``optimizer`` from the matching one of ``new_groups``, except its parameters."""
    for group, new_group in zip(optimizer.param_groups, new_groups, strict=True):
        group.update({name: value for name, value in new_group.items() if name != "params"})


def _is_hyperparameter(value: object) -> bool:
    """Returns whether ``value`` is plain, a tensor, or a tuple of those, such as Adam's betas."""
    if isinstance(value, tuple):
        return all(map(_is_hyperparameter, value))
    return isinstance(value, (*PLAIN_TYPES, Tensor))


def _is_plain(value: object) -> bool:
    return type(value) in PLAIN_TYPES or _is_switch(value)


def _is_switch(value: object) -> bool:
    """Such a private attribute travels too, since methods like peft's ``set_adapter`` set it."""
    if type(value) is list:
        return all(type(item) is str for item in value)
    return type(value) in (bool, int, float, str)


def _is_setting(name: str) -> bool:
    """Returns whether an attribute is the user's.

    "training" travels separately, and `attach` sets "forward".
    """
    return name != "forward" and name not in BASE_ATTRIBUTES and not name.startswith("__")


def _view_contents(modules: list[nn.Module]) -> list[Iterable[object]]:
    """Returns live views of the attributes, layers and tensors of ``modules``."""
    views: list[Iterable[object]] = []
    for module in modules:
        attributes = vars(module)
        views.append(attributes.values())
        tables = [attributes.get(name) for name in ("_modules", "_parameters", "_buffers")]
        views += [table.values() for table in tables if isinstance(table, dict)]  # TorchScript has no dicts
    return views


def _list_parts(generator: nn.Module) -> list[object]:
    """Returns the layers and tensors of ``generator``, whose identities reveal a replacement."""
    return [*generator.modules(), *generator.parameters(), *generator.buffers()]


def _refuse_replacement(part: str) -> NoReturn:
    raise RuntimeError(
        f"attach: this site has replaced {part} of the generator, but only numbers and strings reach the "
        f"G-Node; do that before attach, or {USE_DATA_PARALLEL}"
    )
