"""Base class of all policies, and the values they work with: a send, its predicted cost, and its outcome."""

from __future__ import annotations

import reprlib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from dance.bandwidth import LinkEstimate, LinkInfo, LinkMeter
from dance.bandwidth.reading import Reading
from dance.base.read_text import add_error_context
from dance.base.tcp.meter import PathEstimate
from dance.base.write_text import format_seconds
from dance.codecs import Codec, Like
from dance.codecs import codec as to_codec
from dance.codecs.speed import CodecSpeed
from dance.plan import COLLECTIVES, Plan, plan
from dance.policy.migration import convert_policy
from dance.policy.normal import size_share

type Figures = "npt.NDArray[np.float64]"

# The reason reported for a send that `is_alone`, which is not compressed.
ALONE = "one rank sends nothing; say how many there are: Send(..., world=4)"
NO_TIME = CodecSpeed(encode_s=0.0, decode_s=0.0)
_TIME_COLUMNS = ("encode", "wire", "decode", "total")  # of an explanation's table


@dataclass(frozen=True, kw_only=True)
class Send:
    """A packet or collective that needs a codec.

    Args:
        kind: What a packet carries ("image", "feedback"), or the collective's name ("all_reduce").
        round: The step of a packet, or the number of a collective, counted from 1 and across resumes.
        numel: Number of elements, of ``dtype``.
        target: The receiver of a packet, if decisions differ by receiver, or the key of a collective.
        links: The links that it takes; `link` is the estimate of the slowest.
        budget_s: Seconds that it may take.
        world: Ranks of a collective.
        feedback: Whether it has error feedback.
        device: Where the codec runs, "cpu" or "cuda".
        two_hops: Whether sums of sparse or small packets are encoded again; see `dance.plan.plan`.
        needs_size: Whether the receivers must know a packet's size beforehand, as over NCCL.

    Raises:
        ValueError: ``numel`` is not an integer of at least 0, or ``world`` of at least 1.

    Example:
        >>> send = dance.policy.Send(kind="all_reduce", round=1, numel=1000, world=2)
    """

    kind: str
    round: int
    numel: int
    target: str = ""
    links: Sequence[LinkInfo] = ()
    budget_s: float | None = None
    world: int = 1
    dtype: str = "float32"
    feedback: bool = False
    device: str = "cpu"
    two_hops: bool = False
    needs_size: bool = False

    def __post_init__(self) -> None:
        for name, minimum in (("numel", 0), ("world", 1)):
            value = getattr(self, name)
            if not hasattr(value, "__index__") or value < minimum:
                raise ValueError(f"Send: expected {name} to be a number of at least {minimum}, got {value!r}")

    def with_round(self, number: int) -> Send:
        """Returns the same send in another round, in a fraction of the time of `dataclasses.replace`."""
        send = object.__new__(Send)
        vars(send).update(vars(self), round=number)
        return send

    @property
    def link(self) -> LinkEstimate | None:
        """The estimate of the slowest link; None until all are measured."""
        return min(estimate_links(self), key=lambda estimate: estimate.rate_mbps, default=None)

    @property
    def rate_mbps(self) -> float:
        """The rate of `link` in Mbit/s. It is 0 until measured, so a rule begins as on a slow link."""
        link = self.link
        return 0.0 if link is None else link.rate_mbps

    @property
    def is_collective(self) -> bool:
        return self.world > 1

    @property
    def is_alone(self) -> bool:
        """True for a collective of one rank, which sends nothing."""
        return self.kind in COLLECTIVES and not self.is_collective and not self.links


class Shape(NamedTuple):
    """A class of similar sends; decisions and measurements are kept per shape."""

    kind: str
    world: int
    dtype: str
    feedback: bool
    octave: int
    """The bit length of the number of elements."""
    two_hops: bool = False
    needs_size: bool = False


def shape_of(send: Send) -> Shape:
    """Returns the class of ``send``; sizes between two powers of two count as equal."""
    octave = int(send.numel).bit_length()  # NumPy's integers lack that method
    return Shape(send.kind, send.world, send.dtype, send.feedback, octave, send.two_hops, send.needs_size)


def decision_key(send: Send) -> tuple[object, ...]:
    """Returns the key of a decision: the shape of a collective, or the kind and target of a packet."""
    return shape_of(send) if send.is_collective else (send.kind, send.target)


def plan_of(send: Send, codec: Codec) -> Plan:
    """Returns the plan of a collective, with the bytes that it is expected to send."""
    call_plan = plan(send.kind, codec, send.numel, send.world, dtype=send.dtype, two_hops=send.two_hops)
    if codec.fixed_size:
        return call_plan
    return replace(call_plan, bytes_sent=round(call_plan.bytes_sent * size_share(codec, send.dtype)))


