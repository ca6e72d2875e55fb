"""`Schedule`: counts steps and rounds, and says which part of the model is due. It sends nothing."""

from __future__ import annotations

from dataclasses import dataclass, field

from dance.local_sgd.parts import even_parts, whole_parts
from dance.local_sgd.vectors import Spans


@dataclass(kw_only=True)
class Schedule:
    """A round has ``every`` steps. With a ``delay`` it has several slots, and one part is sent in each.

    Attributes:
        round: Number of completed rounds.
        steps_in_round: Inner steps taken in this round.
        steps: Inner steps taken in the whole run, without extra ones.
        extra_steps: The most steps that a rank takes, uncounted, while a message is late.
        extra_steps_taken: The number of those that this process has taken.
        lockstep: Whether all ranks must have taken equally many steps when they send.
        whole_tensors: Whether parts always hold whole tensors, as in a run that began with version 0.2.
    """

    every: int
    delay: int = 0
    round: int = 0
    steps_in_round: int = 0
    steps: int = 0
    extra_steps: int = 0
    extra_steps_taken: int = 0
    lockstep: bool = False
    whole_tensors: bool = False
    _cached_parts: list[Spans] = field(default_factory=list, compare=False, repr=False)
    _cache_key: object = field(default=None, compare=False, repr=False)

    def is_over(self) -> bool:
        """Returns whether all steps of this round are taken."""
        return self.steps_in_round >= self.every

    def end_round(self) -> None:
        self.round += 1
        self.steps_in_round = 0

    def num_slots(self) -> int:
        """Returns the number of slots in a round with a delay."""
        return max(1, self.every // self.delay)

    def find_due_slot(self) -> int:
        """Returns the slot that ends with this step, counted from 1; 0 if none does."""
        num_slots = self.num_slots()
        ended_slots = self.steps_in_round * num_slots // self.every
        ended_before = (self.steps_in_round - 1) * num_slots // self.every
        return ended_slots if ended_before < ended_slots <= num_slots else 0

    def parts(self, spans: Spans, slots: int, *, may_split_tensors: bool) -> list[Spans]:
        """Divides ``spans`` into at most ``slots`` parts; the latest result is cached.

        `even_parts` cuts tensors to get equal sizes, and `whole_parts` cuts only between tensors.
        """
        divide = even_parts if may_split_tensors and not self.whole_tensors else whole_parts
        key = (slots, divide, spans)
        if key != self._cache_key:
            self._cached_parts = divide(spans, slots)
            self._cache_key = key
        return self._cached_parts

    def position(self) -> dict[str, object]:
        """Returns the counters that must be equal at all ranks when they send."""
        position: dict[str, object] = {"round": self.round}
        if self.lockstep:
            position["steps into the round"] = self.steps_in_round
        return position
