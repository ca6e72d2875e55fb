"""Watches the calls of the script's networks without changing them."""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from dance.base.patching import PatchSet


class GlobalForwardHook:
    """Calls ``hook(module, args, kwargs, output)`` after every module, until ``patches`` are undone.

    A strict `torch.export` of any module fails unless it is paused.
    """

    def __init__(self, patches: PatchSet, hook: Callable[..., None]) -> None:
        self._hook = hook
        self._id = nn.modules.module.register_module_forward_hook(hook, with_kwargs=True).id
        patches.on_undo(self.pause)

    def pause(self) -> None:
        nn.modules.module._global_forward_hooks.pop(self._id, None)
        # torch's handle leaves this entry behind, and `torch.compile` would take it for a global hook.
        nn.modules.module._global_forward_hooks_with_kwargs.pop(self._id, None)

    def resume(self) -> None:
        """Keeps the id, on which compiled code may depend."""
        nn.modules.module._global_forward_hooks[self._id] = self._hook
        nn.modules.module._global_forward_hooks_with_kwargs[self._id] = True
