"""What a D-Node and the G-Node say to each other in a pipeline.

    D-Node          G-Node
    Hello           EpochStart, or Farewell if its script has ended
    StepReport      one Delivery for each step that it orders, and after the last of them EpochEnd
    PreviewRequest  Preview
    Close           Farewell

A D-Node answers `EpochStart` and each `Delivery` with exactly one report, even if it has no batch. So both
ends always know how many messages are on their way.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias, TypeVar, get_args

from dance.base.records import convert
from dance.errors import PeerError, blame_sender
from dance.gan.attached.ac_gan.leftovers import KnownFeedback
from dance.gan.attached.ac_gan.tuning import (
    Tuning,
)
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.links.peer_links import Part
from dance.gan.attached.protocol.failures import Failure
from dance.gan.attached.protocol.noise_division import Division
from dance.gan.attached.protocol.records import to_dict
from dance.gan.attached.protocol.requests import (
    Begin,
    Call,
    CallResult,
    Change,
    Close,
    EpochPlan,
    GeneratorSize,
    Gradients,
    Leftover,
    Step,
    check_request,
)
from dance.gan.noise.labels import LabelCounts

Update: TypeAlias = Gradients | Change | Step
_UPDATE_TYPES: dict[str, type[Update]] = {cls.__name__: cls for cls in (Gradients, Leftover, Change, Step)}
_T = TypeVar("_T")


@dataclass(frozen=True)
class Hello:
    """Begins an epoch, or continues it in a new group."""

    epoch: int
    begin: Begin


@dataclass(frozen=True)
class ReportHead:
    """The first part of a `StepReport`, which has no tensors."""

    end_step: int | None  # from which the site needs no more batches, once it knows
    live_calls: list[int]  # whose graphs the G-Node must keep
    busy_us: int  # since its last report, without waiting
    wait_ms: int  # in the whole run
    clock_offset_s: float | None
    uses_sectors: bool
    labels: LabelCounts | None
    has_lost_feedback: bool = False  # to NaN or infinity
    is_accumulating: bool = False  # whether some feedback waits for a later step


@dataclass(frozen=True, kw_only=True)
class StepReport(ReportHead):
    """The feedback of one step, and the inputs of later ones."""

    updates: list[Update]
    calls: dict[int, Call]  # by step

    @property
    def has_step(self) -> bool:
        return any(isinstance(update, Step) for update in self.updates)


@dataclass(frozen=True)
class PreviewRequest:
    """A call that trains nothing. It is answered out of turn, from the true weights and uncompressed."""

    call: Call


@dataclass(frozen=True)
class EpochStart:
    plan: EpochPlan
    first_step: int  # of the site that is furthest behind
    tuning: Tuning
    division: Division | None


@dataclass(frozen=True)
class Delivery:
    """The samples of the next step; None if the site has ordered none, or after a ``failure``."""

    step: int  # later than the site has expected, if the G-Node has gone on without it
    result: CallResult | None
    failure: Failure | None
    overflow: float  # the inverse loss scale at which the generator's gradients have just overflowed, or 0
    tuning: Tuning
    division: Division | None  # if it has changed


@dataclass(frozen=True)
class Preview:
    result: CallResult | None
    failure: Failure | None


@dataclass(frozen=True)
class EpochEnd:
    step: int


@dataclass(frozen=True)
class Excuse:
    """Says that the others go on without a late site, whose reports count again after its next `Hello`."""


@dataclass(frozen=True)
class Overtaken:
    """Answers the `Hello` of a late site whose epoch has ended."""

    epoch: int
    step: int


@dataclass(frozen=True)
class Farewell:
    """Says that the run is over."""


SiteMessage: TypeAlias = Hello | StepReport | PreviewRequest | Close
Reply: TypeAlias = EpochStart | Delivery | Preview | EpochEnd | Excuse | Overtaken | Farewell
_HEAD_TYPES: dict[str, type[SiteMessage | ReportHead]] = {
    **{cls.__name__: cls for cls in get_args(SiteMessage)},
    StepReport.__name__: ReportHead,
}
_REPLY_TYPES: dict[str, type[Reply]] = {cls.__name__: cls for cls in get_args(Reply)}


def encode_message(message: SiteMessage | Reply) -> list[Part]:
    """Returns a part for each kind of tensor."""
    name = type(message).__name__
    if not isinstance(message, StepReport):
        return [Part([name, to_dict(message)], "sample" if isinstance(message, Delivery) else "")]
    parts = [Part([name, to_dict(replace(message, updates=[], calls={}))])]
    parts += [Part([step, to_dict(call)], "input") for step, call in message.calls.items()]
    parts += [Part([type(update).__name__, to_dict(update)], "feedback") for update in message.updates]
    return parts


def decode_reply(parts: Sequence[object]) -> Reply:
    """Raises PeerError if the message is invalid."""
    with blame_sender(MAIN_RANK):
        [part] = parts
        return _decode_named(_REPLY_TYPES, part)


def decode_site_message(
    site: int, parts: Sequence[object], size: GeneratorSize, known: KnownFeedback
) -> SiteMessage:
    """Raises PeerError if the message is invalid."""
    with blame_sender(site):
        head, *requests = parts
        message = _decode_named(_HEAD_TYPES, head)
        match message:
            case PreviewRequest():
                check_request(message.call, size)
            case ReportHead():
                return _add_requests(message, requests, size, known)
        return message


def _add_requests(
    head: ReportHead, parts: Sequence[object], size: GeneratorSize, known: KnownFeedback
) -> StepReport:
    calls = {}
    updates: list[Update] = []
    for part in parts:
        match part:
            case [int(step), values]:
                calls[step] = convert(values, Call)
                check_request(calls[step], size)
            case _:
                updates.append(known.restore(_decode_named(_UPDATE_TYPES, part)))
                check_request(updates[-1], size)
    return StepReport(**vars(head), updates=updates, calls=calls)


def _decode_named(types: Mapping[str, type[_T]], part: object) -> _T:
    match part:
        case [str(name), values] if name in types:
            return convert(values, types[name])
    raise ValueError(f"expected one of {', '.join(types)}")


def expect(message_type: type[_T], message: object, sender: int) -> _T:
    """Returns ``message``. Raises PeerError unless it is of ``message_type``."""
    if not isinstance(message, message_type):
        raise PeerError(f"node {sender} sent an invalid message: {type(message).__name__} is out of turn")
    return message
