"""Watches the calls of the script's networks without changing them."""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from dance.base.patching import PatchSet


def add_global_forward_hook(patches: PatchSet, hook: Callable[..., None]) -> None:
    """Calls ``hook(module, args, kwargs, output)`` after every module, until ``patches`` are undone."""
    handle = nn.modules.module.register_module_forward_hook(hook, with_kwargs=True)
    patches.on_undo(handle.remove)
    # torch leaves this entry behind, and `torch.compile` would take it for a global hook.
    patches.on_undo(lambda: nn.modules.module._global_forward_hooks_with_kwargs.pop(handle.id, None))
