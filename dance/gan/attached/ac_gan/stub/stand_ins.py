"""Stand-ins for the generator's weights and their gradients at a site: they have shapes, but no values.

The script's own tensors are converted in place, because its optimizer and its lists refer to them. Zeroing,
clipping and unscaling the gradients is passed on to the G-Node. Any other use of values is refused.

Stand-ins are subclasses of Tensor, so torch passes every operation on them to `_StandIn.__torch_function__`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from dance.base.patching import PatchSet
from dance.gan.attached.ac_gan.protocol import CHANGES
from dance.gan.attached.ac_gan.stub.remote_gradients import RemoteGradients
from dance.gan.attached.base.role import GIVE_MAIN_DATA, USE_DATA_PARALLEL
from dance.gan.common.trees import find_leaves

# These do not read a tensor's values, so they can run on a stand-in.
_METADATA_OPERATIONS = {
    "__hash__",
    "__len__",
    "dim",
    "size",
    "numel",
    "nelement",
    "ndimension",
    "element_size",
    "get_device",
    "is_floating_point",
    "is_complex",
    "requires_grad",
    "requires_grad_",
    "zeros_like",
    "empty_like",
    "new_zeros",
    "new_ones",
    "new_empty",
    "new_full",
    "new_tensor",
    "_has_compatible_shallow_copy_type",
}
_CONVERSIONS = {"to", "type_as", "cpu", "cuda", "float", "double", "half", "bfloat16"}
_NORMS = {"norm", "linalg_vector_norm", "linalg_norm"}

type _Call = partial[object]  # of torch, with a stand-in among its arguments


@dataclass(frozen=True)
class _RemoteTensor:
    """The tensor at the G-Node that a stand-in represents."""

    gradients: RemoteGradients
    index: int
    label: str  # names the tensor in error messages


def _run_locally(call: _Call) -> object:
    """Runs a call on the placeholders, as if they were plain tensors."""
    with torch._C.DisableTorchFunctionSubclass():
        return call()


class _StandIn(Tensor):
    """A tensor whose values are at the G-Node. Buffers have this class itself."""

    _remote: _RemoteTensor
    _gradient: _Gradient | None = None
    _patches: PatchSet  # of the conversion of the whole generator

    @classmethod
    def __torch_function__(
        cls, func: Any, _: object, args: Sequence[object] = (), kwargs: Mapping[str, object] | None = None
    ) -> Any:
        """Dispatches an operation on a stand-in. For a property, torch passes its descriptor's method."""
        call = partial(func, *args, **(kwargs or {}))
        stand_in = _find_stand_in(call)
        name = getattr(func, "__name__", "")
        if name == "__get__":
            return _get_property(stand_in, func.__self__.__name__, call)
        if name == "__set__":
            return _set_property(stand_in, func.__self__.__name__, call)
        return _call_function(stand_in, name, call)

    def __reduce_ex__(self, _: object) -> NoReturn:
        """Refuses to be pickled or copied, because the copy would have no values."""
        refuse(f"a copy of {self._remote.label}")

    __deepcopy__ = __reduce_ex__


class _Weight(_StandIn, nn.Parameter):
    """A stand-in for a parameter."""


class _Gradient(_StandIn):
    """A stand-in for the gradient of a parameter."""


def refuse(usage: str) -> NoReturn:
    """Raises the error for a use of the generator that needs its values; ``usage`` is a noun phrase."""
    raise RuntimeError(
        f"attach: this site uses {usage}, but the generator's weights are only at rank 0, and its gradients "
        "can only be zeroed, clipped and measured. Load, initialize, move and copy the generator before "
        "attach. Save it, or update a moving average, under `if gan.is_main:`; to do so inside the loop, "
        f"{GIVE_MAIN_DATA}. For anything else, {USE_DATA_PARALLEL}"
    )


def convert(tensor: Tensor, gradients: RemoteGradients, index: int, name: str, patches: PatchSet) -> None:
    """Turns a parameter or a buffer into a stand-in until ``patches`` are undone, and frees its memory."""
    gradient = make_gradient(tensor, gradients, index, name)
    # A later stage gets only finite values from rank 0, and must find the same buffers finite as that does.
    later_values = tensor.data if tensor.isinf().any() else _make_placeholder(tensor)
    if not isinstance(tensor, nn.Parameter) and tensor.isfinite().all():
        later_values = tensor.new_zeros(())
    strides = torch.empty_like(tensor, device="meta").stride()  # keeps channels_last
    tensor.data = _make_placeholder(tensor)
    tensor.grad = None
    remote = _RemoteTensor(gradients, index, f"the generator's {name!r}")
    vars(tensor).update(_remote=remote, _gradient=gradient, _patches=patches)
    patches.on_undo(lambda: _restore(tensor, strides, later_values))
    patches.set_class(tensor, _Weight if isinstance(tensor, nn.Parameter) else _StandIn)


def release(tensor: Tensor) -> None:
    """If ``tensor`` is a stand-in, undoes the conversion of its generator, which then needs new values."""
    if isinstance(tensor, _StandIn):
        tensor._patches.undo()


def _restore(tensor: Tensor, strides: tuple[int, ...], values: Tensor) -> None:
    """Gives a former stand-in its memory back, and fills that with ``values``."""
    for name in ("_remote", "_gradient", "_patches"):
        delattr(tensor, name)
    tensor.data = tensor.data.new_empty_strided(tensor.shape, strides).copy_(values)


