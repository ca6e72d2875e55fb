"""`LoadWatcher`: tells a `TrackedModel` which weights `load_state_dict` is about to load."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Protocol

import torch
from torch.utils.hooks import RemovableHandle


class _Listener(Protocol):
    """The part of `TrackedModel` that the hook calls."""

    def note_loaded(self, module: torch.nn.Module, state: Mapping[str, object], prefix: str) -> None: ...


class LoadWatcher:
    """The `load_state_dict` hook of a `TrackedModel`. It is removed with that, and inert in copies."""

    def __init__(self, model: _Listener) -> None:
        self._model = weakref.ref(model)
        self._handles = weakref.WeakKeyDictionary[torch.nn.Module, RemovableHandle]()
        self._names_by_id: dict[int, str] = {}
        weakref.finalize(model, self.remove_hooks)

    def watch(self, module: torch.nn.Module) -> None:
        """Registers this hook once on ``module``, if that has parameters of its own and takes hooks."""
        if not module._parameters or isinstance(module, torch.jit.ScriptModule):
            return
        if module not in self._handles:
            self._handles[module] = module.register_load_state_dict_pre_hook(self)  # type: ignore[no-untyped-call]

    def find_name(
        self, parameter: torch.Tensor | None, trained_params: Mapping[str, torch.Tensor]
    ) -> str | None:
        """Returns the name of ``parameter`` in ``trained_params``, if it is there."""
        cached_name = self._names_by_id.get(id(parameter), "")
        if trained_params.get(cached_name) is not parameter:  # the cache may be outdated
            self._names_by_id = {id(param): name for name, param in trained_params.items()}
        return self._names_by_id.get(id(parameter))

    def __call__(self, module: torch.nn.Module, state: Mapping[str, object], prefix: str, *_: object) -> None:
        """Tells the model, if it still exists, that ``module`` is about to load ``state``."""
        model = self._model()
        if model is not None:
            model.note_loaded(module, state, prefix)

    def remove_hooks(self) -> None:
        for handle in self._handles.values():
            handle.remove()

    def __reduce__(self) -> tuple[object, ...]:
        # The copy is `"".format`, which ignores its arguments. So a pickled model loads without this package.
        return getattr, ("", "format")
