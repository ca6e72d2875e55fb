"""`Auto`: the codec of least predicted time, or of least error within a time budget.

Its rules depend only on predictions and earlier decisions, so ranks that agree on both choose the same codec.
The wait before switching to a more precise codec grows each time such a switch had to be undone, as in
Adaptive ARF (Lacage et al. 2004).

Calls of one shape share a `DecisionState`, and so do packets of one kind and target. A *trial* uses another
codec for one call, to measure it. The *dwell time* is the wait after a change of codec. A send is *alone* if
it is a collective of a single rank.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.policy.base import (
    ALONE,
    Cost,
    Explanation,
    Send,
    decision_key,
    link_cost,
    sent_nbytes,
    shape_of,
)
from dance.policy.candidates import (
    CALL_S,
    CandidateCodecs,
    Lists,
    link_uncertainty,
    make_explanation,
    relative_error,
)
from dance.policy.consensus import ConsensusPolicy
from dance.policy.migration import convert_decision

_HEADROOM = 0.8  # a less lossy codec must leave a fifth of the budget, so that noise does not cause changes
_DWELL_ROUNDS = 20
_NONE = Uncompressed()
SETTLING_CALLS = 3  # in these calls the best candidate is taken at once, and uncertain ones are tried
_MIN_GAIN = 0.04  # least predicted saving for a change, so that noise does not cause changes
_DWELL_CALLS = 8  # in this many calls after a change, unless the link has changed, ...
_DWELL_GAIN = 0.25  # ... the next change needs this much
_NOISY_EXCESS = 1.1  # an excess up to this multiple of the budget may be noise
_MAX_PATIENCE = 8  # largest multiple of the dwell time
_COLD_SHARE = 0.8  # expected time of later calls, relative to the cold first one
_MAX_TRIALS = 2  # trials per candidate until the link changes ...
_CLOSE_FACTOR = 1.3  # ... but no limit for codec none if it is within this factor: its trials cost little
_TRIAL_SHARE = 0.01  # share of the time that trials may take
_TRIAL_FACTOR = 1.5  # no first trial for a candidate whose best case is slower by this factor
_BEST_CASE_WEIGHT = 0.75  # a trial's expected time is this much of its best case, and the rest as predicted
_MIN_TRIAL_COST = 0.05  # share of a call that a trial is assumed to cost at least
_RETRIAL_CALLS = 8  # the wait before a codec of fewer bytes is tried again; each trial doubles it ...
_MAX_RETRIAL_DOUBLINGS = 5  # ... so many times
# BBR throttles each connection briefly every ten seconds. Among many, that often stalls messages larger than
# those of int8, by this share of the latency on average; medians do not show it.
_STALL_SHARE = 0.3
_FINE_ERROR = 0.004  # between bf16 and int8
_COARSE_ERROR = 0.02  # between int8 and int4
_COARSE_SAVING = 0.5  # share of a distant call's latency that a coarse codec must save
_RAMP_CALLS = 8  # in so many calls TCP still speeds up, ...
_RAMP_SAVING = 5.0  # ... which takes several round trips


class Auto(ConsensusPolicy):
    """Chooses a codec by predicted time and error.

    For collectives it measures the link, the codecs and PyTorch's own collectives, starting with int8, and
    all ranks choose the same codec (`Policy`). For packets to peers it uses the link meters, and sends the
    smallest packet until they have a measurement.

    Args:
        candidates: Codecs from least to most lossy: one list, or one per kind of send. None: CANDIDATES for
            packets, WITHOUT_FEEDBACK or WITH_FEEDBACK for collectives.
        objective: "time" minimizes encode + transfer + decode. "error" takes the most precise codec within
            the budget. None: "time" for collectives without a budget, otherwise "error"; packets without a
            budget are then not compressed.
        budget_s: Seconds that a send may take, unless it has its own budget.
        max_error: Bound on the relative error for Gaussian data. None: 0.02 for collectives, 0.2 with error
            feedback, no bound for packets. 0.61 admits sign, 0.96 topk; 0 chooses between none and lossless.
            So does None in a gather, broadcast or exchange, unless there is feedback or ``candidates``.
        headroom: Fraction of the budget into which a more precise codec must fit.
        dwell_rounds: Rounds after a change before a more precise codec is chosen.

    Raises:
        ValueError: ``objective``, ``budget_s`` or ``headroom`` is out of range.

    Example:
        >>> policy = dance.policy.Auto(max_error=0.61)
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

    def _decide(self, send: Send) -> Codec:
        """Returns the codec for ``send``; a collective's is selected anew only after new measurements.

        `_record_choice` of the base class decides whether the ranks exchange measurements after the call.
        """
        if send.is_alone:
            return _NONE
        state = self._states.setdefault(decision_key(send), DecisionState())
        if not send.is_collective:
            state.at = send.round
            return self._select_and_record(send, state, regime=0).codec

        num_calls, num_agreed = self._count_call(send)
        cache_key = (shape_of(send), send.numel, send.budget_s)
        cached_codec = self._settled.get(cache_key)  # valid until new measurements arrive
        if cached_codec is not None:
            self._record_choice(send, cached_codec, changed=False)
            return cached_codec

        # From now on the ranks also exchange the speeds of these codecs.
        self._history.add_codecs(self.candidates.list_for(send), send)
        state.at = num_calls
        state.agreed = num_agreed
        previous_codec = state.codec
        selection = self._select_and_record(send, state, self._model.regime)
        if selection.distrusts_history:
            self._history.forget_cost(send, selection.codec)
            self._model.distrust(send, selection.codec)
        if not selection.trial:
            self._settled[cache_key] = selection.codec
        self._record_choice(send, selection.codec, changed=selection.codec != previous_codec)
        return selection.codec

    def _select_and_record(self, send: Send, state: DecisionState, regime: int) -> Selection:
        """Selects a codec, and records that in ``state``."""
        selection, costs = self._select(send, state)
        is_measured = all(cost is not None for cost in costs.values())
        state.record(selection, tuple(costs), dwell=self.dwell_rounds, regime=regime, is_measured=is_measured)
        return selection

    def _select(
        self, send: Send, state: DecisionState, *, explaining: bool = False
    ) -> tuple[Selection, dict[Codec, Cost | None]]:
        """Returns the selected codec, and the cost of each candidate, None if the link is not measured."""
        codecs = self.candidates.list_for(send)
        costs = {codec: self._cost(send, codec, explaining=explaining) for codec in codecs}
        budget_s = self._get_budget_s(send)
        objective = self.objective
        if objective is None:
            objective = "time" if send.is_collective and budget_s is None else "error"
        if objective == "error" and budget_s is None:
            reason = "no time budget is set, so nothing needs to be compressed"
            return Selection(codec=codecs[0], reason=reason), costs
        candidates = [
            self._make_candidate(send, codec, cost) for codec, cost in costs.items() if cost is not None
        ]
        if len(candidates) < len(costs):
            return _select_unmeasured(send, codecs), dict.fromkeys(codecs)
        if objective == "time" or budget_s is None:
            return select_least_time(candidates, state, self._model.regime), costs
        selection = select_least_error(
            candidates, state, budget_s, dwell=self.dwell_rounds, headroom=self.headroom
        )
        return selection, costs

    def _cost(self, send: Send, codec: Codec, *, explaining: bool = False) -> Cost | None:
        """Returns the cost of a candidate.

        It uses this rank's own codec speeds only where the ranks need not make the same choice.
        """
        uses_local_speed = explaining if send.is_collective else self.objective == "time"
        speed = None
        if uses_local_speed:
            speed = self._speeds.of(codec, feedback=send.feedback, device=send.device)
        if send.is_collective:
            return self._model.cost(send, codec, speed)
        return link_cost(send, codec, speed)

    def _make_candidate(self, send: Send, codec: Codec, cost: Cost) -> Candidate:
        """Returns ``codec`` with its predicted time and the uncertainty of that prediction."""
        if not send.is_collective:
            deviation_s, least_s = link_uncertainty(send, codec)
            return Candidate(codec=codec, seconds=cost.total_s, deviation_s=deviation_s, least_s=least_s)
        return Candidate(
            codec=codec,
            seconds=cost.total_s,
            least_s=self._model.least_s(send, codec, cost),
            measured=self._model.count_measurements(send, codec),
            direct=isinstance(codec, Uncompressed),
            handicap_s=self._compute_handicap_s(send, codec),
            num_bytes=sent_nbytes(codec, send),
            coding_s=(cost.encode_s or 0.0) + (cost.decode_s or 0.0),
            wire_s=cost.wire_s or 0.0,
            is_warm=self._model.is_direct_warm,
            latency_s=self._model.latency_s(send),
        )

    def _compute_handicap_s(self, send: Send, codec: Codec) -> float:
        """Returns the time that ``codec`` must save to be chosen between distant ranks."""
        latency_s = self._model.latency_s(send)
        if not latency_s:
            return 0.0
        error = relative_error(codec)
        if error > _COARSE_ERROR:  # much precision is given up only for a clear gain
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
        self._states = {tuple(key): DecisionState.from_state(snapshot) for key, snapshot in state["courses"]}


