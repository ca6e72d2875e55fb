"""`BackwardWatch`: reports the end of each backward pass through some models."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves

from dance.base.patching import PatchSet
from dance.step_hooks import WeakHook, hook_parameters


class BackwardWatch:
    """Calls ``on_end`` with the groups that a pass has reached, and for each whether to average it.

    Args:
        models: By the name of their group. A DDP module among them runs under its ``no_sync()`` from now on.
        params: Those of each group.

    Attributes:
        trained_params: Those that any pass has reached.
    """

    def __init__(
        self,
        models: Mapping[str, nn.Module],
        params: Mapping[str, Sequence[Tensor]],
        on_end: Callable[[dict[str, bool]], None],
    ) -> None:
        self.trained_params: set[Tensor] = set()
        self._on_end = on_end
        self._names = list(models)
        self._group_of = {param: name for name, group in params.items() for param in group}
        self._reached_groups: set[str] = set()
        self._is_end_expected = False
        self._is_syncing = True
        self._wrappers = {
            name: model for name, model in models.items() if isinstance(model, DistributedDataParallel)
        }
        self._synced_forwards = dict.fromkeys(models, True)  # whether the latest was outside of DDP's no_sync
        self._script_flags: dict[nn.Module, bool] = {}  # of the wrappers, during their forward pass
        self._output_hook = WeakHook(self._expect_end)
        self._patches = PatchSet()
        for name, model in models.items():
            self._hook_model(name, model)
        accumulation_hook = WeakHook(self._after_accumulation)
        hook_parameters(
            self._group_of, Tensor.register_post_accumulate_grad_hook, accumulation_hook, self._patches
        )

    def _hook_model(self, name: str, model: nn.Module) -> None:
        if isinstance(model, torch.jit.ScriptModule):  # it takes no hooks
            return
        if name in self._wrappers:
            self._wrappers[name].require_forward_param_sync = False
        before = partial(WeakHook(self._before_forward), name)
        self._patches.on_undo(model.register_forward_pre_hook(before).remove)
        self._patches.on_undo(
            model.register_forward_hook(WeakHook(self._after_forward), always_call=True).remove
        )

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        was_syncing = self._is_syncing
        self._is_syncing = False
        try:
            yield
        finally:
            self._is_syncing = was_syncing

    def would_sync(self, name: str) -> bool:
        """Returns whether a forward and backward pass that began now would be averaged."""
        return self._is_syncing and (
            name not in self._wrappers or self._wrappers[name].require_backward_grad_sync
        )

    def reset(self) -> None:
        """Forgets a backward pass that has raised."""
        self._reached_groups.clear()
        self._is_end_expected = False

    def close(self) -> None:
        """Removes the hooks. A DDP module stays under its ``no_sync()``, since its peers may be gone."""
        self._patches.undo()
        for wrapper in self._wrappers.values():
            wrapper.require_backward_grad_sync = False

    def _before_forward(self, name: str, model: nn.Module, _args: object) -> None:
        if torch._C._current_graph_task_id() == -1:  # or else a checkpoint recomputes it
            self.reset()
        if isinstance(model, DistributedDataParallel):
            self._script_flags[model] = model.require_backward_grad_sync
            if torch.is_grad_enabled():
                self._synced_forwards[name] = model.require_backward_grad_sync
            model.require_backward_grad_sync = False

    def _after_forward(self, model: nn.Module, _args: object, output: object) -> None:
        """A pass reaches the outputs first, and so outside of the nested passes of reentrant checkpoints."""
        if isinstance(model, DistributedDataParallel) and model in self._script_flags:
            model.require_backward_grad_sync = self._script_flags.pop(model)
        for values in tree_leaves(output):
            if isinstance(values, Tensor) and values.grad_fn is not None:
                values.register_hook(self._output_hook)  # type: ignore[no-untyped-call]

    def _after_accumulation(self, param: Tensor) -> None:
        self.trained_params.add(param)
        self._reached_groups.add(self._group_of[param])
        self._expect_end()

    def _expect_end(self, *_: object) -> None:
        if not self._is_end_expected:
            self._is_end_expected = True
            torch.autograd.Variable._execution_engine.queue_callback(self._end_pass)

    def _end_pass(self) -> None:
        names = [name for name in self._names if name in self._reached_groups]
        self.reset()
        if names:  # torch.autograd.grad reaches none
            self._on_end({name: self._is_syncing and self._synced_forwards[name] for name in names})