def packet_nbytes(codec: Codec, send: Send) -> int:
    """Returns the bytes that a packet is expected to have."""
    return round(codec.packet_nbytes(send.numel, send.dtype) * size_share(codec, send.dtype))


def sent_nbytes(codec: Codec, send: Send) -> int:
    """Returns the bytes of a packet, or those that the busiest rank of a collective sends."""
    if send.is_collective:
        return plan_of(send, codec).bytes_sent
    return packet_nbytes(codec, send)


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """Measurements of a collective at this rank.

    Args:
        seconds: From its first action to its result, without the time it was queued behind others.
        encode_s, decode_s: Time in the codec, including what overlapped the wire.
        wire_bytes: Payload bytes received.
        wire_s: Time in which any payload was being received; None for torch's own collectives, which are
            timed as a whole.
        path: What the kernel has measured of the connections; None within one machine.
    """

    seconds: float
    encode_s: float = 0.0
    decode_s: float = 0.0
    wire_bytes: int = 0
    wire_s: float | None = None
    path: PathEstimate | None = None


@dataclass(frozen=True, kw_only=True)
class Cost:
    """Predicted seconds of one candidate.

    Args:
        encode_s, wire_s, decode_s: The parts; None where only the total is known.
        total_s: Less than their sum where coding overlaps the wire, more where measured calls took longer.
    """

    encode_s: float | None = None
    wire_s: float | None = None
    decode_s: float | None = None
    total_s: float


def estimate_links(send: Send) -> list[LinkEstimate]:
    """Returns the estimates of a packet's links; none until all are measured, and no meter is provisional."""
    estimates = []
    for link in send.links:
        estimate = link.estimate()
        if estimate is None or (isinstance(link, LinkMeter) and link.is_provisional):
            return []
        estimates.append(estimate)
    return estimates


def link_cost(send: Send, codec: Codec, speed: CodecSpeed = NO_TIME) -> Cost | None:
    """Returns the cost of a send on its slowest link, None if one of its links is not measured yet."""
    estimates = estimate_links(send)
    if not estimates:
        return None
    wire_s = max(estimate.predict_s(sent_nbytes(codec, send)) for estimate in estimates)
    encode_s = speed.encode_s * send.numel
    decode_s = speed.decode_s * send.numel
    return Cost(encode_s=encode_s, wire_s=wire_s, decode_s=decode_s, total_s=encode_s + wire_s + decode_s)


@dataclass(frozen=True, kw_only=True)
class CandidateCost:
    """A row of an `Explanation`.

    Args:
        codec: The candidate.
        num_bytes: Sent by the busiest rank, headers included; of normal values, if the size varies.
        cost: None before the link has been measured.
        error: ||decoded - x|| / ||x|| of normal data.
        fits, chosen: Whether it meets the time budget, and whether it was chosen.
    """

    codec: str
    num_bytes: int
    cost: Cost | None
    error: float
    fits: bool
    chosen: bool

    @property
    def predicted_s(self) -> float | None:
        return None if self.cost is None else self.cost.total_s


@dataclass(frozen=True, kw_only=True)
class Explanation:
    """The candidates of one send with their cost; ``str()`` of it is a table.

    Args:
        send: The packet or collective.
        rows: One for each candidate.
        reason: Why the chosen codec was selected.
    """

    send: Send
    rows: tuple[CandidateCost, ...]
    reason: str

    @property
    def chosen(self) -> CandidateCost:
        return next(row for row in self.rows if row.chosen)

    def __str__(self) -> str:
        lines = [_align("codec", ("bytes", *_TIME_COLUMNS, "error"), "fits")]
        lines.extend(_format_row(row) for row in self.rows)
        lines.append(f"{self.send.kind} of {self.send.numel}, round {self.send.round}: {self.reason}")
        return "\n".join(lines)


def _format_row(row: CandidateCost) -> str:
    cost = row.cost
    if cost is None:
        times = ["unknown"] * len(_TIME_COLUMNS)
    else:
        times_s = (cost.encode_s, cost.wire_s, cost.decode_s, cost.total_s)
        times = ["" if seconds is None else format_seconds(seconds) for seconds in times_s]
    numbers = [str(row.num_bytes), *times, f"{row.error:.1e}"]
    line = _align(row.codec, numbers, "yes" if row.fits else "no")
    if row.chosen:
        return f"{line}  <- chosen"
    return line


def _align(codec: str, numbers: Sequence[str], fits: str) -> str:
    columns = "".join(f"{number:>11}" for number in numbers)
    return f"{codec:<20}{columns}  {fits:<4}"