def _select_unmeasured(send: Send, codecs: tuple[Codec, ...]) -> Selection:
    """Selects the codec to begin with, while the link is not measured."""
    if send.is_collective:
        for codec in codecs:
            if codec.name == "int8":
                return Selection(
                    codec=codec, reason="nothing is measured yet: int8 is cheap while it measures"
                )
    smallest_codec = min(codecs, key=lambda codec: sent_nbytes(codec, send))
    return Selection(codec=smallest_codec, reason="a link is not measured yet: the smallest packet")


@dataclass(frozen=True, kw_only=True)
class Candidate:
    """A codec with its predicted seconds, their standard deviation and their minimum."""

    codec: Codec
    seconds: float
    deviation_s: float = 0.0
    least_s: float
    measured: int = 0
    """Number of measurements since the link changed."""
    direct: bool = False
    """True for codec none, for which torch's own collective is called."""
    handicap_s: float = 0.0
    """Counts as further time when candidates are compared with each other."""
    num_bytes: int = 0
    coding_s: float = 0.0
    wire_s: float = 0.0
    is_warm: bool = False
    """Whether even a first measurement of codec none shows its usual time."""
    latency_s: float = 0.0
    """The round trips between distant ranks."""

    @property
    def parts_s(self) -> float:
        """The seconds without what calls took beyond their coding and their transfer."""
        return self.coding_s + self.wire_s + self.handicap_s

    @property
    def is_cold(self) -> bool:
        return self.direct and self.measured == 1 and not self.is_warm

    def is_dominated_by(self, other: Candidate) -> bool:
        """Returns whether only noise could make this codec seem faster than ``other``."""
        is_comparable = not self.direct and not other.direct and other.num_bytes < self.num_bytes
        wins_with_overlap = other.coding_s <= max(self.coding_s, self.wire_s)  # the longer part then counts
        return is_comparable and wins_with_overlap and other.parts_s < (1.0 - _MIN_GAIN) * self.parts_s

    def infer_s(self, other: Candidate) -> float:
        """Returns the seconds that follow from those of ``other``, if its bytes have taken all they can."""
        wire_s = max(0.0, other.seconds - other.handicap_s - other.latency_s - other.coding_s)
        fixed_s = CALL_S + self.handicap_s + self.latency_s + self.coding_s
        return fixed_s + wire_s * self.num_bytes / other.num_bytes

    def add_handicap(self) -> Candidate:
        """Returns a candidate whose times include the handicap."""
        if not self.handicap_s:
            return self
        return replace(self, seconds=self.seconds + self.handicap_s, least_s=self.least_s + self.handicap_s)

    @property
    def warm_s(self) -> float:
        """The predicted seconds; those of a single, cold measurement are reduced."""
        return self.seconds * (_COLD_SHARE if self.is_cold else 1.0)


