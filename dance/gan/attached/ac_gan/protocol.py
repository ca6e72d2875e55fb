"""What a D-Node and the G-Node say to each other.

    D-Node          G-Node
    Hello           EpochStart, or Farewell if its script has ended
    StepReport      one Delivery for each step that it orders, and after the last of them EpochEnd
    Question        Answer
    Close           Farewell

A D-Node answers `EpochStart` and each `Delivery` with exactly one report, even if it has no batch. So both
ends always know how many messages are on their way. Several messages may travel as one.

Reports and questions carry *requests*: what a site asks the G-Node to do with the generator. They name
parameters and modules by their index in ``generator.parameters()`` and ``generator.modules()``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import chain

from torch import Tensor

from dance.base.records import Count, NonNegative
from dance.errors import PeerError
from dance.gan.attached.ac_gan.failures import Failure
from dance.gan.attached.ac_gan.noise_division import Division
from dance.gan.attached.base.modes import CallModes, Hyperparameters
from dance.gan.attached.base.rules import MAX_LAG
from dance.gan.attached.links.wire import Tagged
from dance.gan.common.trees import DTYPES, list_tensors
from dance.gan.noise.labels import LabelCounts

CHANGES = ("mul_", "div_", "clamp_")  # the methods that the G-Node applies to gradients on request
type Inputs = tuple[list[object], dict[str, object]]  # positional and keyword arguments
# These are plain tuples because that is how they travel.
type OutputId = tuple[int, int]  # the number of a call, and the index of a tensor in its output
type GradOperation = tuple[int, str, list[float | None]]  # a parameter's index, a method, its arguments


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


Update = Gradients | Leftover | Change | Step  # which a site need not wait for
Query = Call | Norms | Finite | Meeting
Request = Update | Query


@dataclass(frozen=True)
class CallResult:
    """The answer to `Call`."""

    output: object
    differentiable_indices: list[int]  # the indices of the output's tensors that require gradients
    random_state: dict[str, object] | None


Result = CallResult | list[float] | bool | None  # of a query


@dataclass(frozen=True)
class GeneratorSize:
    """The bounds of the indices in a request."""

    modules: int
    parameters: int


def narrow[T](messages: Mapping[int, object], wanted_type: type[T]) -> dict[int, T]:
    """Returns the messages or requests of ``wanted_type``, by site."""
    return {site: message for site, message in messages.items() if isinstance(message, wanted_type)}


def _check_request(request: Request, size: GeneratorSize) -> None:
    """Raises ValueError for values that have the right type, but cannot be executed."""
    match request:
        case Call():
            _check_modes(request.modes, size)
        case Gradients() if list(map(len, request.outputs)) != list(map(len, request.feedback)):
            raise ValueError("expected one gradient per output")
        case Gradients() | Step():
            _check_indices(request.parameters_with_grad, size.parameters)
        case Change():
            for index, method, _ in request.operations:
                _check_indices([index], size.parameters)
                if method not in CHANGES:
                    raise ValueError(f"an unknown change of a gradient, {method!r}")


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


class Hello(Tagged):
    """Begins an epoch, or continues it in a new group."""

    epoch: int
    step: int
    loader_length: Count
    weight: NonNegative  # the site's share in the result; 0 without data
    public_seed: int  # from `tell_seed`
    is_direct: bool  # whether its steps call the generator themselves, so that it orders no samples
    has_trained: bool  # its discriminator, before its first epoch
    has_main_in_ring: bool  # whether it shares its discriminator with rank 0


class Summary(Tagged):
    """A site's part in a round of the discriminators' mean, or as a reply that mean."""

    weights: Tensor  # the bytes of a packet of their change
    statistics: Tensor  # of BatchNorm


class StepReport(Tagged):
    """The feedback of one step, and the inputs of later ones."""

    updates: list[Update]
    calls: dict[int, Call]  # by step
    end_step: int | None  # from which the site needs no more batches, once it knows
    live_calls: list[int]  # whose graphs the G-Node must keep
    busy_us: int  # since its last report, without waiting
    wait_ms: int  # in the whole run
    clock_offset_s: float | None
    uses_sectors: bool
    labels: LabelCounts | None
    has_step: bool  # whether its script has stepped the generator since its last report
    has_lost_feedback: bool = False  # to NaN or infinity
    is_accumulating: bool = False  # whether some feedback waits for a later step
    summary: Summary | None = None


class Question(Tagged):
    """The beginning of a step whose script cannot go on without the G-Node. The rest is in its report."""

    number: int  # counts the questions of one site
    requests: list[Request]  # updates, and then at most one query, which gets an `Answer`
    live_calls: list[int]
    is_aside: bool  # it trains nothing, and is answered at once, from the true weights and uncompressed
    may_be_alone: bool  # whether this may be a call that no other site makes, such as one for pictures

    @property
    def query(self) -> Query | None:
        last = self.requests[-1] if self.requests else None
        return last if isinstance(last, Query) else None


class Close(Tagged):
    """Says that the site's script has ended."""


