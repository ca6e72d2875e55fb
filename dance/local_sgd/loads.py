"""`LoadWatcher`: tells a `TrackedModel` which weights `load_state_dict` is about to load."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any

import torch


class LoadWatcher:
    """The `load_state_dict` hook of a `TrackedModel`. It is removed with that, and inert in copies."""

    def __init__(self, model: Any) -> None:
        self._model = weakref.ref(model)
        self._handles: weakref.WeakKeyDictionary[torch.nn.Module, Any] = weakref.WeakKeyDictionary()
        self._names: dict[int, str] = {}
        weakref.finalize(model, self._remove)

    def watch(self, module: torch.nn.Module) -> None:
        if (
            module._parameters
            and module not in self._handles
            and not isinstance(module, torch.jit.ScriptModule)
        ):
            self._handles[module] = module.register_load_state_dict_pre_hook(self)  # type: ignore[no-untyped-call]

    def name_of(self, parameter: torch.Tensor | None, trained: Mapping[str, torch.Tensor]) -> str | None:
        if trained.get(self._names.get(id(parameter), "")) is not parameter:
            self._names = {id(each): name for name, each in trained.items()}
        return self._names.get(id(parameter))

    def __call__(self, module: torch.nn.Module, state: Mapping[str, Any], prefix: str, *_: Any) -> None:
        model = self._model()
        if model is not None:
            model.note_loaded(module, state, prefix)

    def _remove(self) -> None:
        for handle in self._handles.values():
            handle.remove()

    def __reduce__(self) -> tuple[Any, ...]:
        # A built-in that ignores its arguments, so that a pickled model loads without this package.
        return getattr, ("", "format")
