"""`Step`: what the script of one rank has done in the present step."""

from __future__ import annotations


class Step:
    """With ``needs_update`` it counts only once an optimizer has stepped, or a GradScaler has skipped that.

    Attributes:
        num_examples: Of the batches that have had a backward pass.
        overflowed_scale: The loss scale of a mean that was not finite.
    """

    def __init__(self, *, needs_update: bool) -> None:
        self.needs_update = needs_update
        self.passed_groups: set[str] = set()
        self.averaged_groups: set[str] = set()
        self.has_update = False
        self.overflowed_scale: float | None = None
        self.num_examples = 0
        self._counted_position = -1

    def count_batch(self, position: int, num_examples: int) -> None:
        """Counts the batch that ends at ``position`` once, however many passes it has."""
        if position != self._counted_position:
            self._counted_position = position
            self.num_examples += num_examples