@dataclass(frozen=True, kw_only=True)
class Selection:
    """The selected codec and the reason; a trial lasts one call, to measure the codec."""

    codec: Codec
    reason: str
    trial: bool = False
    distrusts_history: bool = False
    """Whether the trial replaces the earlier measurements of the codec."""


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
    agreed: int = 0
    """Number of calls whose outcome all ranks know."""
    regime: int = 0
    """Number of link changes detected when the codec was last selected."""
    trials: dict[Codec, int] = field(default_factory=dict)
    tried_at: int = 0
    patience: int = 1
    """Multiplies the dwell time before a less lossy codec is selected again."""
    switched_to_finer: bool = False
    """True if the codec was selected because it is less lossy than the one before."""

    def record(
        self, selection: Selection, order: Sequence[Codec], *, dwell: int, regime: int, is_measured: bool
    ) -> None:
        """Records the selection made at ``self.at``; ``order`` is from least to most lossy."""
        if self.regime != regime:
            self.trials.clear()
            self.tried_at = self.at  # the time budget for trials restarts
        if selection.trial:
            self.trials[selection.codec] = self.trials.get(selection.codec, 0) + 1
            self.tried_at = self.at
            return
        if selection.codec == self.codec and self.measured:
            self.regime = regime
            return
        if self.codec in order and self.measured and is_measured:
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
        self.regime = regime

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


