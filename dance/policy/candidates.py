"""Candidate codecs of a policy: which ones a send may use, and the cost of each.

Gradients are rounded to the nearest step, because stochastic rounding trains worse where residuals are kept.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from decimal import ROUND_DOWN, Context
from functools import cache, lru_cache

from dance.codecs import Codec, Like, Lossless, Rice, Uncompressed
from dance.codecs import codec as to_codec
from dance.codecs.rice import BITS_RANGE, ERROR_RANGE
from dance.codecs.speed import CodecSpeed
from dance.plan import COPIES, Plan
from dance.policy.base import (
    CandidateCost,
    Cost,
    Explanation,
    Send,
    estimate_links,
    packet_nbytes,
    sent_nbytes,
)
from dance.policy.normal import relative_error

MAX_ERROR = 0.02  # the default without feedback
# The default with feedback: the coarsest with which training has matched float32 (docs/bandwidth.md).
MAX_GRADIENT_ERROR = 0.125
_MAX_NAMED_ERROR = 0.2  # the same for named candidates; it admits eden:bits=3
CALL_S = 2e-4  # fixed time of a compressed call, besides coding and the wire

# Codecs that take less CPU time than rice. Of each row, the first that keeps the bound is a candidate.
_HALVES = ("bf16", "int16", "int16:block=32")  # not fp16, which destroys large and tiny values
_SMALLER = (("int8", "int8:block=64", "int8:block=32"), ("int4",), ("sign",), ("topk:ratio=0.01",))
# The default admits it, although contrived values reach an error of 0.022: real ones stay below 0.013.
_DEFAULT_INT8 = "int8:block=32"
_COARSEST_STEP = 0.9  # the error of rice; from 1 on its residuals have no bound
_ROUNDOFFS = {"float16": 2.0**-11, "bfloat16": 2.0**-8}  # of a result
_THREE_DIGITS = Context(prec=3, rounding=ROUND_DOWN)
_LOG = logging.getLogger("dance")

type Lists = "Sequence[Like] | Mapping[str, Sequence[Like]]"


class CandidateCodecs:
    """Candidates from least to most lossy; `Auto` describes the arguments.

    The default candidates keep ``max_error`` on any values. Named ones are judged by one encoding of normal
    values, because few of them have a useful bound.
    """

    def __init__(self, lists: Lists | None, max_error: float | None) -> None:
        if max_error is not None and not max_error >= 0.0:
            raise ValueError(f"auto: expected max_error of at least 0, got {max_error}")
        self.max_error = max_error
        self._allowed: dict[tuple[object, ...], tuple[Codec, ...]] = {}  # of `list_for`
        self._lists = None if lists is None else _parse_lists(lists)

    def list_for(self, send: Send, *, has_budget: bool = False) -> tuple[Codec, ...]:
        """Returns the candidates of a send. Raises ValueError if there are none."""
        key = (send.kind, send.world, send.feedback, send.device, send.dtype, send.needs_size, has_budget)
        if key not in self._allowed:
            if self._lists is None:
                self._allowed[key] = _list_defaults(send, self.max_error, has_budget)
            else:
                self._allowed[key] = _filter_named(self._lists, send, self.max_error)
        return self._allowed[key]

    def __str__(self) -> str:
        if self._lists is None:
            return f"None {self.max_error}"
        texts = {kind: list(map(str, codecs)) for kind, codecs in sorted(self._lists.items())}
        return f"{texts} {self.max_error}"


def _filter_named(lists: Mapping[str, Sequence[Codec]], send: Send, bound: float | None) -> tuple[Codec, ...]:
    """Returns the named codecs that are precise enough and, with feedback, keep residuals bounded."""
    codecs = lists.get(send.kind, lists.get(""))
    if codecs is None:
        raise ValueError(
            f"auto: no candidates for kind {send.kind!r}; known kinds: {', '.join(sorted(lists))}"
        )
    if bound is None:
        if not send.is_collective:
            return tuple(codecs)
        bound = _MAX_NAMED_ERROR if send.feedback else MAX_ERROR
    allowed = [codec for codec in codecs if relative_error(codec) <= bound]
    if send.feedback:
        allowed = [codec for codec in allowed if codec.bounded]
    if not allowed:
        listing = ", ".join(f"{codec} ({relative_error(codec):.2g})" for codec in codecs)
        remedy = "add none to the candidates, or raise max_error"
        raise ValueError(f"auto: none of {listing} has an error of at most {bound:g}; {remedy}")
    sized = [codec for codec in allowed if codec.fixed_size or isinstance(codec, Lossless)]
    return tuple(sized if send.needs_size and sized else allowed)


def _list_defaults(send: Send, max_error: float | None, has_budget: bool) -> tuple[Codec, ...]:
    is_copy = send.kind in COPIES and not send.feedback
    if max_error == 0.0 or (max_error is None and is_copy):
        # The lossless kernels of a GPU make the host wait.
        return (Uncompressed(), Lossless()) if send.device == "cpu" else (Uncompressed(),)
    bound = _bound_rounding(send, max_error)
    # Feedback only delays errors, so by default their usual size counts.
    find_error = relative_error if max_error is None and send.feedback else _find_worst_error
    codecs = [Uncompressed(), *_list_steps(send, bound, find_error, has_budget)]
    for row in _SMALLER if send.dtype in _ROUNDOFFS else (_HALVES, *_SMALLER):
        codecs += [codec for codec in map(to_codec, row) if _find_worst_error(codec) <= bound][:1]
    if max_error is None and not any(codec.name == "int8" for codec in codecs):
        codecs.append(to_codec(_DEFAULT_INT8))
    if len(codecs) == 1:
        _explain_no_compression(max_error)
    return tuple(sorted(codecs, key=relative_error))


def _bound_rounding(send: Send, max_error: float | None) -> float:
    """Returns the error that one rounding may have."""
    num_roundings = 2 if send.kind == "all_reduce" and send.world > 2 else 1
    if max_error is None:
        if not send.is_collective:
            return 1.0
        if send.feedback:
            return MAX_GRADIENT_ERROR / math.sqrt(num_roundings)
        max_error = MAX_ERROR
    # Each rounding multiplies 1 + error, and so does that to a result of 16 bits.
    growth = (1.0 + max_error) / (1.0 + _ROUNDOFFS.get(send.dtype, 0.0))
    return math.pow(growth, 1.0 / num_roundings) - 1.0


def _find_worst_error(codec: Codec) -> float:
    return math.inf if codec.contraction is None else math.sqrt(1.0 - codec.contraction)


def _list_steps(
    send: Send, bound: float, find_error: Callable[[Codec], float], has_budget: bool
) -> list[Codec]:
    """Returns rice from its coarsest step within ``bound``: by half bits to the finest for a time budget.

    Otherwise it has whole bits, and no finer step than one that needs no feedback.
    """
    steps: list[Codec] = []
    if send.needs_size:
        sizes = [Rice(bits=half_bits / 2) for half_bits in range(2, 2 * int(BITS_RANGE[1]) + 1)]
        steps += [codec for codec in sizes if find_error(codec) <= bound]
    else:
        error = min(round(bound, 12), _COARSEST_STEP)
        while error >= ERROR_RANGE[0]:
            steps.append(Rice(error=float(_THREE_DIGITS.create_decimal(f"{error:.12f}"))))
            error /= math.sqrt(2.0)
    if has_budget:
        return steps
    return steps[:1] + [codec for codec in steps[2::2] if relative_error(codec) > MAX_ERROR]


@lru_cache(maxsize=256)
def family_of(codec: Codec) -> Codec:
    """Returns the codec that stands for the family of ``codec``."""
    if not isinstance(codec, Rice):
        return codec
    return Rice(bits=4.0 if codec.fixed_size else None, rounding=codec.rounding)


@cache  # once for each bound
def _explain_no_compression(max_error: float) -> None:
    _LOG.warning(
        "dance: auto does not compress, because no default codec keeps max_error=%g; max_error=0 admits "
        "lossless",
        max_error,
    )


def _parse_lists(lists: Lists) -> dict[str, tuple[Codec, ...]]:
    """Returns the candidates by kind; a single list gets the kind "", which stands for all."""
    if not isinstance(lists, Mapping):
        lists = {"": lists}
    for kind, codecs in lists.items():
        if not codecs:
            raise ValueError(f"auto: expected at least one candidate for kind {kind!r}, got none")
    return {kind: tuple(map(to_codec, codecs)) for kind, codecs in lists.items()}


def call_cost(call_plan: Plan, speed: CodecSpeed, wire_s: float) -> Cost:
    """Returns the cost of a collective whose messages take ``wire_s``.

    Coding overlaps the wire except for the first and the last chunk. A direct call takes ``wire_s``.
    """
    if call_plan.algorithm == "direct":
        return Cost(encode_s=0.0, wire_s=wire_s, decode_s=0.0, total_s=wire_s)
    encode_s = call_plan.encoded * speed.encode_s
    decode_s = call_plan.decoded * speed.decode_s
    longer_s = max(wire_s, encode_s + decode_s)
    shorter_s = min(wire_s, encode_s + decode_s)
    total_s = CALL_S + longer_s + shorter_s / call_plan.chunks
    return Cost(encode_s=encode_s, wire_s=wire_s, decode_s=decode_s, total_s=total_s)


def link_uncertainty(send: Send, codec: Codec) -> tuple[float, float]:
    """Returns the standard deviation and the minimum of a packet's seconds on the slowest link of ``send``.

    All links must be measured. Where latency and rate cannot be separated, the minimum assumes that all the
    time of the packets so far was latency.
    """
    num_bytes = packet_nbytes(codec, send)
    slowest_link = max(estimate_links(send), key=lambda estimate: estimate.predict_s(num_bytes))
    best_case_nbytes = num_bytes
    if not slowest_link.latency_s:  # the estimate has not separated latency from rate
        # At best, a larger packet takes no longer than those of the typical size so far.
        best_case_nbytes = min(num_bytes, round(slowest_link.center_bytes))
    return slowest_link.predict_deviation_s(num_bytes), slowest_link.predict_s(best_case_nbytes)


def make_explanation(
    send: Send,
    costs: Mapping[Codec, Cost | None],
    chosen_codec: Codec,
    reason: str,
    budget_s: float | None = None,
) -> Explanation:
    """Returns the table of candidates; ``costs`` has all of them, with None if the link is not measured."""
    rows = []
    for codec, cost in costs.items():
        fits = budget_s is None or (cost is not None and cost.total_s <= budget_s)
        row = CandidateCost(
            codec=str(codec),
            num_bytes=sent_nbytes(codec, send),
            cost=cost,
            error=relative_error(codec),
            fits=fits,
            chosen=codec == chosen_codec,
        )
        rows.append(row)
    return Explanation(send=send, rows=tuple(rows), reason=reason)