@dataclass(frozen=True, kw_only=True)
class Decision:
    """An entry of a policy's ``log``.

    Args:
        kind, target, round, budget_s: Those of the `Send`.
        codec, num_bytes, predicted_s: The chosen codec, its bytes, and its predicted time if known.
    """

    kind: str
    target: str
    round: int
    codec: str
    num_bytes: int
    predicted_s: float | None
    budget_s: float | None


class Policy:
    """Chooses the codec of each send. To write a rule of your own, derive from it and define `choose`.

    Pass an instance in place of a codec, to collectives, DDP, FSDP2, local SGD or `dance.gan.attach`.

    The ranks of a collective agree on the link after the first calls, after a change of the codec, and then
    every 8 to 32 calls. Under the codec "none" a collective shows no deliveries, so after compressed calls
    the estimate then follows only a threefold change of the calls' time. A GAN with ``method="synchronous"``
    takes no policy.

    Attributes:
        log: The first decision for each kind and target, and each later change of its codec.
        round: The number of the last collective. It is saved, so that a resumed run continues the count.

    Example:
        >>> class Rule(dance.policy.Policy):
        ...     def choose(self, send):
        ...         return "sign" if send.round > 100 and send.rate_mbps < 5 else "int8"
    """

    log: list[Decision]
    round: int
    _latest: dict[tuple[str, str], Codec]  # the codec in use, by kind and target

    def __new__[P: Policy](cls: type[P], *args: Any, **kwargs: Any) -> P:
        if (args or kwargs) and cls.__init__ is object.__init__:
            raise TypeError(f"{cls.__name__}() takes no arguments")
        policy = super().__new__(cls)
        vars(policy).update(log=[], round=0, _latest={})  # here, so that no `__init__` has to call ours
        return policy

    def choose(self, send: Send) -> Like:
        """Returns the codec for ``send``, or its text.

        In a collective all ranks get the same `Send`, with the estimate of the link that they have agreed on.
        They must return the same codec, so do not decide by the rank, a clock or chance.
        """
        raise NotImplementedError(
            f"{type(self).__name__}: implement choose(self, send), which returns a codec"
        )

    def explain(self, send: Send) -> Explanation:
        """Returns what a built-in policy would choose for ``send`` now, with the cost of every candidate."""
        raise NotImplementedError(f"{type(self).__name__} has no candidates to explain; read its log instead")

    def observe(self, send: Send, codec: Codec, outcome: Outcome) -> None:
        """Receives a collective's times, on any thread. They differ by rank, so do not choose by them."""

    def observe_link(self, reading: Reading | None) -> None:
        """Receives the reading of the slowest link whenever the ranks of a collective have agreed on it."""

    def state_dict(self) -> dict[str, Any]:
        return {"log": [asdict(decision) for decision in self.log], "round": self.round}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        state = convert_policy(state)
        log = [Decision(**entry) for entry in state["log"]]
        latest = {(decision.kind, decision.target): to_codec(decision.codec) for decision in log}
        vars(self).update(log=log, round=int(state["round"]), _latest=latest)

    def _cost(self, send: Send, codec: Codec) -> Cost | None:
        """Returns the predicted cost that is logged with a decision."""
        return link_cost(send, codec)

    def _for_tensor(self, target: str) -> tuple[Codec | Policy, bool]:
        """Returns the codec or policy of the tensor ``target``, and whether a `PerLayer` rule matched."""
        return self, False

    def _get_inner(self, send: Send) -> Policy:
        """Returns the policy that decides about ``send``: this one, unless it passes sends on."""
        return self


def ask(policy: Policy, send: Send) -> Codec:
    """Returns the codec that ``policy`` chooses for ``send``; counts the round, and logs a change."""
    codec = policy.choose(send)
    if not isinstance(codec, Codec):
        if codec == "auto":
            raise ValueError(
                f"{type(policy).__name__}.choose returned 'auto', which is no codec; derive from "
                "dance.policy.Auto, and return super().choose(send)"
            )
        with add_error_context(f"{type(policy).__name__}.choose returned {reprlib.repr(codec)}: "):
            codec = to_codec(codec)
    policy = policy._get_inner(send)
    if send.is_collective:
        vars(policy)["round"] = send.round  # also of a frozen dataclass
    previous_codec = policy._latest.get((send.kind, send.target))
    if previous_codec is not codec and previous_codec != codec:  # the first test is the faster one
        cost = policy._cost(send, codec)
        policy._latest[send.kind, send.target] = codec
        policy.log.append(
            Decision(
                kind=send.kind,
                target=send.target,
                round=send.round,
                codec=str(codec),
                num_bytes=sent_nbytes(codec, send),
                predicted_s=None if cost is None else cost.total_s,
                budget_s=send.budget_s,
            )
        )
    return codec
