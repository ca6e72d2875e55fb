"""`Auto`: the codec of least predicted time, or of least error within a time budget.

Its rules depend only on predictions and earlier decisions, so ranks that agree on both choose the same codec.
The wait before switching to a more precise codec grows each time such a switch had to be undone, as in
Adaptive ARF (Lacage et al. 2004).

Calls of one shape share a `DecisionState`, and so do packets of one kind and target. A *trial* uses another
codec for one call, to measure it. The *dwell time* is the wait for a finer codec after a change.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.policy.base import (
    ALONE,
    NO_TIME,
    Cost,
    Explanation,
    Send,
    decision_key,
    link_cost,
    sent_nbytes,
    shape_of,
)
from dance.policy.candidates import (
    MAX_ERROR,
    CandidateCodecs,
    Lists,
    family_of,
    link_uncertainty,
    make_explanation,
)
from dance.policy.consensus import ConsensusPolicy
from dance.policy.migration import convert_decision
from dance.policy.model import Record
from dance.policy.normal import relative_error

_HEADROOM = 0.8  # a less lossy codec must leave a fifth of the budget, so that noise does not cause changes
_DWELL_ROUNDS = 20
_NONE = Uncompressed()
_TRIAL = "tried once: it may take less than predicted"
_ERROR_PRICE = 0.2  # share of its time that a codec must save for each unit of error
_MIN_GAIN = 0.04  # least predicted saving for a change, so that noise does not cause changes
_NOISY_EXCESS = 1.1  # an excess up to this multiple of the budget may be noise
_MAX_PATIENCE = 8  # largest multiple of the dwell time
_WARM_COUNT = 2  # measurements of a family, of which the first was cold
_REPORT_CALLS = 2  # after which the result of a trial arrives
_COLD_FACTOR = 3.0  # by which later calls may be faster than the first
_DIRECT_GAIN = 1.5  # by which torch's own collective may use a fast link better than packets do
_SHORT_WIRE_S = 0.01  # a shorter transfer gives only a lower bound of the link's rate
_TRIAL_SHARE = 0.01  # share of the time that later trials may take
_RETRIAL_CALLS = 16  # the least wait before such a trial; each trial of the family doubles it ...
_MAX_DOUBLINGS = 4  # ... so many times
# BBR throttles each connection briefly every ten seconds. Among many, that often stalls messages larger than
# those of int8, by this share of the latency on average; medians do not show it.
_STALL_SHARE = 0.3
_FINE_ERROR = 0.004  # between bf16 and int8
_COARSE_SAVING = 0.5  # share of a distant call's latency that a codec beyond MAX_ERROR must save
_RAMP_CALLS = 8  # in so many calls TCP still speeds up, ...
_RAMP_SAVING = 5.0  # ... which takes several round trips


class Auto(ConsensusPolicy):
    """Chooses a codec by predicted time and error.

    For collectives it measures the link, the codecs and PyTorch's own collectives, starting with int8, and
    all ranks choose the same codec (`Policy`). For packets to peers it uses the link meters, and sends the
    smallest packet until they have a measurement.

    The error bound counts the second rounding of an all-reduce among more than two ranks, and that to a
    result of 16 bits. With error feedback the inputs include their residuals, and a mean divides both sides
    of the bound. ``rice`` reaches 0.001 per rounding, and ``int16`` serves down to 2e-4. The default also
    admits ``int8:block=32``, whose error is at most 0.012 on our real tensors, but 0.022 per rounding on
    contrived ones; ``max_error=0.02`` excludes it. Real errors of named ``candidates`` can exceed those on
    normal values, and with feedback their default bound is 0.2.

    Over NCCL ``rice`` has a fixed size. Keeping the bound then costs about three more bits, and the default
    with feedback takes the size that has its error on normal values. Tensors that a GPU would have to encode
    are never sent ``lossless``. With ``members``, the string "auto" means "lowrank" instead.

    A switch requires a predicted gain of 4 %, and each 0.1 of error counts as 2 % of time. Single calls try
    other codecs, less and less often. No codec saves a round trip, so between distant ranks one with an error
    above 0.02 must save at least half as much time as the call's round trips take.

    Args:
        candidates: Codecs from least to most lossy: one list, or one per kind of send. None: the steps of
            ``rice``, and faster codecs such as none, bf16 and int8.
        objective: "time" minimizes encode + transfer + decode. "error" takes the most precise codec within
            the budget. None: "time" for collectives without a budget, otherwise "error"; packets without a
            budget are then not compressed.
        budget_s: Seconds that a send may take, unless it has its own budget.
        max_error: Bound on the relative error of a call, on any values (docs/bandwidth.md); for named
            ``candidates``, on that of one encoding of normal values. None: 0.02 for collectives, 0.125 with
            error feedback, no bound for packets. 0 chooses between none and lossless. So does None in a
            gather, broadcast or exchange, unless there is feedback or ``candidates``.
        headroom: Fraction of the budget into which a more precise codec must fit.
        dwell_rounds: Rounds after a change before a more precise codec is chosen.

    Raises:
        ValueError: ``objective``, ``budget_s`` or ``headroom`` is out of range.

    Example:
        >>> policy = dance.policy.Auto(max_error=0.05)
    """

    def __init__(
        self,
        candidates: Lists | None = None,
        *,
        objective: Literal["time", "error"] | None = None,
        budget_s: float | None = None,
        max_error: float | None = None,
        headroom: float = _HEADROOM,
        dwell_rounds: int = _DWELL_ROUNDS,
    ) -> None:
        self.candidates = CandidateCodecs(candidates, max_error)
        # Ranks compare this text, to detect that their arguments differ.
        super().__init__(f"auto {self.candidates} {objective} {budget_s} {headroom} {dwell_rounds}")
        if objective not in (None, "time", "error"):
            raise ValueError(f"auto: expected objective 'time' or 'error', got {objective!r}")
        if budget_s is not None and not budget_s > 0.0:
            raise ValueError(f"auto: expected budget_s above 0, got {budget_s}")
        if not 0.0 < headroom <= 1.0:
            raise ValueError(f"auto: expected headroom in (0, 1], got {headroom}")
        self.objective = objective
        self.budget_s = budget_s
        self.headroom = headroom
        self.dwell_rounds = dwell_rounds
        self._states: dict[tuple[object, ...], DecisionState] = {}  # by `decision_key`

    def __repr__(self) -> str:
        link = self.link_estimate()
        link_text = "" if link is None else f", link {link.rate_mbps:.3g} Mbit/s"
        return (
            f"Auto(objective={self.objective!r}, budget_s={self.budget_s}, "
            f"max_error={self.candidates.max_error}; {self.round} collectives{link_text})"
        )

    def choose(self, send: Send) -> Codec:
        """Returns the codec for ``send``; a collective's is selected anew only after new measurements.

        `_record_choice` of the base class decides whether the ranks exchange measurements after the call.
        """
        if send.is_alone:
            return _NONE
        state = self._states.setdefault(decision_key(send), DecisionState())
        if not send.is_collective:
            state.at = send.round
            return self._select_and_record(send, state).codec

        state.at += 1
        cache_key = (shape_of(send), send.numel, send.budget_s)
        cached_codec = self._settled.get(cache_key)  # valid until new measurements arrive
        if cached_codec is not None:
            self._record_choice(send, cached_codec)
            return cached_codec

        self._history.add_codecs(self._list_codecs(send), send)  # the ranks exchange their speeds
        previous_codec = state.codec
        selection = self._select_and_record(send, state)
        if not selection.trial:
            self._settled[cache_key] = selection.codec
        self._record_choice(
            send, selection.codec, changed=selection.codec != previous_codec, trial=selection.trial
        )
        return selection.codec

    def _list_codecs(self, send: Send) -> tuple[Codec, ...]:
        return self.candidates.list_for(send, has_budget=self._get_budget_s(send) is not None)

    def _select_and_record(self, send: Send, state: DecisionState) -> Selection:
        """Selects a codec, and records that in ``state``."""
        selection, costs = self._select(send, state)
        is_measured = None not in costs.values()
        if send.is_collective:  # until then, and after a change of the link, the choice is free
            is_measured = any(
                each.num_factors >= _WARM_COUNT for each in self._model.find_records(send).values()
            )
        state.record(selection, tuple(costs), dwell=self.dwell_rounds, is_measured=is_measured)
        return selection

    def _select(
        self, send: Send, state: DecisionState, *, explaining: bool = False
    ) -> tuple[Selection, Mapping[Codec, Cost | None]]:
        """Returns the selected codec, and the cost of each candidate, None if the link is not measured."""
        codecs = self._list_codecs(send)
        costs = {codec: self._cost(send, codec, explaining=explaining) for codec in codecs}
        budget_s = self._get_budget_s(send)
        objective = self.objective
        if objective is None:
            objective = "time" if send.is_collective and budget_s is None else "error"
        if objective == "error" and budget_s is None:
            reason = "no time budget is set, so nothing needs to be compressed"
            return Selection(codecs[0], reason), costs
        known_costs = {codec: cost for codec, cost in costs.items() if cost is not None}
        if len(known_costs) < len(costs):
            return _select_unmeasured(send, codecs), dict.fromkeys(codecs)
        candidates = self._make_candidates(send, known_costs, state.codec)
        # A codec that was selected without measurements is not preferred to others.
        held = next((each for each in candidates if state.measured and each.codec == state.codec), None)
        if objective == "time" or budget_s is None:
            return _select_least_time(candidates, held, state), costs
        return self._select_least_error(candidates, held, state, budget_s), costs

    def _select_least_error(
        self, candidates: Sequence[Candidate], held: Candidate | None, state: DecisionState, budget_s: float
    ) -> Selection:
        """Selects the least lossy candidate that takes at most ``budget_s``; they are in order of error."""
        winner = next((candidate for candidate in candidates if candidate.seconds <= budget_s), None)
        if held is not None and winner is not None and candidates.index(winner) <= candidates.index(held):
            return self._select_finer(candidates[: candidates.index(held)], held, state, budget_s)
        if held is not None and held.seconds < min(budget_s + held.deviation_s, _NOISY_EXCESS * budget_s):
            return Selection(held.codec, f"may still fit {budget_s:.6g} s: the excess is within the noise")
        if winner is None:
            fallback = min(candidates, key=lambda candidate: candidate.seconds + candidate.handicap_s)
            return Selection(fallback.codec, f"nothing fits {budget_s:.6g} s: the fastest")
        return Selection(winner.codec, f"the least lossy that fits {budget_s:.6g} s")

    def _select_finer(
        self, finer: Sequence[Candidate], held: Candidate, state: DecisionState, budget_s: float
    ) -> Selection:
        """Selects the first ``finer`` candidate that fits safely once the dwell time is over, else ``held``.

        If the next finer one fits only in the best case it gets a trial, because the measured time may be
        latency, which does not depend on the number of bytes. Each trial doubles the wait for the next.
        """
        safe_s = self.headroom * budget_s
        fitting = [candidate for candidate in finer if candidate.seconds + candidate.deviation_s <= safe_s]
        if fitting:
            wait_rounds = self.dwell_rounds * state.patience
            if state.at - state.since < wait_rounds:
                return Selection(held.codec, f"stays for {wait_rounds} rounds after its last change")
            return Selection(fitting[0].codec, f"the least lossy that fits {budget_s:.6g} s")
        may_fit = finer and finer[-1].seconds > budget_s and max(held.seconds, finer[-1].least_s) <= safe_s
        wait_rounds = self.dwell_rounds * min(2 ** sum(state.trials.values()), _MAX_PATIENCE)
        if may_fit and state.at - state.tried_at >= wait_rounds:
            return Selection(finer[-1].codec, _TRIAL, trial=True)
        return Selection(held.codec, f"nothing less lossy fits {self.headroom:g} of {budget_s:.6g} s")

    def _cost(self, send: Send, codec: Codec, *, explaining: bool = False) -> Cost | None:
        """Returns the cost of a candidate.

        It uses this rank's own codec speeds only where the ranks need not make the same choice.
        """
        speed = NO_TIME
        if explaining if send.is_collective else self.objective == "time":
            speed = self._history.speeds.of(family_of(codec), feedback=send.feedback, device=send.device)
        return self._model.cost(send, codec, speed) if send.is_collective else link_cost(send, codec, speed)

    def _make_candidates(
        self, send: Send, costs: Mapping[Codec, Cost], held: Codec | None
    ) -> list[Candidate]:
        """Returns the codecs with their predicted times, and their best cases; ``held`` is in use."""
        if not send.is_collective:
            return [
                Candidate(codec, cost.total_s, *link_uncertainty(send, codec))
                for codec, cost in costs.items()
            ]
        s_per_byte = self._model.least_s_per_byte(send, held, costs[held]) if held and held in costs else 0.0
        records = self._model.find_records(send)
        return [
            Candidate(
                codec,
                cost.total_s,
                least_s=min(cost.total_s, self._model.least_s(send, codec, s_per_byte)),
                handicap_s=self._compute_handicap_s(send, codec),
                wire_s=cost.wire_s,
                num_measured=records.get(family_of(codec), Record()).num_factors,
            )
            for codec, cost in costs.items()
        ]

    def _compute_handicap_s(self, send: Send, codec: Codec) -> float:
        """Returns the time that ``codec`` must save to be chosen between distant ranks."""
        latency_s = self._model.latency_s(send)
        if not latency_s:
            return 0.0
        error = relative_error(codec)
        if error > MAX_ERROR:  # much precision is given up only for a clear gain
            # ``_calls`` counts the collectives of all shapes so far.
            required_share = _RAMP_SAVING if self._calls <= _RAMP_CALLS else _COARSE_SAVING
            return latency_s * required_share
        if send.world > 2:  # the large messages of precise codecs stall more often
            return _STALL_SHARE * latency_s if error < _FINE_ERROR else 0.0
        # Between two ranks an exact codec is preferred, unless a lossy one saves more than noise explains.
        return 2 * _MIN_GAIN * latency_s if error else 0.0

    def _get_budget_s(self, send: Send) -> float | None:
        return self.budget_s if send.budget_s is None else send.budget_s

    def explain(self, send: Send) -> Explanation:
        """Returns what `choose` would choose for ``send`` now, with the cost of every candidate."""
        if send.is_alone:
            return make_explanation(send, {_NONE: None}, _NONE, ALONE, self._get_budget_s(send))
        state = self._states.get(decision_key(send), DecisionState())
        next_call = state.at + 1 if send.is_collective else send.round
        state = replace(state, at=next_call)  # a copy, because explaining changes nothing
        selection, costs = self._select(send, state, explaining=True)
        return make_explanation(send, costs, selection.codec, selection.reason, self._get_budget_s(send))

    def state_dict(self) -> dict[str, Any]:
        """Returns the state for a resumed run, without measurements that are not agreed on yet."""
        states = [[list(key), state.state_dict()] for key, state in self._states.items()]
        return {**super().state_dict(), "courses": states}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._states = {
            tuple(key): DecisionState.from_state(snapshot) for key, snapshot in state.get("courses", ())
        }


def _select_unmeasured(send: Send, codecs: tuple[Codec, ...]) -> Selection:
    """Selects the codec to begin with, while the link is not measured."""
    int8_codecs = [codec for codec in codecs if codec.name == "int8"]
    if send.is_collective and int8_codecs:
        return Selection(int8_codecs[0], "nothing is measured yet: int8 is cheap while it measures")
    smallest_codec = min(codecs, key=lambda codec: sent_nbytes(codec, send))
    return Selection(smallest_codec, "a link is not measured yet: the smallest packet")


@dataclass(frozen=True)
class Candidate:
    """A codec with its predicted seconds, their standard deviation and their minimum."""

    codec: Codec
    seconds: float
    deviation_s: float = 0.0
    least_s: float = 0.0
    handicap_s: float = 0.0
    """Counts as further time when candidates are compared with each other."""
    wire_s: float | None = None
    """None if no trial could improve the prediction of the time."""
    num_measured: int = 0
    """Exchanges that have measured its family since the link changed."""

    def price(self, seconds: float) -> float:
        """Returns ``seconds`` with the handicap and the price of the codec's error."""
        return seconds * (1.0 + _ERROR_PRICE * relative_error(self.codec)) + self.handicap_s

    @property
    def priced_s(self) -> float:
        return self.price(self.seconds)


