"""What a script sets on its generator and its optimizer, and so has to reach the G-Node with each request."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.gan.attached.role import OTHER_LAYOUT
from dance.gan.attached.tensors import DTYPES
from dance.gan.attached.trees import PLAIN


class Modes:
    """Training mode, frozen parameters, autocast, and plain attributes such as a temperature."""

    def __init__(self, generator: nn.Module) -> None:
        self._modules, self._parameters = [*generator.modules()], [*generator.parameters()]
        self._device = self._parameters[0].device.type
        self._initial = [{**vars(each)} for each in self._modules]
        self._parts = _parts(generator)

    def read(self) -> dict[str, Any]:
        """Returns the modes at a site, as JSON values. Raises RuntimeError for changes that cannot travel."""
        changed = [
            [index, name, value]
            for index, (module, initial) in enumerate(zip(self._modules, self._initial, strict=True))
            for name, value in vars(module).items()
            if value is not initial.get(name) and _is_setting(name)
        ]
        others = [f"the attribute {name!r}" for _, name, value in changed if type(value) not in PLAIN]
        if others or [*map(id, _parts(self._modules[0]))] != [*map(id, self._parts)]:
            raise RuntimeError(
                f"attach: this site has replaced {next(iter(others), 'a layer or a tensor')} of the "
                f"generator, but only numbers and strings reach the G-Node; do that before attach, or "
                + OTHER_LAYOUT
            )
        dtype = torch.get_autocast_dtype(self._device) if torch.is_autocast_enabled(self._device) else None
        return {
            "training": [each.training for each in self._modules],
            "trainable": [each.requires_grad for each in self._parameters],
            "attributes": changed,
            "autocast": dtype and str(dtype).removeprefix("torch."),
            "grad": torch.is_grad_enabled(),
        }

    def set_trainable(self, flags: list[bool]) -> None:
        for parameter, flag in zip(self._parameters, flags, strict=True):
            parameter.requires_grad_(flag)

    @contextmanager
    def applied(self, modes: Mapping[str, Any]) -> Iterator[None]:
        """Gives the generator at the G-Node the modes of a site, within a block."""
        self.set_trainable(modes["trainable"])
        settings = [
            (each, "training", flag) for each, flag in zip(self._modules, modes["training"], strict=True)
        ]
        settings += [
            (self._modules[k], name, value) for k, name, value in modes["attributes"] if _is_setting(name)
        ]
        with ExitStack() as stack:
            for module, name, value in settings:
                before = vars(module).get(name)
                if type(before) in PLAIN and type(value) in PLAIN and value != before:
                    stack.callback(vars(module).__setitem__, name, before)
                    vars(module)[name] = value
            if modes["autocast"]:
                stack.enter_context(torch.autocast(self._device, DTYPES[modes["autocast"]]))
            stack.enter_context(torch.set_grad_enabled(modes["grad"]))
            yield


def _is_setting(name: str) -> bool:
    return name not in ("training", "forward") and not name.startswith("_")


def _parts(generator: nn.Module) -> list[object]:
    return [*generator.modules(), *generator.parameters(), *generator.buffers()]


def hyperparameters(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Returns the learning rates and other numbers of each group, which a site's schedulers set."""

    def is_plain(value: Any) -> bool:
        return all(map(is_plain, value)) if isinstance(value, tuple) else isinstance(value, (*PLAIN, Tensor))

    return [{k: v for k, v in group.items() if is_plain(v)} for group in optimizer.param_groups]