def select_least_time(candidates: Sequence[Candidate], state: DecisionState, regime: int) -> Selection:
    """Selects the candidate of least time, or the one in use unless another is predicted to save 4 %.

    First calls are cold, so at the start a codec must save a fifth compared with none.
    """
    candidates = [candidate.add_handicap() for candidate in candidates]
    incumbent = _find_incumbent(candidates, state)
    candidates = [
        candidate
        for candidate in candidates
        if candidate is incumbent or not any(map(candidate.is_dominated_by, candidates))
    ]
    winner = min(candidates, key=lambda candidate: candidate.warm_s)
    reason = "the least time"
    if incumbent is not None and incumbent is not winner and state.at > SETTLING_CALLS:
        is_dwelling = state.at - state.since < _DWELL_CALLS and state.regime == regime
        if winner.is_cold:
            is_dwelling = False  # a first trial of none counts at once
        min_gain = _DWELL_GAIN if is_dwelling else _MIN_GAIN
        if winner.warm_s > (1.0 - min_gain) * incumbent.warm_s:
            reason = f"{winner.codec} would save less than {min_gain:.0%}"
            if is_dwelling:
                reason += f", {_DWELL_CALLS} calls after its last change"
            winner = incumbent
    trial = _select_trial(candidates, state, winner)
    if trial is not None:
        return trial
    return Selection(codec=winner.codec, reason=reason)


def _find_incumbent(candidates: Sequence[Candidate], state: DecisionState) -> Candidate | None:
    """Returns the candidate in use; None if there is none, or if it was selected without measurements."""
    if state.measured:
        for candidate in candidates:
            if candidate.codec == state.codec:
                return candidate
    return None


def _select_trial(
    candidates: Sequence[Candidate], state: DecisionState, winner: Candidate
) -> Selection | None:
    """Selects a candidate to try for one call instead of ``winner``, or None.

    Codec none is tried once early, unless it is clearly slower. Later, a candidate that may be faster than
    predicted is tried whenever its expected extra time is within a share of the time since the last trial.
    """
    if not state.agreed:
        return None
    if state.codec not in (None, winner.codec) and state.measured:
        return None  # one change at a time
    budget_s = _TRIAL_SHARE * (state.at - state.tried_at) * winner.seconds
    undisturbed_s = min(winner.seconds, CALL_S + winner.parts_s)  # a cold first call takes longer
    for candidate in sorted(candidates, key=lambda candidate: candidate.least_s):
        num_trials = state.trials.get(candidate.codec, 0)
        is_cheap = candidate.direct and candidate.seconds < _CLOSE_FACTOR * winner.seconds
        if candidate.codec == winner.codec or (num_trials >= _MAX_TRIALS and not is_cheap):
            continue
        is_untried_direct = candidate.direct and not candidate.measured and not num_trials
        hoped_s = candidate.seconds if candidate.is_warm else candidate.least_s
        if is_untried_direct and hoped_s < _TRIAL_FACTOR * undisturbed_s:
            return _make_first_trial(candidate)
        expected_s = (1.0 - _BEST_CASE_WEIGHT) * candidate.seconds + _BEST_CASE_WEIGHT * candidate.least_s
        extra_s = max(expected_s - winner.seconds, _MIN_TRIAL_COST * winner.seconds)
        is_promising = is_untried_direct or candidate.least_s < (1.0 - _MIN_GAIN) * winner.seconds
        if is_promising and extra_s <= budget_s:
            reason = f"tried: {_TRIAL_SHARE:.0%} of the time pays for trials"
            return Selection(codec=candidate.codec, reason=reason, trial=True)
    return _select_retrial(candidates, state, winner)


