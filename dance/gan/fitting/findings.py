"""What the sites answer when the hub asks them, as the report shows it."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from statistics import fmean

from dance.gan.scores.copies import estimate_share_error

_TIE = 0.03  # two networks on the same images differ by this much
_MAX_TIED_LOSS = 0.15  # a tie must rule out a larger one
_MIN_IMAGES = 20
_USELESS_DICE = 0.1
_MIN_AREA_RATIO = 2 / 3


@dataclass(frozen=True)
class ClassCopies:
    site: str
    class_name: str
    share: float
    count: int  # of the samples


@dataclass(frozen=True)
class ClassScores:
    """The recall or Dice of a network that has learned from samples, and of one from a site's images."""

    class_name: str
    from_samples: float
    from_own: float
    count: int  # of the held-out images that show the class


@dataclass(frozen=True)
class Lesson:
    site: str
    segments: bool
    classes: list[ClassScores]

    @property
    def from_samples(self) -> float:
        return fmean(row.from_samples for row in self.classes)

    @property
    def from_own(self) -> float:
        return fmean(row.from_own for row in self.classes)

    def conclude(self) -> str:
        network, score = ("segmenter", "Dice") if self.segments else ("classifier", "balanced accuracy")
        text = (
            f"{self.site}: a {network} from samples alone has a {score} of {self.from_samples:.0%}, and one "
            f"from the site's own images {self.from_own:.0%}"
        )
        counts = [row.count for row in self.classes]
        count = max(counts) if self.segments else sum(counts)
        if count < _MIN_IMAGES:
            return f"{text}, but {count} held-out images support no conclusion"
        if not self.segments and len(self.classes) < 2:
            return f"{text}, but held-out images of one class support no conclusion"
        error = _estimate_error([row.from_samples for row in self.classes], counts)
        if self.from_samples - 2 * error <= (_USELESS_DICE if self.segments else 1 / len(self.classes)):
            return f"{text}; the first may be mere guessing, so nothing shows that the samples teach"
        gap = self.from_samples - self.from_own
        margin = 2 * math.hypot(error, _estimate_error([row.from_own for row in self.classes], counts))
        if gap > max(_TIE, margin):
            return f"{text}, so the samples teach this site more than its own images"
        if gap < -max(_TIE, margin):
            weakest = min(self.classes, key=lambda row: row.from_samples - row.from_own)
            return f"{text}, so use samples beside real images, not instead; {weakest.class_name} loses most"
        if gap - margin < -_MAX_TIED_LOSS:
            return f"{text}, but {count} held-out images are too few to compare them"
        return f"{text}, so the samples teach about as well"


def _estimate_error(shares: Sequence[float], counts: Sequence[int]) -> float:
    """Returns the standard error of the mean of the classes' scores. For a Dice it is an upper bound."""
    errors = [estimate_share_error(share, max(count, 1)) for share, count in zip(shares, counts, strict=True)]
    return math.hypot(*errors) / len(errors)


@dataclass(frozen=True)
class Area:
    """The share of all pixels that a class of the masks covers. ``real`` is None if the site keeps it."""

    site: str
    class_name: str
    generated: float
    real: float | None

    @property
    def has_faded(self) -> bool:
        return self.real is not None and self.generated < _MIN_AREA_RATIO * self.real


@dataclass
class Findings:
    class_copies: list[ClassCopies] = field(default_factory=list)
    lessons: list[Lesson] = field(default_factory=list)
    areas: list[Area] = field(default_factory=list)

    def leave_out(self, sites: Collection[str]) -> Findings:
        return Findings(
            [row for row in self.class_copies if row.site not in sites],
            [row for row in self.lessons if row.site not in sites],
            [row for row in self.areas if row.site not in sites],
        )

    def complete(self, earlier: Findings, present_sites: Collection[str]) -> Findings:
        """Adds what the sites that are away have said before."""
        absent = earlier.leave_out(present_sites)
        return Findings(
            self.class_copies + absent.class_copies, self.lessons + absent.lessons, self.areas + absent.areas
        )


def are_shares(answer: object, count: int | None = None) -> bool:
    """Returns whether a site's answer is a list of numbers from 0 to 1, of which some may be None."""
    if not isinstance(answer, list) or count not in (None, len(answer)):
        return False
    return all(share is None or (isinstance(share, float) and 0 <= share <= 1) for share in answer)
