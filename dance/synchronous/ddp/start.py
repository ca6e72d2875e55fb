"""`OwnStart`: keeps what a script has loaded before `dance.attach`, until it tells how far that was."""

from __future__ import annotations

from dance.distributed.groups.model_tensors import digest
from dance.synchronous.training_state import Snapshot, TrainingState


class OwnStart:
    """The weights and optimizers of a node, which the start of a run has just replaced by those of another.

    That gives all nodes equal weights at once. But they may be those of an older checkpoint, or of none.
    """

    def __init__(self, state: TrainingState, replaced: Snapshot) -> None:
        self._state = state
        self._replaced = replaced
        self._digests = self._compute_digests()

    def restore(self) -> None:
        """Takes them back if the script resumes, and has loaded no weights since."""
        state = self._state
        if (state.step or state.epoch) and self._compute_digests() == self._digests:
            snapshot = state.snapshot()
            snapshot["tensors"] = self._replaced["tensors"]
            snapshot["optimizers"] = self._replaced["optimizers"]
            state.load(snapshot)

    def _compute_digests(self) -> list[int]:
        return [digest(param) for param in self._state.params.values()]
