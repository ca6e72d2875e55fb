"""Keeps a rank 0 without data from saving its untrained discriminator, and rescues its generator.

Only the sites train discriminators. Sending it theirs would show the hub more than the training does.
"""

from __future__ import annotations

import os
import tempfile
from functools import partial
from pathlib import Path
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import GIVE_MAIN_DATA

_HOOKS: WeakKeyDictionary[nn.Module, RemovableHandle] = WeakKeyDictionary()


class Rescue:
    """Saves the ``generator`` of a rank 0 to a new file in the working directory."""

    def __init__(self, generator: nn.Module) -> None:
        self._generator = generator
        self._path: Path | None = None

    def save(self) -> str:
        """Returns a sentence for the end of an error message. A further call replaces the file."""
        try:
            if self._path is None:
                descriptor, name = tempfile.mkstemp(prefix="rescued-generator-", suffix=".pt", dir=Path.cwd())
                os.close(descriptor)
                self._path = Path(name)
            torch.save(self._generator.state_dict(), self._path)
        except (OSError, RuntimeError) as error:
            return f". The generator could not be saved: {error}"
        return f". The trained generator's state_dict is in {self._path}"


class _Refusal:
    """A hook of ``state_dict`` that also runs when it is pickled. Copies of the layer keep it."""

    def __init__(self, layer: nn.Module, rescue: Rescue) -> None:
        self._parameters = list(layer.parameters(recurse=False))
        self._writes = self._count_writes()
        self._rescue = rescue

    def _count_writes(self) -> int:
        return sum(parameter._version for parameter in self._parameters)

    def __reduce__(self) -> tuple[type[object], tuple[object, ...]]:
        self()
        return partial, (slice,)  # does nothing with a hook's arguments, and loads without dance

    def __deepcopy__(self, memo: object) -> _Refusal:
        return self

    def __call__(self, *_: object) -> None:
        if self._count_writes() != self._writes:  # the script has loaded or trained other weights
            return
        raise ValueError(
            "attach: rank 0 has no data, so its discriminator is untrained. Save that at a site, under `if "
            f"gan.has_data:`, or pass checkpoints=FOLDER to attach, or {GIVE_MAIN_DATA}{self._rescue.save()}"
        )


def forbid_saving(discriminators: ModelSet, rescue: Rescue) -> None:
    """Lasts beyond the run, until `allow_saving`."""
    trained = set(discriminators.trained_parameters())
    for layer in discriminators.layers():
        if layer not in _HOOKS and not trained.isdisjoint(layer.parameters(recurse=False)):
            # TorchScript hides this method, but runs its hooks.
            _HOOKS[layer] = nn.Module.register_state_dict_pre_hook(layer, _Refusal(layer, rescue))  # type: ignore[no-untyped-call]


def allow_saving(discriminators: ModelSet) -> None:
    for layer in discriminators.layers():
        if layer in _HOOKS:
            _HOOKS.pop(layer).remove()
