"""Stand-ins for the generator's weights and their gradients at a site: they have shapes, but no values.

The script's own tensors are converted in place, because its optimizer and its lists refer to them. Zeroing,
clipping and unscaling the gradients is passed on to the G-Node. Any other use of values is refused.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn, Protocol

import torch
from torch import Tensor, nn

from dance.gan.attached.role import OTHER_LAYOUT

_HARMLESS = {
    *("__hash__", "__len__", "dim", "size", "numel", "nelement", "ndimension", "element_size", "get_device"),
    *("is_floating_point", "is_complex", "requires_grad", "requires_grad_", "zeros_like", "empty_like"),
    *("new_zeros", "new_ones", "new_empty", "new_full", "new_tensor"),
}
_NORMS = {"norm", "linalg_vector_norm", "linalg_norm"}
CHANGES = ("mul_", "div_", "clamp_")


class Gradients(Protocol):
    """The gradients at the G-Node, by the index of their parameter."""

    def exists(self, index: int) -> bool: ...

    def clear(self, index: int) -> None: ...

    def norm(self, index: int, order: float) -> float: ...

    def change(self, index: int, name: str, values: list[float | None]) -> None: ...

    def unscale(self, factor: float) -> bool:
        """Multiplies all gradients by ``factor``, once a step; returns whether they are finite."""


class _StandIn(Tensor):
    _remote: tuple[Gradients, int, str]  # with the index and the name of the tensor

    @classmethod
    def __torch_function__(cls, func: Callable[..., Any], _: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = getattr(func, "__name__", ""), kwargs or {}
        is_property = name in ("__get__", "__set__")
        name = func.__self__.__name__ if is_property else name  # type: ignore[attr-defined]
        own = next(each for each in _flat([*args, *kwargs.values()]) if isinstance(each, _StandIn))
        gradients, index, label = own._remote
        reads = func.__name__ == "__get__" if is_property else True
        if func is torch.autograd.grad:  # its name is that of the attribute
            refuse(f"the derivative by {label} (torch.autograd.grad)")
        if name in ("data", "detach") and reads:
            return own
        if name in ("__repr__", "__format__"):
            return f"<{label} at the G-Node>"
        if name == "grad" and reads:
            return vars(own).get("_gradient") if gradients.exists(index) else None
        if name == "grad" and args[1] is None:
            return gradients.clear(index)
        if (
            isinstance(own, _Gradient)
            and (result := _forwarded(own, name, args, kwargs)) is not NotImplemented
        ):
            return result
        is_template = name in ("to", "type_as") and args[0] is not own
        if name in _HARMLESS or is_template or (is_property and reads):
            with torch._C.DisableTorchFunctionSubclass():
                result = func(*args, **kwargs)
            if not (is_property and isinstance(result, Tensor)):
                return result
        return refuse(f"{label} ({name})")

    def __reduce_ex__(self, _: Any) -> NoReturn:
        refuse(f"a copy of {self._remote[2]}")

    __deepcopy__ = __reduce_ex__


class _Weight(_StandIn, nn.Parameter):
    pass


class _Gradient(_StandIn):
    pass


def refuse(what: str) -> NoReturn:
    raise RuntimeError(
        f"attach: this site uses {what}, but only the G-Node has the generator's weights. Load, initialize "
        "and copy the generator before attach, and save or evaluate it under `if gan.is_main:`. Update a "
        "moving average in g_optimizer.register_step_post_hook, which runs at the G-Node. For anything else, "
        + OTHER_LAYOUT
    )


def convert(tensor: Tensor, gradients: Gradients, index: int, name: str) -> None:
    """Turns a parameter or a buffer into a stand-in, and frees its memory."""
    value = torch.nan if tensor.is_floating_point() else 0  # so that code that evades the checks fails, too
    tensor.data = torch.full((), value, dtype=tensor.dtype, device=tensor.device).expand(tensor.shape)
    tensor.grad, gradient = None, tensor.detach().as_subclass(_Gradient)
    gradient._remote = gradients, index, f"the gradient of the generator's {name!r}"
    vars(tensor).update(_remote=(gradients, index, f"the generator's {name!r}"), _gradient=gradient)
    tensor.__class__ = _Weight if isinstance(tensor, nn.Parameter) else _StandIn


def _forwarded(own: _Gradient, name: str, args: Any, kwargs: dict[str, Any]) -> Any:
    """Passes an operation on gradients to the G-Node; returns NotImplemented if that is not possible."""
    gradients, index, _ = own._remote
    if name == "_amp_foreach_non_finite_check_and_unscale_":
        if not gradients.unscale(float(args[2])):
            args[1].fill_(1.0)
        return None
    if name.startswith("_foreach_"):
        results = [_forwarded(each, name[9:], (each, *args[1:]), kwargs) for each in args[0]]
        return NotImplemented if any(each is NotImplemented for each in results) else results
    values = [*args[1:], *(kwargs.get(key) for key in ("min", "max") if name == "clamp_" and len(args) < 2)]
    if any(isinstance(each, _StandIn) or (isinstance(each, Tensor) and each.dim()) for each in values):
        return NotImplemented
    if name == "zero_":
        gradients.clear(index)
    elif name in ("clamp_min_", "clamp_max_"):
        gradients.change(index, "clamp_", [float(values[0]), None][:: 1 if name == "clamp_min_" else -1])
    elif name in CHANGES:
        gradients.change(index, name, [None if each is None else float(each) for each in values])
    elif name in _NORMS and len(values) < 2 and kwargs.get("dim") is None:
        order = next((each for each in (*values, kwargs.get("ord"), kwargs.get("p")) if each is not None), 2)
        norm = gradients.norm(index, 2.0 if order == "fro" else float(order))
        return torch.tensor(norm, dtype=own.dtype, device=own.device)
    else:
        return NotImplemented
    return own


def _flat(values: list[Any]) -> list[Any]:
    return [each for value in values for each in (value if isinstance(value, (list, tuple)) else [value])]
