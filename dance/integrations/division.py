"""`Division`: keeps the length of a resumed run's epochs.

Data is *disputed* if it is equally long at several ranks but has other examples. Ranks use such data whole,
whereas ``own_data=False``, version 0.5 and plain DDP divide it, which makes an epoch several times shorter. A
rank file records which its run did. Other checkpoints, and those of versions 0.5 and 0.6, at most show how
long an epoch was.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from dance.integrations.report import Notices

_REMEDY = (
    "own_data=False if that run had this option or ran under dance 0.5 or without dance, else own_data=True"
)


@dataclass(frozen=True)
class SavedEpoch:
    """The examples that a rank of the saved run has read in an epoch, counted in batches of today's size.

    Attributes:
        tolerance: The possible error of ``num_batches``.
        knows_batch_size: False if the checkpoint lacks its batch size, which is then taken for today's.
    """

    num_batches: float
    tolerance: float = 1
    knows_batch_size: bool = True


def find_first_answer(answers: Iterable[bool | None]) -> bool | None:
    """Returns the answer of the first rank that has one; only some may see the files of a checkpoint."""
    return next((answer for answer in answers if answer is not None), None)


class Division:
    """Decides for one training whether disputed data is divided, or warns that it cannot.

    Args:
        saved_epoch: That of the checkpoint; it counts only if no rank has a record.
        record: Whether the checkpoint's run has divided disputed data, by the rank file of any rank.

    Attributes:
        divides: Whether the run divides disputed data.
    """

    _record: bool | None = None

    def __init__(
        self, notices: Notices, saved_epoch: SavedEpoch | None = None, record: bool | None = None
    ) -> None:
        self.divides = False
        self._notices = notices
        self._saved_epoch = saved_epoch
        self._record = record
        self._is_disputed = False
        self._is_decided = False
        self._may_have_divided = False  # the run before the checkpoint

    def judge(self, divided_batches: int, whole_batches: int) -> bool | None:
        """Returns whether the saved run has divided data that gives these epochs; None if that is unknown."""
        if self._record is not None or self._saved_epoch is None:
            return self._record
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
                self._announce_division()
        self._warn_if_unsure()

    def _announce_division(self) -> None:
        if self._record is None and self._saved_epoch is not None and not self._saved_epoch.knows_batch_size:
            self._notices.warn_once(
                "the ranks' data differs, but is divided as if it were one, because that gives as many "
                "batches as the checkpoint's epochs had. The checkpoint does not show their size, so this is "
                f"wrong if the batch size has changed; pass {_REMEDY}"
            )
        else:
            self._notices.say(
                "the ranks' data differs, but the checkpoint's run has divided it as if it were one. It "
                "stays so, to keep the length of an epoch; own_data=True uses each rank's data whole"
            )

    def note_resume(self, record: bool | None) -> None:
        """Notes the record of a checkpoint that was loaded, which loaders that are prepared later follow."""
        self._record = record
        self._may_have_divided = record is not False
        self._warn_if_unsure()

    def _warn_if_unsure(self) -> None:
        if not self._is_disputed or not self._may_have_divided or self._is_decided:
            return
        if self._record:
            self._notices.warn_once(
                "the ranks' data differs and is used whole, since the loader was prepared before the "
                "checkpoint was loaded. The checkpoint's run has divided it, with shorter epochs; pass "
                "own_data=False to keep them, or own_data=True"
            )
        else:
            self._notices.warn_once(
                "the ranks' data differs and is used whole, but the checkpoint does not show whether its run "
                f"has divided it, with shorter epochs; pass {_REMEDY}"
            )