@dataclass(frozen=True)
class Selection:
    """The selected codec and the reason; a trial lasts one call, to measure the codec."""

    codec: Codec
    reason: str
    trial: bool = False


@dataclass(kw_only=True)
class DecisionState:
    """Earlier decisions for one kind of send; ``at``, ``since`` and ``tried_at`` count calls or rounds."""

    codec: Codec | None = None
    at: int = 0
    """The present call or round."""
    since: int = 0
    """When the codec was selected."""
    measured: bool = False
    """False if the link was unmeasured at that time; the codec is then not preferred to others."""
    trials: dict[Codec, int] = field(default_factory=dict)
    """By family."""
    tried_at: int = 0
    patience: int = 1
    """Multiplies the dwell time before a less lossy codec is selected again."""
    switched_to_finer: bool = False
    """True if the codec was selected because it is less lossy than the one before."""

    def record(self, selection: Selection, order: Sequence[Codec], *, dwell: int, is_measured: bool) -> None:
        """Records the selection made at ``self.at``; ``order`` is from least to most lossy."""
        if selection.trial:
            family = family_of(selection.codec)
            self.trials[family] = self.trials.get(family, 0) + 1
            self.tried_at = self.at
            return
        if self.codec in order and self.measured and is_measured:
            if selection.codec == self.codec:
                return
            is_lossier = order.index(selection.codec) > order.index(self.codec)
            if is_lossier and self.switched_to_finer:  # the last change is undone
                is_undone_soon = self.at - self.since < 2 * dwell * self.patience
                self.patience = min(2 * self.patience, _MAX_PATIENCE) if is_undone_soon else 1
            self.switched_to_finer = not is_lossier
        self.trials.clear()
        self.since = self.at
        self.tried_at = self.at
        self.codec = selection.codec
        self.measured = is_measured

    def state_dict(self) -> dict[str, Any]:
        """Returns the fields, with codecs as texts."""
        return {
            **vars(self),
            "codec": None if self.codec is None else str(self.codec),
            "trials": [[str(codec), count] for codec, count in self.trials.items()],
        }

    @staticmethod
    def from_state(state: Mapping[str, Any]) -> DecisionState:
        """Rebuilds an object from its `state_dict`."""
        values = convert_decision(state)
        values["codec"] = None if state["codec"] is None else to_codec(state["codec"])
        values["trials"] = {to_codec(text): count for text, count in state["trials"]}
        return DecisionState(**values)


