"""The requests of a site to the G-Node, their answers, and the form in which both travel.

A site's message is a `Header`, and then two parts per request: its position, name and fields, which travel
exactly, and the tensors that may be compressed. The G-Node's reply has one part per request, and a `Receipt`.
A dataclass travels as the list of its fields, and the receiver checks them against their annotations.

Parameters and modules are named by their index in ``generator.parameters()`` and ``generator.modules()``.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import cached_property
from typing import NamedTuple, Protocol, TypeAlias, TypeVar

from torch import Tensor

from dance.base.records import Count, NonNegative, convert
from dance.errors import blame_sender
from dance.gan.attached.base.modes import CallModes, Hyperparameters
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.links.peer_links import Part
from dance.gan.attached.protocol.failures import Failure
from dance.gan.attached.protocol.noise_division import Division
from dance.gan.attached.protocol.records import to_dict
from dance.gan.attached.sharing.mean import Mean, WeightChange
from dance.gan.common.trees import DTYPES, map_tensors
from dance.gan.noise.labels import LabelCounts

CHANGES = ("mul_", "div_", "clamp_")  # the methods that the G-Node applies to gradients on request
OUTSIDE_LOOP = -1  # the step of a request that is made between two epochs
Inputs: TypeAlias = tuple[list[object], dict[str, object]]  # positional and keyword arguments
# These are plain tuples because that is how they travel.
OutputId: TypeAlias = tuple[int, int]  # the number of a call, and the index of a tensor in its output
GradOperation: TypeAlias = tuple[int, str, list[float | None]]  # a parameter's index, a method, its arguments
_T = TypeVar("_T")


@dataclass(frozen=True)
class Begin:
    """Begins an epoch. The answer is an `EpochPlan`, or None if the script of rank 0 has ended."""

    loader_length: Count
    weight: NonNegative  # the site's share in the result; 0 without data
    step: int
    public_seed: int  # from `tell_seed`
    has_failed: bool = False  # whether its script has ended after a `Failure`, so that it only follows
    has_trained: bool = False  # its discriminator, before its first epoch
    has_main_in_ring: bool = False  # whether it shares its discriminator with rank 0


@dataclass(frozen=True)
class Done:
    """Says whether the site has read all its batches. The answer is whether the epoch is over."""

    is_done: bool


@dataclass(frozen=True)
class Call:
    """Runs the generator's forward pass. The answer is a `CallResult`, or None after a `Failure`."""

    number: int  # counts the calls of one site
    modes: CallModes
    random_state: dict[str, object] | None
    inputs: Inputs


@dataclass(frozen=True)
class Aggregate:
    """Says that a discriminator of AC-GAN has stepped. The answer is whether all sites gossip now."""

    is_idle: bool  # a site without a batch only follows the others, and asks until the answer is no


@dataclass(frozen=True)
class Gradients:
    """Backpropagates feedback. The answer is whether the gradients of the weights are finite."""

    outputs: list[list[OutputId]]  # one list per backward pass
    zero_grad: bool  # whether to discard the earlier gradients first
    inverse_scale: float  # of a GradScaler
    parameters_with_grad: list[int]
    feedback: list[list[Tensor]]  # the gradients at ``outputs``


@dataclass(frozen=True)
class Leftover(Gradients):
    """A copy of the feedback that no step has taken by a pipeline's last batch, for a step after the loop."""

    zeroed_parameters: list[int]  # whose gradients are zeros, and not None


@dataclass(frozen=True)
class Norms:
    """Asks for the norm of the gradient of every parameter."""

    order: float


@dataclass(frozen=True)
class Change:
    """Scales or clamps gradients in place."""

    operations: list[GradOperation]


@dataclass(frozen=True)
class Step:
    """Steps the generator's optimizer. A message that ends with it gets no reply."""

    param_groups: Hyperparameters
    steps_taken: int
    parameters_with_grad: list[int]

    def freeze_rates(self) -> Step:
        """Returns a copy for a queue, since a scheduler changes a rate that is a tensor in place."""
        return replace(self, param_groups=map_tensors(Tensor.clone, self.param_groups))


