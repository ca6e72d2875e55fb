"""Refusals of habits of training scripts that would go wrong in silence over sites.

Calls of the generator travel to rank 0 in the model parallel layout. A rank without data gets no batches, so
it never runs the body of the script's training loop.
"""

from __future__ import annotations

import time
from typing import NoReturn

from dance.gan.attached.base.role import GIVE_MAIN_DATA

# After the sites have stopped early, a rank without data passes through its remaining epochs, and then saves.
# Its loop counts as endless only beyond both of these limits.
_MAX_IDLE_EPOCHS = 1000
_MAX_IDLE_S = 10.0
COUNT_STEPS = (
    "A rank without data never runs the body of the loop over gan.batches, so a counter there does not "
    f"advance; count with gan.step, or {GIVE_MAIN_DATA}"
)


class IdleEpochs:
    """Ends the loop of a rank that waits for a counter of steps which no longer advances."""

    def __init__(self) -> None:
        self._step = -1
        self._num_idle_epochs = 0
        self._idle_since_s = 0.0

    def check(self, step: int) -> None:
        """Counts an epoch that begins at ``step``.

        Raises RuntimeError if the step has long stayed the same.
        """
        if step != self._step:
            self._step = step
            self._num_idle_epochs = 0
            self._idle_since_s = time.monotonic()
        self._num_idle_epochs += 1
        if self._num_idle_epochs > _MAX_IDLE_EPOCHS and time.monotonic() - self._idle_since_s >= _MAX_IDLE_S:
            raise RuntimeError(
                f"attach: the scripts of its peers have ended after {step} steps, but this rank keeps "
                f"calling gan.batches. {COUNT_STEPS}"
            )


def refuse_step_outside(note: str = "") -> NoReturn:
    raise ValueError(
        "attach: an optimizer steps outside of a loop over gan.batches or gan.samples, and so would train on "
        "this rank's data alone. Write `for batch in gan.batches(loader)`, and read no batches in advance; "
        "under Lightning return that from train_dataloader. To train one rank alone, do so before attach or "
        f"after gan.close(){note}"
    )