def _select_least_time(
    candidates: Sequence[Candidate], held: Candidate | None, state: DecisionState
) -> Selection:
    """Selects the candidate of least time, or the one that is ``held`` unless another would save 4 %."""
    winner = min(candidates, key=lambda candidate: candidate.priced_s)
    if held is None or winner.priced_s < (1.0 - _MIN_GAIN) * held.priced_s:
        return Selection(winner.codec, "the least time")
    reason = "the least time" if winner is held else f"{winner.codec} would save less than {_MIN_GAIN:.0%}"
    return _select_trial(candidates, held, state) or Selection(held.codec, reason)


def _select_trial(candidates: Sequence[Candidate], held: Candidate, state: DecisionState) -> Selection | None:
    """Selects a candidate of another family to try for one call, or None.

    One whose best case would win is tried at once, and again because that call was cold. Later trials correct
    what was measured on a busy machine, or on a short transfer. They take a small share of the time.
    """
    num_calls = state.at - state.tried_at
    if held.wire_s is None or held.num_measured < _WARM_COUNT or (state.trials and num_calls < _REPORT_CALLS):
        return None
    fastest_by_family: dict[Codec, Candidate] = {}
    for candidate in sorted(candidates, key=lambda candidate: candidate.priced_s):
        fastest_by_family.setdefault(family_of(candidate.codec), candidate)
    del fastest_by_family[family_of(held.codec)]
    due = []
    for family, candidate in sorted(fastest_by_family.items(), key=lambda item: item[1].least_s):
        num_trials = state.trials.get(family, 0)
        hoped_s = candidate.least_s / (_DIRECT_GAIN if family == _NONE else 1.0)
        may_win = candidate.price(hoped_s) < (1.0 - _MIN_GAIN) * held.priced_s
        was_cold = candidate.num_measured == 1 and candidate.seconds < _COLD_FACTOR * held.seconds
        if may_win and num_trials <= candidate.num_measured and (was_cold or not candidate.num_measured):
            return Selection(candidate.codec, _TRIAL, trial=True)
        extra_s = (candidate.seconds + candidate.least_s) / 2 - held.seconds
        is_paid = extra_s <= _TRIAL_SHARE * num_calls * held.seconds
        has_waited = num_calls >= _RETRIAL_CALLS << min(num_trials, _MAX_DOUBLINGS)
        if is_paid and has_waited and (may_win or held.wire_s < _SHORT_WIRE_S):
            due.append(candidate)
    return Selection(due[0].codec, _TRIAL, trial=True) if due else None
