"""Candidate codecs of a policy: which ones a send may use, and the cost of each."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from functools import cache, lru_cache
from statistics import NormalDist
from typing import TypeAlias

import numpy as np

from dance.bandwidth import LinkEstimate
from dance.codecs import Codec, Like
from dance.codecs import codec as to_codec
from dance.codecs.coding import decode, encode
from dance.codecs.speed import CodecSpeed
from dance.plan import COPIES, Plan
from dance.policy.base import (
    CandidateCost,
    Cost,
    Explanation,
    Send,
    is_provisional,
    packet_nbytes,
    sent_nbytes,
)

# Least lossy first. Codec none is always a candidate. fp16 is not: it destroys large and tiny values.
CANDIDATES = ("none", "bf16", "int8:block=256", "sign:block=256", "topk:ratio=0.01")
# For collectives: the codecs that training tolerates without error feedback, and with it.
WITHOUT_FEEDBACK = ("none", "bf16", "int8:block=256")
WITH_FEEDBACK = (*WITHOUT_FEEDBACK, "int4:block=256", "eden:bits=3", "sign:block=256", "topk:ratio=0.01")
PRECISE = ("none", "int16:block=256")  # for bounds that bf16 exceeds
_INT16_ERROR = 2e-4  # even where one element dominates each block
EXACT = ("none", "lossless")  # for max_error=0, and for collectives that add nothing up
# Largest relative error of one encoding, without and with feedback (int8: 0.7 %, int4: 13 %, eden:bits=3:
# 19 %, sign: 60 %).
_MAX_ERROR = 0.02
_MAX_ERROR_WITH_FEEDBACK = 0.2

# Fixed time of a compressed call, besides coding and the wire; measured calls correct it.
CALL_S = 2e-4
_NUMEL = 4096  # of the data for `relative_error`: a multiple of all usual block sizes
_STRIDE = 1597  # coprime to _NUMEL: puts the quantiles in an order without trend
_LOG = logging.getLogger("dance")

Lists: TypeAlias = "Sequence[Like] | Mapping[str, Sequence[Like]]"


class CandidateCodecs:
    """Candidates from least to most lossy: one list for all kinds, or one per kind (``""``: all other kinds).

    None: CANDIDATES for packets to peers, WITHOUT_FEEDBACK or WITH_FEEDBACK for collectives. ``max_error``
    bounds the error of one encoding (`relative_error`); None: 0.02 for collectives without feedback, 0.2 with
    feedback, no bound for packets to peers. With 0 and no lists the candidates are EXACT, and so they are
    with None for a collective that neither adds anything up nor has feedback.
    """

    def __init__(self, lists: Lists | None, max_error: float | None) -> None:
        if max_error is not None and not max_error >= 0.0:
            raise ValueError(f"auto: expected max_error of at least 0, got {max_error}")
        self.max_error = max_error
        self._allowed: dict[tuple[str, bool, bool, str, str], tuple[Codec, ...]] = {}  # of `list_for`
        self._lists = None if lists is None else _parse_lists(lists)

    def list_for(self, send: Send) -> tuple[Codec, ...]:
        """Returns the candidates of a send. Raises ValueError if there are none."""
        key = (send.kind, send.is_collective, send.feedback, send.device, send.dtype)
        if key not in self._allowed:
            self._allowed[key] = self._filter_by_error(send)
        return self._allowed[key]

    def _filter_by_error(self, send: Send) -> tuple[Codec, ...]:
        """Returns the codecs that are precise enough and, with feedback, keep residuals bounded."""
        codecs = self._list_codecs(send)
        if self.max_error is None and not send.is_collective:
            return codecs
        bound = self.max_error
        if bound is None:
            bound = _MAX_ERROR_WITH_FEEDBACK if send.feedback else _MAX_ERROR
        allowed_codecs = [codec for codec in codecs if relative_error(codec) <= bound]
        if send.feedback:
            allowed_codecs = [codec for codec in allowed_codecs if codec.bounded]
        if not allowed_codecs:
            listing = ", ".join(f"{codec} ({relative_error(codec):.2g})" for codec in codecs)
            remedy = "add none to the candidates, or raise max_error"
            raise ValueError(f"auto: none of {listing} has an error of at most {bound:g}; {remedy}")
        if self._lists is None and len(allowed_codecs) == 1 and self.max_error:
            _explain_no_compression(bound)
        return tuple(allowed_codecs)

    def _list_codecs(self, send: Send) -> tuple[Codec, ...]:
        """Returns the user's list for this kind of send, or the default candidates."""
        if self._lists is None:
            return tuple(map(to_codec, _get_default_candidates(send, self.max_error)))
        default_codecs = self._lists.get("")
        codecs = self._lists.get(send.kind, default_codecs)
        if codecs is None:
            kinds = ", ".join(sorted(self._lists))
            raise ValueError(f"auto: no candidates for kind {send.kind!r}; known kinds: {kinds}")
        return codecs

    def __str__(self) -> str:
        if self._lists is None:
            return f"None {self.max_error}"
        texts = {kind: list(map(str, codecs)) for kind, codecs in sorted(self._lists.items())}
        return f"{texts} {self.max_error}"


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
    codecs_by_kind = {}
    for kind, codecs in lists.items():
        codecs_by_kind[kind] = tuple(map(to_codec, codecs))
        if not codecs_by_kind[kind]:
            raise ValueError(f"auto: expected at least one candidate for kind {kind!r}, got none")
    return codecs_by_kind


def _get_default_candidates(send: Send, max_error: float | None) -> Sequence[str]:
    is_copy = send.kind in COPIES and not send.feedback
    if max_error == 0.0 or (max_error is None and is_copy):
        # The lossless kernels of a GPU make the host wait.
        return EXACT if send.device == "cpu" else ("none",)
    if max_error is not None and _INT16_ERROR <= max_error < relative_error(to_codec("bf16")):
        return ("none",) if send.dtype in ("float16", "bfloat16") else PRECISE  # int16 would save nothing
    if not send.is_collective:
        return CANDIDATES
    return WITH_FEEDBACK if send.feedback else WITHOUT_FEEDBACK


@lru_cache(maxsize=256)
def relative_error(codec: Codec) -> float:
    """Returns ||decoded - x|| / ||x|| of one encoding of normal data, rounded to three digits.

    The data are 4,096 quantiles of the normal distribution in a fixed order, so every machine gets the same
    result.
    """
    order = (np.arange(_NUMEL) * _STRIDE) % _NUMEL
    normal = NormalDist()
    quantiles = np.array([normal.inv_cdf((k + 0.5) / _NUMEL) for k in range(_NUMEL)])
    x = quantiles[order].astype(np.float32)
    error = decode(encode(x, codec)).astype(np.float64) - x
    ratio = np.linalg.norm(error) / np.linalg.norm(x.astype(np.float64))
    return float(f"{ratio:.2e}")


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


def estimate_links(send: Send) -> list[LinkEstimate]:
    """Returns the estimates of those links of a packet that are measured."""
    estimates = [link.estimate() for link in send.links if not is_provisional(link)]
    return [estimate for estimate in estimates if estimate is not None]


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
