"""What a site asks the G-Node to do with the generator, and the checks of these requests.

Parameters and modules are named by their index in ``generator.parameters()`` and ``generator.modules()``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TypeAlias, TypeVar

from torch import Tensor

from dance.gan.attached.base.modes import CallModes, Hyperparameters
from dance.gan.attached.links.wire import Tagged
from dance.gan.common.trees import DTYPES

CHANGES = ("mul_", "div_", "clamp_")  # the methods that the G-Node applies to gradients on request
Inputs: TypeAlias = tuple[list[object], dict[str, object]]  # positional and keyword arguments
# These are plain tuples because that is how they travel.
OutputId: TypeAlias = tuple[int, int]  # the number of a call, and the index of a tensor in its output
GradOperation: TypeAlias = tuple[int, str, list[float | None]]  # a parameter's index, a method, its arguments
_T = TypeVar("_T")


class Call(Tagged):
    """Runs the generator's forward pass. The answer is a `CallResult`, or None after a `Failure`."""

    number: int  # counts the calls of one site
    modes: CallModes
    random_state: dict[str, object] | None
    inputs: Inputs

    @property
    def is_evaluation(self) -> bool:
        """Whether it only measures the generator: in eval mode, and without gradients."""
        return not self.modes.is_grad_enabled and not self.modes.training[0]


class Gradients(Tagged):
    """Backpropagates feedback."""

    outputs: list[list[OutputId]]  # one list per backward pass
    zero_grad: bool  # whether to discard the earlier gradients first
    inverse_scale: float  # of a GradScaler
    parameters_with_grad: list[int]
    feedback: list[list[Tensor]]  # the gradients at ``outputs``


class Leftover(Gradients):
    """A copy of the feedback that no step has taken by an epoch's last batch, for a step after the loop."""

    zeroed_parameters: list[int]  # whose gradients are zeros, and not None


class Norms(Tagged):
    """Asks for the norm of the gradient of every parameter."""

    order: float


class Change(Tagged):
    """Scales or clamps gradients in place."""

    operations: list[GradOperation]


class Step(Tagged):
    """Steps the generator's optimizer."""

    param_groups: Hyperparameters
    steps_taken: int
    parameters_with_grad: list[int]


class Finite(Tagged):
    """Asks for a GradScaler whether the gradients of the weights are finite."""


class Meeting(Tagged):
    """Says that a discriminator has stepped, and asks whether all sites wait for each other at this point."""

    is_idle: bool  # a site without a batch only follows the others, and asks until the answer is no


Update: TypeAlias = Gradients | Leftover | Change | Step  # which a site need not wait for
Query: TypeAlias = Call | Norms | Finite | Meeting
Request: TypeAlias = Update | Query


@dataclass(frozen=True)
class CallResult:
    """The answer to `Call`."""

    output: object
    differentiable_indices: list[int]  # the indices of the output's tensors that require gradients
    random_state: dict[str, object] | None


Result: TypeAlias = CallResult | list[float] | bool | None  # of a query


@dataclass(frozen=True)
class GeneratorSize:
    """The bounds of the indices in a request."""

    modules: int
    parameters: int


def narrow(requests: Mapping[int, Request], request_type: type[_T]) -> dict[int, _T]:
    """Returns the requests of ``request_type``, by site."""
    return {site: request for site, request in requests.items() if isinstance(request, request_type)}


def check_request(request: Request, size: GeneratorSize) -> None:
    """Raises ValueError for values that have the right type, but cannot be executed."""
    match request:
        case Call():
            _check_modes(request.modes, size)
        case Gradients():
            _check_indices(request.parameters_with_grad, size.parameters)
            if list(map(len, request.outputs)) != list(map(len, request.feedback)):
                raise ValueError("expected one gradient per output")
        case Change():
            for index, method, _ in request.operations:
                _check_indices([index], size.parameters)
                if method not in CHANGES:
                    raise ValueError(f"an unknown change of a gradient, {method!r}")
        case Step():
            _check_indices(request.parameters_with_grad, size.parameters)


def _check_modes(modes: CallModes, size: GeneratorSize) -> None:
    """Raises ValueError if ``modes`` do not fit the generator, or name an unknown dtype."""
    if len(modes.training) != size.modules or len(modes.requires_grad) != size.parameters:
        raise ValueError(f"expected a generator of {size.modules} modules and {size.parameters} parameters")
    _check_indices([module_index for module_index, _name, _value in modes.attributes], size.modules)
    if modes.autocast_dtype is not None and modes.autocast_dtype not in DTYPES:
        raise ValueError(f"an unknown dtype, {modes.autocast_dtype!r}")


def _check_indices(indices: Iterable[int], length: int) -> None:
    for index in indices:
        if not 0 <= index < length:
            raise ValueError(f"the index {index} is not between 0 and {length - 1}")
