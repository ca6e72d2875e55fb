"""`Division`: keeps the length of a resumed run's epochs.

Data is *disputed* if it is equally long at several ranks but has other examples. Ranks use such data whole,
whereas ``own_data=False`` and version 0.5 divide it, which makes an epoch several times shorter. The
checkpoints of versions 0.5 and 0.6 do not record which they did, but those of most trainers show how long an
epoch was.
"""

from __future__ import annotations

from dataclasses import dataclass

from dance.integrations.report import Notices


@dataclass(frozen=True)
class SavedEpoch:
    """The batches of an epoch at one rank as a checkpoint shows them, to within ``tolerance``."""

    num_batches: float
    tolerance: int = 1


class Division:
    """Decides for one training whether disputed data is divided, or warns that it cannot.

    Attributes:
        divides: Whether the run divides disputed data.
    """

    def __init__(self, notices: Notices, saved_epoch: SavedEpoch | None = None) -> None:
        self.divides = False
        self._notices = notices
        self._saved_epoch = saved_epoch
        self._is_disputed = False
        self._is_decided = False
        self._may_have_divided = False  # the run before the checkpoint

    def judge(self, divided_batches: int, whole_batches: int) -> bool | None:
        """Returns whether the saved run has divided data that gives these epochs; None if that is unknown."""
        if self._saved_epoch is None:
            return None
        divided_error = abs(self._saved_epoch.num_batches - divided_batches)
        whole_error = abs(self._saved_epoch.num_batches - whole_batches)
        if divided_error == whole_error or min(divided_error, whole_error) > self._saved_epoch.tolerance:
            return None
        return divided_error < whole_error

    def decide(self, has_divided: bool | None) -> None:
        """Follows a result of `judge` on which the ranks agree."""
        self._is_disputed = True
        if has_divided is not None and not self._is_decided:
            self._is_decided = True
            self.divides = has_divided
            if has_divided:
                self._notices.say(
                    "the ranks' data differs, but the checkpoint's run has divided it as if it were one. It "
                    "stays so, to keep the length of an epoch; own_data=True uses each rank's data whole"
                )
        self._warn_if_unsure()

    def note_resume(self, has_divided: bool | None) -> None:
        """Notes what a loaded rank file says about its run; None if it says nothing."""
        self._may_have_divided = has_divided is not False
        self._warn_if_unsure()

    def _warn_if_unsure(self) -> None:
        if self._is_disputed and self._may_have_divided and not self._is_decided:
            self._notices.warn_once(
                "the ranks' data differs and is used whole, but the checkpoint's run may have divided it, "
                "with shorter epochs. Pass own_data=False if it had that option or ran under dance 0.5, and "
                "otherwise own_data=True"
            )