def _select_retrial(
    candidates: Sequence[Candidate], state: DecisionState, winner: Candidate
) -> Selection | None:
    """Selects a codec that should beat ``winner`` by its bytes, although it was measured to be slower.

    It may have been measured while the machine was busy, and nothing else would ever correct that.
    """
    num_doublings = min(sum(state.trials.values()), _MAX_RETRIAL_DOUBLINGS)
    if state.at - state.tried_at < _RETRIAL_CALLS << num_doublings:
        return None
    smaller = [candidate for candidate in candidates if candidate.num_bytes < winner.num_bytes]
    target_s = (1.0 - _MIN_GAIN) * winner.seconds
    hopefuls = [candidate for candidate in smaller if candidate.infer_s(winner) < target_s]
    if not hopefuls:
        return None
    challenger = min(hopefuls, key=lambda hopeful: (state.trials.get(hopeful.codec, 0), hopeful.num_bytes))
    return Selection(
        codec=challenger.codec, reason="tried again: it sends fewer bytes", trial=True, distrusts_history=True
    )


def _make_first_trial(candidate: Candidate) -> Selection:
    reason = "tried once: it may take less than predicted"
    return Selection(codec=candidate.codec, reason=reason, trial=True)


def select_least_error(
    candidates: Sequence[Candidate], state: DecisionState, budget_s: float, *, dwell: int, headroom: float
) -> Selection:
    """Selects the least lossy candidate that takes at most ``budget_s``; they are in order of error.

    A less lossy one than the codec in use must fit into ``headroom`` of the budget, its deviation included.
    It is selected no sooner than ``dwell`` after the last change, and later each time such a switch was
    undone. A candidate that fits only in the best case then gets a trial, because the measured time may be
    latency, which does not depend on the number of bytes.
    """
    winner = next((candidate for candidate in candidates if candidate.seconds <= budget_s), None)
    incumbent = _find_incumbent(candidates, state)
    if incumbent is not None:
        finer_candidates = candidates[: candidates.index(incumbent)]
        if winner in finer_candidates:
            return _select_finer(finer_candidates, incumbent, state, budget_s, dwell=dwell, headroom=headroom)
        if winner is incumbent and finer_candidates:
            challenger = finer_candidates[-1]  # the next more precise codec
            safe_budget_s = headroom * budget_s
            may_fit = incumbent.seconds <= safe_budget_s and challenger.least_s <= safe_budget_s
            if may_fit and _is_trial_due(state, dwell):
                return _make_first_trial(challenger)
        if winner is not incumbent and _is_excess_noise(incumbent, budget_s):
            reason = f"may still fit {budget_s:.6g} s: the excess is within the noise"
            return Selection(codec=incumbent.codec, reason=reason)
    if winner is None:
        fallback = min(candidates, key=lambda candidate: candidate.add_handicap().seconds)
        return Selection(codec=fallback.codec, reason=f"nothing fits {budget_s:.6g} s: the fastest")
    return Selection(codec=winner.codec, reason=f"the least lossy that fits {budget_s:.6g} s")


def _is_excess_noise(candidate: Candidate, budget_s: float) -> bool:
    """Returns whether ``candidate`` exceeds the budget by so little that noise may explain it."""
    is_within_deviation = candidate.seconds - candidate.deviation_s <= budget_s
    return is_within_deviation and candidate.seconds < _NOISY_EXCESS * budget_s


def _select_finer(
    finer_candidates: Sequence[Candidate],
    incumbent: Candidate,
    state: DecisionState,
    budget_s: float,
    *,
    dwell: int,
    headroom: float,
) -> Selection:
    """Selects the first candidate that fits safely once the dwell time is over, else the one in use."""
    wait_rounds = dwell * state.patience
    if state.at - state.since < wait_rounds:
        return Selection(
            codec=incumbent.codec, reason=f"stays for {wait_rounds} rounds after its last change"
        )
    for candidate in finer_candidates:
        if candidate.seconds + candidate.deviation_s <= headroom * budget_s:
            return Selection(codec=candidate.codec, reason=f"the least lossy that fits {budget_s:.6g} s")
    return Selection(
        codec=incumbent.codec, reason=f"nothing less lossy fits {headroom:g} of {budget_s:.6g} s"
    )


def _is_trial_due(state: DecisionState, dwell: int) -> bool:
    """Returns whether the wait since the last change or trial is over; each trial doubles it."""
    num_trials = sum(state.trials.values())
    wait_rounds: int = dwell * min(2**num_trials, _MAX_PATIENCE)
    return state.at - max(state.since, state.tried_at) >= wait_rounds
