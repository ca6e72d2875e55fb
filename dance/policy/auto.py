"""A policy that takes the codec of least predicted time, or of least error within a time budget."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Literal

from dance.codecs import Codec, Uncompressed
from dance.policy.base import ALONE, Cost, Explanation, Send, decision_key, link_cost, shape_of
from dance.policy.candidates import CandidateCodecs, Lists, explanation, link_uncertainty
from dance.policy.consensus import ConsensusPolicy
from dance.policy.selection import Candidate, DecisionState, Selection, least_error, least_time

_HEADROOM = 0.8  # a less lossy codec must leave a fifth of the budget, so that noise does not cause changes
_DWELL_ROUNDS = 20
_NONE = Uncompressed()


class Auto(ConsensusPolicy):
    """Chooses a codec by predicted time and error.

    For collectives it measures the link, the codecs and PyTorch's own collectives, starting with int8, and
    all ranks choose alike (`Policy`). For packets to peers it uses the link meters, and sends the smallest
    packet until they have a measurement.

    Args:
        candidates: Codecs from least to most lossy: one list, or one per kind of send. None: CANDIDATES for
            packets, WITHOUT_FEEDBACK or WITH_FEEDBACK for collectives.
        objective: "time" minimizes encode + transfer + decode. "error" takes the most precise codec within
            the budget. None: "time" for collectives without a budget, otherwise "error"; packets without a
            budget are then not compressed.
        budget_s: Seconds that a send may take, unless it has its own budget.
        max_error: Bound on the relative error for Gaussian data. None: 0.02 for collectives, 0.2 with error
            feedback, no bound for packets. 0.61 admits sign, 0.96 topk.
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
        self._states: dict[tuple[Any, ...], DecisionState] = {}  # by `decision_key`

    def __repr__(self) -> str:
        link = self.link_estimate()
        known = "" if link is None else f", link {link.rate_mbps:.3g} Mbit/s"
        return (
            f"Auto(objective={self.objective!r}, budget_s={self.budget_s}, "
            f"max_error={self.candidates.max_error}; {self.round} collectives{known})"
        )

    def _decide(self, send: Send) -> Codec:
        if send.is_alone:
            return _NONE
        if not send.is_collective:
            state = self._states.setdefault(decision_key(send), DecisionState())
            state.at = send.round
            return self._select_and_record(send, state, regime=0).codec
        seen, agreed = self._count_call(send)
        settled = (shape_of(send), send.numel, send.budget_s)
        codec = self._settled.get(settled)
        changed = False
        if codec is None:
            self._history.add_codecs(self.candidates.of(send), send)
            state = self._states.setdefault(decision_key(send), DecisionState())
            state.at, state.agreed = seen, agreed
            before = state.codec
            selection = self._select_and_record(send, state, self._model.regime)
            codec = selection.codec
            if not selection.trial:
                self._settled[settled] = codec
            changed = codec != before
        self._record_choice(send, codec, changed=changed)
        return codec

    def _select_and_record(self, send: Send, state: DecisionState, regime: int) -> Selection:
        selection, costs = self._select(send, state)
        measured = next(iter(costs.values())) is not None
        state.record(selection, tuple(costs), dwell=self.dwell_rounds, regime=regime, measured=measured)
        return selection

    def _select(
        self, send: Send, state: DecisionState, *, explaining: bool = False
    ) -> tuple[Selection, dict[Codec, Cost | None]]:
        """Returns the selected codec, and the cost of each candidate, None if the link is not measured."""
        codecs = self.candidates.of(send)
        costs = {codec: self._cost(send, codec, explaining=explaining) for codec in codecs}
        budget_s = self._budget_s(send)
        objective = self.objective or ("time" if send.is_collective and budget_s is None else "error")
        if objective == "error" and budget_s is None:
            reason = "no time budget is set, so nothing needs to be compressed"
            return Selection(codec=codecs[0], reason=reason), costs
        candidates = [self._candidate(send, codec, cost) for codec, cost in costs.items() if cost is not None]
        if len(candidates) < len(costs):
            return _unmeasured(send, codecs), dict.fromkeys(codecs)
        if objective == "time" or budget_s is None:
            return least_time(candidates, state, self._model.regime), costs
        selection = least_error(candidates, state, budget_s, dwell=self.dwell_rounds, headroom=self.headroom)
        return selection, costs

    def _cost(self, send: Send, codec: Codec, *, explaining: bool = False) -> Cost | None:
        """Returns the cost of a candidate.

        It includes codec speeds of this rank alone only where ranks need not choose alike.
        """
        speed = None
        if explaining if send.is_collective else self.objective == "time":
            speed = self._speeds.of(codec, feedback=send.feedback, device=send.device)
        return (self._model.cost if send.is_collective else link_cost)(send, codec, speed)

    def _candidate(self, send: Send, codec: Codec, cost: Cost) -> Candidate:
        if not send.is_collective:
            deviation_s, least_s = link_uncertainty(send, codec)
            return Candidate(codec=codec, seconds=cost.total_s, deviation_s=deviation_s, least_s=least_s)
        return Candidate(
            codec=codec,
            seconds=cost.total_s,
            least_s=self._model.least_s(send, codec, cost),
            measured=self._model.measured(send, codec),
            direct=isinstance(codec, Uncompressed),
        )

    def _budget_s(self, send: Send) -> float | None:
        return self.budget_s if send.budget_s is None else send.budget_s

    def explain(self, send: Send) -> Explanation:
        """Returns what `choose` would choose for ``send`` now, with the cost of every candidate."""
        if send.is_alone:
            return explanation(send, {_NONE: None}, _NONE, ALONE, self._budget_s(send))
        state = self._states.get(decision_key(send), DecisionState())
        state = replace(state, at=state.at + 1 if send.is_collective else send.round)
        selection, costs = self._select(send, state, explaining=True)
        return explanation(send, costs, selection.codec, selection.reason, self._budget_s(send))

    def state_dict(self) -> dict[str, Any]:
        """Returns the state for a resumed run, without measurements that are not agreed on yet."""
        states = [[list(key), state.state_dict()] for key, state in self._states.items()]
        return {**super().state_dict(), "courses": states}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._states = {tuple(key): DecisionState.from_state(each) for key, each in state["courses"]}


def _unmeasured(send: Send, codecs: tuple[Codec, ...]) -> Selection:
    """Selects a codec before the link is measured."""
    int8 = next((each for each in codecs if each.name == "int8"), None)
    if send.is_collective and int8 is not None:
        return Selection(codec=int8, reason="nothing is measured yet: int8 is cheap while it measures")
    smallest = min(codecs, key=lambda each: each.packet_nbytes(send.numel, send.dtype))
    return Selection(codec=smallest, reason="a link is not measured yet: the smallest packet")