def make_gradient(tensor: Tensor, gradients: RemoteGradients, index: int, name: str) -> Tensor:
    """Returns a stand-in for the gradient of ``tensor``."""
    gradient = _make_placeholder(tensor).as_subclass(_Gradient)
    gradient._remote = _RemoteTensor(gradients, index, f"the gradient of the generator's {name!r}")
    return gradient


def _make_placeholder(tensor: Tensor) -> Tensor:
    """Returns a tensor with the shape, dtype and device of ``tensor``, but the memory of one element."""
    value = torch.nan if tensor.is_floating_point() else 0  # so that code that evades the checks fails, too
    return torch.full((), value, dtype=tensor.dtype, device=tensor.device).expand(tensor.shape)


def _find_stand_in(call: _Call) -> _StandIn:
    if call.args and isinstance(call.args[0], _StandIn):  # as for each property that a step reads
        return call.args[0]
    arguments = find_leaves([*call.args, *call.keywords.values()])
    return next(argument for argument in arguments if isinstance(argument, _StandIn))


def _get_property(stand_in: _StandIn, name: str, call: _Call) -> object:
    """Reads the property ``name``. Those that would expose values as a tensor, such as ``T``, are refused."""
    remote = stand_in._remote
    if name == "data":
        return stand_in
    if name == "grad":
        return stand_in._gradient if remote.gradients.exists(remote.index) else None
    value = _run_locally(call)
    if isinstance(value, Tensor):
        refuse(f"{remote.label} ({name})")
    return value


def _set_property(stand_in: _StandIn, name: str, call: _Call) -> None:
    """Assigns the property ``name``.

    Only ``grad = None`` and assignments that touch no values are allowed.
    """
    remote = stand_in._remote
    target, value = call.args
    if name == "data" and value is target:  # Module.to assigns even what it has not changed
        return
    if name == "grad" and value is None:
        remote.gradients.clear(remote.index)
    elif name in _METADATA_OPERATIONS:
        _run_locally(call)
    else:
        refuse(f"{remote.label} ({name})")


def _call_function(stand_in: _StandIn, name: str, call: _Call) -> object:
    """Runs the function or method ``name`` here or at the G-Node, or refuses it if it needs the values."""
    label = stand_in._remote.label
    if call.func is torch.autograd.grad:
        refuse(f"the derivative by {label} (torch.autograd.grad)")
    if name == "detach":
        return stand_in
    if name in ("__repr__", "__format__"):
        return f"<{label} at the G-Node>"
    if isinstance(stand_in, _Gradient):
        result = _delegate(stand_in, name, call)
        if result is not NotImplemented:
            return result
    # In `x.to(weight)` the stand-in only supplies a dtype and a device.
    is_template = name in ("to", "type_as") and call.args[0] is not stand_in
    if name in _METADATA_OPERATIONS or is_template:
        return _run_locally(call)
    # A conversion may change nothing. Gradients meet any, since rank 0 moves the generator to save it.
    if name in _CONVERSIONS and (_run_locally(call) is stand_in or isinstance(stand_in, _Gradient)):
        return stand_in
    refuse(f"{label} ({name})")


def _delegate(gradient: _Gradient, name: str, call: _Call) -> object:
    """Passes an operation on gradients to the G-Node; returns NotImplemented if that is not possible."""
    if name == "_amp_foreach_non_finite_check_and_unscale_":  # from `GradScaler.unscale_`
        _, overflow_flag, inverse_scale = call.args
        if not gradient._remote.gradients.unscale(float(inverse_scale)):
            overflow_flag.fill_(1.0)
        return None
    if not name.startswith("_foreach_"):
        return _delegate_one(gradient, name, call)
    operation = name.removeprefix("_foreach_")
    results = [_delegate_one(tensor, operation, call) for tensor in call.args[0]]
    return NotImplemented if any(result is NotImplemented for result in results) else results


def _delegate_one(gradient: _Gradient, name: str, call: _Call) -> object:
    """Passes a norm, zeroing, scaling or clamping of one gradient to the G-Node, and returns torch's result.

    It returns NotImplemented for other operations, and for operands that are not scalars.
    """
    gradients = gradient._remote.gradients
    index = gradient._remote.index
    operands = list(call.args[1:])
    if name == "clamp_" and not operands:
        operands = [call.keywords.get("min"), call.keywords.get("max")]
    if not all(_is_scalar(operand) for operand in operands):
        return NotImplemented
    has_dim = len(operands) >= 2 or call.keywords.get("dim") is not None  # the operands of a norm: order, dim
    if name in _NORMS and not has_dim:
        norm = gradients.compute_norm(index, _read_norm_order(call))
        return torch.tensor(norm, dtype=gradient.dtype, device=gradient.device)
    if name == "zero_":
        gradients.zero(index)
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
    """Returns False for stand-ins and for tensors with dimensions, which cannot be sent as one number."""
    if isinstance(operand, _StandIn):
        return False
    return not isinstance(operand, Tensor) or operand.dim() == 0


def _read_norm_order(call: _Call) -> float:
    """Returns the order in a call of any of torch's norm functions; the default and "fro" are 2."""
    for order in (*call.args[1:], call.keywords.get("ord"), call.keywords.get("p")):
        if order is not None and order != "fro":
            return float(order)
    return 2.0
