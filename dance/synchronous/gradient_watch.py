"""`GradientWatch`: finds the moment at which a script first reads the gradients of a backward pass.

That is when they must be averaged. Clipping, `GradScaler` and the optimizer then see the mean, passes that
accumulate cost no message, and gradients that the script discards never leave their rank. A generator's pass
leaves such gradients in its discriminator.

After a backward pass each ``param.grad`` gets a subclass of Tensor, and is a plain tensor again once read.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

import torch
from torch import Tensor
from torch.utils import _foreach_utils
from torch.utils._pytree import tree_leaves

from dance.base.patching import PatchSet, SharedPatch
from dance.step_hooks import WeakHook, hook_parameters

_ON_READ = "_dance_on_read"
# What `zero_grad` calls, and other questions that need no values.
_BLIND_CALLS = {
    *(getattr(Tensor, name).__get__ for name in ("grad_fn", "requires_grad", "device", "dtype", "shape")),
    Tensor.detach_,
    Tensor.requires_grad_,
    Tensor.zero_,
    torch._foreach_zero_,
}
_ALIASING_CALLS = {Tensor.data.__get__, Tensor.detach}  # type: ignore[attr-defined]


class _LocalGradient(Tensor):
    """A gradient that has not been averaged yet."""

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        kwargs = kwargs or {}
        if func not in _BLIND_CALLS and func not in _ALIASING_CALLS:
            for value in tree_leaves((args, kwargs)):
                if isinstance(value, cls):
                    _unmark(value)()
        with torch._C.DisableTorchFunctionSubclass():
            result = func(*args, **kwargs)
        if func in _ALIASING_CALLS and isinstance(result, Tensor):  # as in `param.grad.data.zero_()`
            _mark(result, vars(args[0])[_ON_READ])
        return result


def _allow_foreach(patches: PatchSet) -> None:
    """Makes clipping take the same kernels as at a rank that has read its gradients earlier."""
    types = _foreach_utils._foreach_supported_types
    patches.insert(_foreach_utils, "_foreach_supported_types", len(types), _LocalGradient)


_FOREACH_TYPE = SharedPatch(_allow_foreach)


def _mark(grad: Tensor, on_read: Callable[[], object]) -> None:
    grad.__class__ = _LocalGradient
    vars(grad)[_ON_READ] = on_read


def _unmark(grad: Tensor) -> Callable[[], object]:
    """Makes ``grad`` a plain tensor, and returns the function that wanted to know of its use."""
    grad.__class__ = Tensor
    on_read: Callable[[], object] = vars(grad).pop(_ON_READ)
    return on_read


class GradientWatch:
    """Calls ``on_read`` when the script reads one of the new gradients of ``params``, while it is armed.

    Attributes:
        has_new_gradients: Whether a backward pass has added to them since `settle`.
        is_left_over: Whether another optimizer has stepped since that pass.
    """

    def __init__(self, params: Iterable[Tensor], on_read: Callable[[], None]) -> None:
        self.has_new_gradients = False
        self.is_left_over = False
        self._expected_params: Collection[Tensor] = ()
        self._params = list(params)
        self._on_read = on_read
        self._is_armed = False
        self._is_marked = False
        self._backward_pass = -1
        self._versions: dict[Tensor, tuple[weakref.ref[Tensor], int]] = {}  # as the last pass has left them
        self._placeholders: dict[Tensor, Tensor] = {}
        self._read_hook = WeakHook(self._report_read)
        accumulation_hook = WeakHook(self._after_accumulation)
        _FOREACH_TYPE.acquire(self)
        self._patches = PatchSet()
        hook_parameters(
            self._params, Tensor.register_post_accumulate_grad_hook, accumulation_hook, self._patches
        )

    def arm(self, expected_params: Collection[Tensor]) -> None:
        """Begins to watch. ``expected_params`` may have a gradient at other ranks.

        They get zeros if they have none here, since scripts list the gradients before they read any.
        """
        self._expected_params = expected_params
        self._is_armed = True

    def disarm(self) -> None:
        """Lets the script read its local gradients, as moving or saving a model does."""
        self._is_armed = False
        self.release()

    def note_other_step(self) -> None:
        """Notes that another optimizer steps while these gradients are unread."""
        self.is_left_over = True

    def settle(self) -> list[Tensor | None]:
        """Returns this rank's gradients as plain tensors, with None for those that no pass has reached."""
        self.release()
        self.has_new_gradients = False
        return [None if self._placeholders.get(param) is param.grad else param.grad for param in self._params]

    def keep_placeholders(self, used_params: Iterable[Tensor]) -> None:
        """Notes which parameters have a gradient at some rank. The others keep their zeros for now."""
        for param in used_params:
            self._placeholders.pop(param, None)

    def drop_placeholders(self, params: Collection[Tensor]) -> None:
        """Takes their zeros from those of ``params`` that still have them."""
        for param in self._placeholders.keys() & params:
            del self._placeholders[param]
            if param.grad is not None and not param.grad.any():
                param.grad = None

    def skip_unused(self, params: Collection[Tensor]) -> None:
        """Lets an optimizer skip those of ``params`` that no rank has used in the round that has just ended.

        Zeros that the script has changed or replaced are stepped, unless normalizing has made them NaN.
        """
        for param in self._placeholders.keys() & params:
            del self._placeholders[param]
            grad = param.grad
            if grad is not None and not (grad.any() and grad.isfinite().all()):
                param.grad = None

    def has_missed_change(self) -> bool:
        """Returns whether unread gradients were changed by code that subclasses of Tensor cannot see."""
        return self._is_marked and self._has_changed(counts_replaced=False)

    def has_changed_leftovers(self) -> bool:
        """Returns whether the script has replaced or changed gradients that are left over and still local."""
        return self.is_left_over and self.has_new_gradients and self._has_changed(counts_replaced=True)

    def _has_changed(self, *, counts_replaced: bool) -> bool:
        """Compares the gradients with those of the last pass. To clear one is no change."""
        with torch._C.DisableTorchFunctionSubclass():
            for param, (reference, version) in self._versions.items():
                grad = param.grad
                if grad is None:
                    continue
                differs = grad._version != version if reference() is grad else counts_replaced
                if differs and grad.any():
                    return True
        return False

    def close(self) -> None:
        self.disarm()
        self._versions = {}
        self._patches.undo()
        _FOREACH_TYPE.release(self)

    def _after_accumulation(self, param: Tensor) -> None:
        self._placeholders.pop(param, None)
        backward_pass = torch._C._current_graph_task_id()
        if backward_pass != self._backward_pass:
            self._backward_pass = backward_pass
            torch.autograd.Variable._execution_engine.queue_callback(self._after_backward)

    def _after_backward(self) -> None:
        self.has_new_gradients = True
        self.is_left_over = False
        if self._is_armed:
            self._mark_all()
        with torch._C.DisableTorchFunctionSubclass():
            grads = {param: param.grad for param in self._params if param.grad is not None}
            self._versions = {param: (weakref.ref(grad), grad._version) for param, grad in grads.items()}

    def _mark_all(self) -> None:
        for param in self._expected_params:
            if param.grad is None and param.requires_grad:
                zeros = torch.zeros_like(param)  # fused optimizers need the parameter's layout
                self._placeholders[param] = zeros
                param.grad = zeros
        self._is_marked = True
        for param in self._params:
            grad = param.grad
            if type(grad) is Tensor:
                _mark(grad, self._read_hook)

    def _report_read(self) -> None:
        if self._is_marked:
            self._on_read()

    def release(self) -> None:
        """Lets the script read its local gradients until the next backward pass."""
        if not self._is_marked:
            return
        self._is_marked = False
        for param in self._params:
            grad = param.grad
            if isinstance(grad, _LocalGradient):
                _unmark(grad)