@dataclass(frozen=True)
class Close:
    """Says that the site's script has ended. The answer comes when that of rank 0 has ended too."""


Request: TypeAlias = Begin | Done | Call | Aggregate | Gradients | Norms | Change | Step | Close

# Within a batch, a request waits until no site has an earlier one. So sites that make extra calls or skip a
# step stay in lockstep, and the result does not depend on the order in which messages arrive.
_ORDER: tuple[type[Request], ...] = (Done, Call, Aggregate, Gradients, Norms, Change, Step, Begin, Close)
_REQUEST_TYPES = {request_type.__name__: request_type for request_type in _ORDER}
_PAYLOAD_FIELDS = {"Call": "inputs", "Gradients": "feedback"}


class RequestQueue(Protocol):
    """The queue in which a site collects requests, so that several share one message."""

    @property
    def is_exact(self) -> bool:
        """Whether results must equal those of the plain script: one site, and no compression."""

    def enqueue(self, request: Request) -> None:
        """Queues a request whose answer is not needed."""

    def enqueue_step(self, request: Step) -> None:
        """Queues a step, and sends the queue if rank 0 waits for it."""

    def ask(self, answer_type: type[_T], *requests: Request) -> list[_T]:
        """Sends the queue and ``requests``, and returns the answers to the latter."""


class _CallStage(IntEnum):
    """Validation and previews come first, so that they never take the place of a site's training call."""

    EVALUATION = 0
    WITHOUT_GRAD = 1
    WITH_GRAD = 2


class RequestPosition(NamedTuple):
    """The place of a request in the G-Node's order. Requests of equal position are executed together."""

    epoch: int
    step: int
    type_index: int  # in `_ORDER`
    call_stage: _CallStage  # the first stage for requests that are no calls


@dataclass(frozen=True)
class Envelope:
    """A request, and the batch in which a site has made it."""

    epoch: int
    step: int
    request: Request

    @cached_property
    def position(self) -> RequestPosition:
        """The key by which the G-Node orders the requests of all sites."""
        if not isinstance(self.request, Call) or self.is_evaluation:
            stage = _CallStage.EVALUATION
        elif self.request.modes.is_grad_enabled:
            stage = _CallStage.WITH_GRAD
        else:
            stage = _CallStage.WITHOUT_GRAD
        type_index = _ORDER.index(type(self.request))
        if self.is_idle:  # the others may step their discriminators after the generator
            type_index = len(_ORDER)
        return RequestPosition(self.epoch, self.step, type_index, stage)

    @property
    def is_idle(self) -> bool:
        """Whether the site only waits to join a round of gossip in this step."""
        return isinstance(self.request, Aggregate) and self.request.is_idle

    @property
    def is_evaluation(self) -> bool:
        """Whether this is a call that measures the generator, so that no codec may round its tensors."""
        if not isinstance(self.request, Call) or self.request.modes.is_grad_enabled:
            return False
        is_training = self.request.modes.training[0]  # of the generator's outermost module
        return self.step == OUTSIDE_LOOP or not is_training


@dataclass(frozen=True)
class Header:
    """The counters that a site reports with every message."""

    live_calls: list[int]  # the numbers of the calls that it can still send feedback for
    wait_ms: int  # for the G-Node and for neighbours, so far
    weight_change: WeightChange | None = None  # of the discriminator, if a round is due
    uses_sectors: bool = False
    labels: LabelCounts | None = None  # if a report is due


@dataclass(frozen=True)
class EpochPlan:
    """The answer to `Begin`."""

    until_step: int  # the epoch lasts at least so long
    resume_at: tuple[int, int] | None = None  # epoch and step, if the ranks have resumed from different ones
    has_halved_sectors: bool = False  # as the stored run of rank 0 has
    uses_sectors: bool = False  # so that a late site has the method of the others from its first batch
    # If rank 0 has just become a site: those whose discriminators are untrained. All then form a new ring.
    new_sites: list[int] | None = None