@dataclass(frozen=True)
class Tuning:
    """The settings of one site. In lock step all have the same lag and interval."""

    lag: int
    gossip_every: int  # the steps in which each weight of a discriminator is gossiped once
    value_s: float | None = None  # for which each value of its messages may occupy its link
    averages: bool = False  # whether the discriminators take their mean instead of gossip

    def __post_init__(self) -> None:
        if not (0 <= self.lag <= MAX_LAG and self.gossip_every >= 1 and 0 <= (self.value_s or 0) < math.inf):
            raise ValueError(f"{self} is out of range")


@dataclass(frozen=True)
class EpochPlan:
    until_step: int  # the epoch lasts at least so long
    resume_at: tuple[int, int] | None  # epoch and step, if the ranks have resumed from different ones
    has_halved_sectors: bool  # as the stored run of rank 0 has
    uses_sectors: bool  # so that a late site has the method of the others from its first batch
    # If rank 0 has just become a site: those whose discriminators are untrained. All then form a new ring.
    new_sites: list[int] | None


class EpochStart(Tagged):
    plan: EpochPlan
    first_step: int  # of the site that is furthest behind
    tuning: Tuning
    division: Division | None


class Delivery(Tagged):
    """The samples of the next step; None if the site has ordered none, or after a ``failure``."""

    step: int  # later than the site has expected, if the G-Node has gone on without it
    result: CallResult | None
    failure: Failure | None
    overflow: float  # the inverse loss scale at which the generator's gradients have just overflowed, or 0
    tuning: Tuning
    division: Division | None  # if it has changed


class Answer(Tagged):
    number: int  # of the question
    result: Result
    failure: Failure | None
    is_aside: bool


class EpochEnd(Tagged):
    step: int


class Excuse(Tagged):
    """Says that the others go on without a late site, whose reports count again after its next `Hello`."""


class Overtaken(Tagged):
    """Answers the `Hello` of a late site whose epoch has ended."""

    epoch: int
    step: int


class Farewell(Tagged):
    """Says that the run is over."""


SiteMessage = Hello | StepReport | Question | Close
Reply = EpochStart | Delivery | Answer | Summary | EpochEnd | Excuse | Overtaken | Farewell


def list_requests(message: object) -> list[Request]:
    if isinstance(message, StepReport):
        return [*message.calls.values(), *message.updates]
    return message.requests if isinstance(message, Question) else []


def find_kinds(messages: Iterable[SiteMessage | Reply]) -> dict[Tensor, str]:
    """Returns the kinds of the tensors that may be compressed."""
    kinds: dict[Tensor, str] = {}
    for message in messages:
        if isinstance(message, Question | Answer) and message.is_aside:
            continue
        if isinstance(message, Delivery | Answer) and isinstance(message.result, CallResult):
            kinds |= dict.fromkeys(list_tensors(message.result.output), "sample")
        for request in list_requests(message):
            if isinstance(request, Call):
                kinds |= dict.fromkeys(list_tensors(request.inputs), "input")
            elif isinstance(request, Gradients):
                kinds |= dict.fromkeys(chain(*request.feedback), "feedback")
    return kinds


def check_message(message: SiteMessage, size: GeneratorSize) -> None:
    """Raises ValueError for requests that have the right types, but cannot be executed."""
    for request in list_requests(message):
        _check_request(request, size)
    if isinstance(message, Question) and any(isinstance(each, Query) for each in message.requests[:-1]):
        raise ValueError("a question goes on after its query")


def expect[T](message_type: type[T], message: object, sender: int) -> T:
    """Returns ``message``. Raises PeerError unless it is of ``message_type``."""
    if not isinstance(message, message_type):
        raise PeerError(f"node {sender} sent an invalid message: {type(message).__name__} is out of turn")
    return message
