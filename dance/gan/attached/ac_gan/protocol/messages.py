"""What a D-Node and the G-Node say to each other.

    D-Node          G-Node
    Hello           EpochStart, or Farewell if its script has ended
    StepReport      one Delivery for each step that it orders, and after the last of them EpochEnd
    Question        Answer
    Close           Farewell

A D-Node answers `EpochStart` and each `Delivery` with exactly one report, even if it has no batch. So both
ends always know how many messages are on their way. Several messages may travel as one.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias, TypeVar, get_args

from torch import Tensor

from dance.base.records import Count, NonNegative, convert
from dance.errors import PeerError, blame_sender
from dance.gan.attached.ac_gan.protocol.failures import Failure
from dance.gan.attached.ac_gan.protocol.leftovers import KnownFeedback
from dance.gan.attached.ac_gan.protocol.noise_division import Division
from dance.gan.attached.ac_gan.protocol.records import to_dict
from dance.gan.attached.ac_gan.protocol.requests import (
    Call,
    CallResult,
    Change,
    GeneratorSize,
    Gradients,
    Leftover,
    Query,
    Request,
    Result,
    Step,
    Update,
    check_request,
)
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.base.rules import MAX_LAG
from dance.gan.attached.links.peer_links import Part
from dance.gan.noise.labels import LabelCounts

_T = TypeVar("_T")


@dataclass(frozen=True)
class Hello:
    """Begins an epoch, or continues it in a new group."""

    epoch: int
    step: int
    loader_length: Count
    weight: NonNegative  # the site's share in the result; 0 without data
    public_seed: int  # from `tell_seed`
    is_direct: bool  # whether its steps call the generator themselves, so that it orders no samples
    has_trained: bool  # its discriminator, before its first epoch
    has_main_in_ring: bool  # whether it shares its discriminator with rank 0


@dataclass(frozen=True)
class Summary:
    """A site's part in a round of the discriminators' mean, or as a reply that mean."""

    weights: Tensor  # the bytes of a packet of their change
    statistics: Tensor  # of BatchNorm


@dataclass(frozen=True)
class ReportHead:
    """The first part of a `StepReport`, which travels exactly."""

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


@dataclass(frozen=True, kw_only=True)
class StepReport(ReportHead):
    """The feedback of one step, and the inputs of later ones."""

    updates: list[Update]
    calls: dict[int, Call]  # by step


@dataclass(frozen=True)
class QuestionHead:
    """The first part of a `Question`, which has no tensors."""

    number: int  # counts the questions of one site
    live_calls: list[int]
    is_aside: bool  # it trains nothing, and is answered at once, from the true weights and uncompressed
    may_be_alone: bool  # whether this may be a call that no other site makes, such as one for pictures


@dataclass(frozen=True, kw_only=True)
class Question(QuestionHead):
    """The beginning of a step whose script cannot go on without the G-Node. The rest is in its report."""

    requests: list[Request]  # updates, and then at most one query, which gets an `Answer`

    @property
    def query(self) -> Query | None:
        last = self.requests[-1] if self.requests else None
        return last if isinstance(last, Query) else None


@dataclass(frozen=True)
class Close:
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
class Answer:
    number: int  # of the question
    result: Result
    failure: Failure | None
    is_aside: bool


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


SiteMessage: TypeAlias = Hello | StepReport | Question | Close
Reply: TypeAlias = EpochStart | Delivery | Answer | Summary | EpochEnd | Excuse | Overtaken | Farewell
_Head: TypeAlias = Hello | ReportHead | QuestionHead | Close
_REPLY_TYPES: dict[str, type[Reply]] = {cls.__name__: cls for cls in get_args(Reply)}
_PART_TYPES: dict[str, type[_Head | Request]] = {
    **{cls.__name__: cls for cls in (Hello, Close, Leftover, *get_args(Request))},
    StepReport.__name__: ReportHead,
    Question.__name__: QuestionHead,
}


def encode_message(message: SiteMessage | Reply) -> list[Part]:
    """Returns a part for each kind of tensor."""
    match message:
        case StepReport():
            parts = [_encode_named(replace(message, updates=[], calls={}))]
            parts += [Part([step, to_dict(call)], "input") for step, call in message.calls.items()]
            return parts + [_encode_named(update, "feedback") for update in message.updates]
        case Question():
            parts = [_encode_named(replace(message, requests=[]))]
            for request in message.requests:
                kind = "input" if isinstance(request, Call) else "feedback"
                parts.append(_encode_named(request, "" if message.is_aside else kind))
            return parts
        case Delivery() | Answer(is_aside=False):
            return [_encode_named(message, "sample")]
    return [_encode_named(message)]


def _encode_named(record: object, kind: str = "") -> Part:
    return Part([type(record).__name__, to_dict(record)], kind)


def decode_replies(parts: Sequence[object]) -> list[Reply]:
    """Raises PeerError if one is invalid."""
    with blame_sender(MAIN_RANK):
        return [_decode_named(_REPLY_TYPES, part) for part in parts]


def decode_site_messages(
    site: int, parts: Sequence[object], size: GeneratorSize, known: KnownFeedback
) -> list[SiteMessage]:
    """Raises PeerError if one is invalid."""
    messages: list[SiteMessage] = []
    with blame_sender(site):
        for part in parts:
            match part, messages:
                case [int(step), values], [*_, StepReport() as report]:
                    report.calls[step] = convert(values, Call)
                    check_request(report.calls[step], size)
                case _:
                    _add_record(messages, _decode_named(_PART_TYPES, part), size, known)
    return messages


def _add_record(
    messages: list[SiteMessage], record: _Head | Request, size: GeneratorSize, known: KnownFeedback
) -> None:
    """A head begins a message, and a request belongs to the latest one."""
    if isinstance(record, Update):
        record = known.restore(record)
    if isinstance(record, Request):
        check_request(record, size)
    match record, messages:
        case ReportHead(), _:
            messages.append(StepReport(**vars(record), updates=[], calls={}))
        case QuestionHead(), _:
            messages.append(Question(**vars(record), requests=[]))
        case Hello() | Close() as message, _:
            messages.append(message)
        case Gradients() | Change() | Step() as update, [*_, StepReport() as report]:
            report.updates.append(update)
        case request, [*_, Question(query=None) as question] if isinstance(request, Request):
            question.requests.append(request)
        case _:
            raise ValueError(f"{type(record).__name__} is out of turn")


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