@dataclass(frozen=True)
class CallResult:
    """The answer to `Call`."""

    output: object
    differentiable_indices: list[int]  # the indices of the output's tensors that require gradients
    random_state: dict[str, object] | None


@dataclass(frozen=True)
class Receipt:
    """The last part of a reply. None takes its place if it has no news, and there are no ``extra_steps``."""

    step: int  # of the run, which the site's batch has reached
    next_step: int  # of its next batch, at least
    failure: Failure | None  # the first one since the last reply
    others_train: bool  # after a failure, whether a site with data is left that has none
    means: list[Mean]  # of the discriminators' changes
    is_excused: bool  # from its remaining batches in this epoch
    division: Division | None  # if it has changed


Answer: TypeAlias = EpochPlan | CallResult | list[float] | bool | None


@dataclass(frozen=True)
class GeneratorSize:
    """The bounds of the indices in a request."""

    modules: int
    parameters: int


def encode_requests(header: Header, envelopes: Iterable[Envelope]) -> list[Part]:
    """Returns a site's message. The order of its tensors sets the seeds of their codecs."""
    parts = [Part(to_dict(header))]
    for envelope in envelopes:
        values = to_dict(envelope.request)
        # The field with the large tensors becomes the payload.
        match envelope.request:
            case Call() if envelope.is_evaluation:
                payload = Part(values.pop("inputs"))
            case Call():
                payload = Part(values.pop("inputs"), "input")
            case Gradients():
                payload = Part(values.pop("feedback"), "feedback")
            case _:
                payload = Part(None)
        name = type(envelope.request).__name__
        parts.append(Part([envelope.epoch, envelope.step, name, values]))
        parts.append(payload)
    return parts


def decode_requests(
    site: int, message: Sequence[object], size: GeneratorSize
) -> tuple[Header, list[Envelope]]:
    """Inverts `encode_requests`. Raises PeerError if the message of ``site`` is invalid."""
    with blame_sender(site):
        if len(message) < 3 or len(message) % 2 == 0:
            raise ValueError("expected a header, and two parts per request")
        header = convert(message[0], Header)
        descriptions = message[1::2]
        payloads = message[2::2]
        envelopes = list(map(_decode_envelope, descriptions, payloads))
        for envelope in envelopes:
            check_request(envelope.request, size)
        return header, envelopes


def encode_answer(envelope: Envelope, answer: Answer) -> Part:
    """Returns the part of a reply that answers ``envelope``. Only samples for training may be compressed."""
    match answer:
        case CallResult() if not envelope.is_evaluation:
            return Part(to_dict(answer), "sample")
        case CallResult() | EpochPlan():
            return Part(to_dict(answer))
        case _:
            return Part(answer)


def encode_receipt(receipt: Receipt | None) -> Part:
    return Part(None if receipt is None else to_dict(receipt))


def decode_answer(answer_type: type[_T], value: object) -> _T:
    """Inverts `encode_answer`. Raises PeerError if ``value`` is not of ``answer_type``."""
    with blame_sender(MAIN_RANK):
        return convert(value, answer_type)


def _decode_envelope(description: object, payload: object) -> Envelope:
    """Rebuilds a request from its two parts, or raises ValueError."""
    match description:
        case [int(epoch), int(step), str(name), dict(values)] if name in _REQUEST_TYPES:
            if epoch < 0 or step < OUTSIDE_LOOP:
                raise ValueError(f"a request at epoch {epoch} and step {step}")
            if (payload is not None) != (name in _PAYLOAD_FIELDS):
                raise ValueError(f"a {name} with a payload of type {type(payload).__name__}")
            if payload is not None:
                values = {**values, _PAYLOAD_FIELDS[name]: payload}
            return Envelope(epoch, step, convert(values, _REQUEST_TYPES[name]))
        case _:
            raise ValueError("an unknown request")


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
