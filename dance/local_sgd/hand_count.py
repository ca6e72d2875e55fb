"""`HandCount`: keeps a loop that counts its steps by hand at the step of the run.

When a node returns, `LocalSGD.steps` jumps. A loop that only counts the steps that are not late cannot see
that. It would follow an outdated schedule, and train on alone at the end while the others wait. So its node
makes up the missed steps at once, which costs the others the same time.
"""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass
class HandCount:
    """What a loop has asked `LocalSGD`, and the ``missed_steps`` that it has yet to count."""

    reads_is_late: bool = False
    steps_since_read: float = math.inf  # since it last read the step or the round of the run
    missed_steps: int = 0

    def record_step(self, run_steps: int, every: int) -> None:
        """Records a step of the loop that was not late, in which the run has advanced by ``run_steps``."""
        counts_by_hand = self.reads_is_late and self.steps_since_read > every
        if counts_by_hand or self.missed_steps:
            self.missed_steps = max(0, self.missed_steps + run_steps - 1)
        self.steps_since_read += 1
