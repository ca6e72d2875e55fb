"""Stand-ins for the generator's weights and their gradients at a site: they have shapes, but no values.

The script's own tensors are converted in place, because its optimizer and its lists refer to them. Zeroing,
clipping and unscaling the gradients is passed on to the G-Node. Any other use of values is refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn, Protocol

import torch
from torch import Tensor, nn

from dance.gan.attached.role import GIVE_MAIN_DATA, OTHER_LAYOUT

_HARMLESS = {
    *("__hash__", "__len__", "dim", "size", "numel", "nelement", "ndimension", "element_size", "get_device"),
    *("is_floating_point", "is_complex", "requires_grad", "requires_grad_", "zeros_like", "empty_like"),
    *("new_zeros", "new_ones", "new_empty", "new_full", "new_tensor", "_has_compatible_shallow_copy_type"),
}
_CONVERSIONS = {"to", "type_as", "cpu", "cuda", "float", "double", "half", "bfloat16"}
_NORMS = {"norm", "linalg_vector_norm", "linalg_norm"}
CHANGES = ("mul_", "div_", "clamp_")


class Gradients(Protocol):
    """The gradients at the G-Node, by the index of their parameter."""

    def exists(self, index: int) -> bool: ...

    def clear(self, index: int) -> None: ...

    def norm(self, index: int, order: float) -> float: ...

    def change(self, index: int, name: str, values: list[float | None]) -> None: ...

    def unscale(self, factor: float) -> bool:
        """Multiplies all gradients by ``factor``, once per step; returns whether they are finite."""


@dataclass(frozen=True)
class _Remote:
    """The tensor at the G-Node that a stand-in represents."""

    gradients: Gradients
    index: int
    label: str


@dataclass(frozen=True)
class _Call:
    """A call of torch that has a stand-in among its arguments."""

    function: Callable[..., object]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]

    def run_locally(self) -> object:
        with torch._C.DisableTorchFunctionSubclass():
            return self.function(*self.args, **self.kwargs)


class _StandIn(Tensor):
    _remote: _Remote
    _gradient: _Gradient | None = None

    @classmethod
    def __torch_function__(
        cls, func: Any, _: object, args: Sequence[object] = (), kwargs: Mapping[str, object] | None = None
    ) -> Any:
        call = _Call(func, args, kwargs or {})
        arguments = _flatten([*call.args, *call.kwargs.values()])
        stand_in = next(argument for argument in arguments if isinstance(argument, _StandIn))
        name = getattr(func, "__name__", "")
        if name == "__get__":
            return _get_property(stand_in, func.__self__.__name__, call)
        if name == "__set__":
            return _set_property(stand_in, func.__self__.__name__, call)
        return _call_function(stand_in, name, call)

    def __reduce_ex__(self, _: object) -> NoReturn:
        refuse(f"a copy of {self._remote.label}")

    __deepcopy__ = __reduce_ex__


class _Weight(_StandIn, nn.Parameter):
    pass


class _Gradient(_StandIn):
    pass


def refuse(what: str) -> NoReturn:
    raise RuntimeError(
        f"attach: this site uses {what}, but the generator's weights are only at rank 0, and its gradients "
        "can only be zeroed, clipped and measured. Load, initialize, move and copy the generator before "
        "attach. Save it, or update a moving average, under `if gan.is_main:`; to do so inside the loop, "
        f"{GIVE_MAIN_DATA}. For anything else, {OTHER_LAYOUT}"
    )


def convert(tensor: Tensor, gradients: Gradients, index: int, name: str) -> None:
    """Turns a parameter or a buffer into a stand-in, and frees its memory."""
    gradient = make_gradient(tensor, gradients, index, name)
    tensor.data = _make_placeholder(tensor)
    tensor.grad = None
    vars(tensor).update(_remote=_Remote(gradients, index, f"the generator's {name!r}"), _gradient=gradient)
    tensor.__class__ = _Weight if isinstance(tensor, nn.Parameter) else _StandIn


def make_gradient(tensor: Tensor, gradients: Gradients, index: int, name: str) -> Tensor:
    """Returns a stand-in for the gradient of ``tensor``."""
    gradient = _make_placeholder(tensor).as_subclass(_Gradient)
    gradient._remote = _Remote(gradients, index, f"the gradient of the generator's {name!r}")
    return gradient


def _make_placeholder(tensor: Tensor) -> Tensor:
    value = torch.nan if tensor.is_floating_point() else 0  # so that code that evades the checks fails, too
    return torch.full((), value, dtype=tensor.dtype, device=tensor.device).expand(tensor.shape)


def _get_property(stand_in: _StandIn, name: str, call: _Call) -> object:
    remote = stand_in._remote
    if name == "data":
        return stand_in
    if name == "grad":
        return stand_in._gradient if remote.gradients.exists(remote.index) else None
    value = call.run_locally()
    if isinstance(value, Tensor):
        refuse(f"{remote.label} ({name})")
    return value


def _set_property(stand_in: _StandIn, name: str, call: _Call) -> None:
    remote = stand_in._remote
    target, value = call.args
    if name == "data" and value is target:  # Module.to assigns even what it has not changed
        return
    if name == "grad" and value is None:
        remote.gradients.clear(remote.index)
    elif name in _HARMLESS:
        call.run_locally()
    else:
        refuse(f"{remote.label} ({name})")


def _call_function(stand_in: _StandIn, name: str, call: _Call) -> object:
    label = stand_in._remote.label
    if call.function is torch.autograd.grad:
        refuse(f"the derivative by {label} (torch.autograd.grad)")
    if name == "detach":
        return stand_in
    if name in ("__repr__", "__format__"):
        return f"<{label} at the G-Node>"
    if isinstance(stand_in, _Gradient):
        result = _forward(stand_in, name, call)
        if result is not NotImplemented:
            return result
    is_template = name in ("to", "type_as") and call.args[0] is not stand_in
    if name in _HARMLESS or is_template:
        return call.run_locally()
    if name in _CONVERSIONS and call.run_locally() is stand_in:  # it changes nothing
        return stand_in
    if name in _CONVERSIONS and isinstance(stand_in, _Gradient):  # rank 0 moves the generator to save it
        return stand_in
    refuse(f"{label} ({name})")


def _forward(gradient: _Gradient, name: str, call: _Call) -> object:
    """Passes an operation on gradients to the G-Node; returns NotImplemented if that is not possible."""
    if name == "_amp_foreach_non_finite_check_and_unscale_":
        _, overflow_flag, inverse_scale = call.args
        is_finite = gradient._remote.gradients.unscale(float(inverse_scale))
        if not is_finite:
            overflow_flag.fill_(1.0)
        return None
    if not name.startswith("_foreach_"):
        return _forward_one(gradient, name, call)
    operation = name.removeprefix("_foreach_")
    results = [_forward_one(tensor, operation, call) for tensor in call.args[0]]
    if any(result is NotImplemented for result in results):
        return NotImplemented
    return results


def _forward_one(gradient: _Gradient, name: str, call: _Call) -> object:
    gradients = gradient._remote.gradients
    index = gradient._remote.index
    operands = list(call.args[1:])
    if name == "clamp_" and not operands:
        operands = [call.kwargs.get("min"), call.kwargs.get("max")]
    if not all(_is_scalar(operand) for operand in operands):
        return NotImplemented
    if name in _NORMS and len(operands) < 2 and call.kwargs.get("dim") is None:
        norm = gradients.norm(index, _read_norm_order(call))
        return torch.tensor(norm, dtype=gradient.dtype, device=gradient.device)
    if name == "zero_":
        gradients.clear(index)
    elif name == "clamp_min_":
        gradients.change(index, "clamp_", [float(operands[0]), None])
    elif name == "clamp_max_":
        gradients.change(index, "clamp_", [None, float(operands[0])])
    elif name in CHANGES:
        scalars = [None if operand is None else float(operand) for operand in operands]
        gradients.change(index, name, scalars)
    else:
        return NotImplemented
    return gradient


def _is_scalar(operand: object) -> bool:
    if isinstance(operand, _StandIn):
        return False
    return not isinstance(operand, Tensor) or operand.dim() == 0


def _read_norm_order(call: _Call) -> float:
    for order in (*call.args[1:], call.kwargs.get("ord"), call.kwargs.get("p")):
        if order is not None and order != "fro":
            return float(order)
    return 2.0


def _flatten(arguments: Iterable[object]) -> list[object]:
    leaves: list[object] = []
    for argument in arguments:
        if isinstance(argument, (list, tuple)):
            leaves.extend(argument)
        else:
            leaves.append(argument)
    return leaves
