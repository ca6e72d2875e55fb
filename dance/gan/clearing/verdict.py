"""What a site says of a drawn set. It has numbers and the names of samples, and nothing of a real image."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

import msgspec

from dance.base.read_text import read_json
from dance.data.common.reading import reading
from dance.errors import DanceError

_VERSION = 1
_MIN_PASSING_PATIENTS = 20
_MIN_CONTROL_SHARE = 0.9


@dataclass(frozen=True)
class Auc:
    """0.5 is a guess. The interval has a confidence of 99 %."""

    value: float
    low: float
    high: float

    def describe(self) -> str:
        return f"{self.value:.2f} ({self.low:.2f} to {self.high:.2f})"


@dataclass(frozen=True)
class Membership:
    unit: str  # what the two numbers count
    num_trained: int
    num_held_out: int
    pixels: Auc | None
    features: Auc | None

    @property
    def outcome(self) -> Literal["passed", "failed", "undecided"]:
        """Few patients can show a large leak, but cannot rule one out."""
        if self.pixels is None or self.features is None:
            return "undecided"
        if max(self.pixels.low, self.features.low) > 0.5:
            return "failed"
        return "passed" if min(self.num_trained, self.num_held_out) >= _MIN_PASSING_PATIENTS else "undecided"

    def describe(self) -> str:
        counts = f"{self.num_trained:,} training and {self.num_held_out:,} held-out {self.unit}s"
        if self.pixels is None or self.features is None:
            return f"not tested, since the samples or its {counts} are too few to tell"
        conclusion = {
            "passed": "passed, since no difference was found",
            "failed": "FAILED, since the samples lie nearer to training images than to held-out ones",
            "undecided": f"too few {self.unit}s to tell, as a pass needs {_MIN_PASSING_PATIENTS} of each",
        }[self.outcome]
        aucs = f"{self.pixels.describe()} by pixels, and {self.features.describe()} by features"
        return f"{conclusion}. Among {counts}, the AUC is {aucs}"


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """The result of `check`, as its file has it.

    Attributes:
        site: The name of the site.
        digest: The SHA-256 of the names and the contents of the set's samples and masks.
        num_samples, num_real: The images that were compared.
        remove: The samples that are near copies, by their paths within the set.
        num_planted, num_planted_found: The changed copies of the control, and how many the test has found.
        membership: Its ``outcome`` is "passed", "failed" or "undecided". ``pixels`` and ``features`` are
            None, or an AUC with its ``value``, ``low`` and ``high``.
        knows_run: Whether the card or the run's folder has told how the run read the site's images.
    """

    site: str
    digest: str
    num_samples: int
    num_real: int
    remove: list[str]
    num_planted: int
    num_planted_found: int
    membership: Membership
    knows_run: bool = True

    def describe_failure(self) -> str:
        return (
            f"do not publish this set: it has failed the test of membership at {self.site}; train a new run "
            "for fewer steps, or on more patients"
        )

    def describe(self) -> list[str]:
        """Returns a line for each test."""
        control = f"control: the test has found {self.num_planted_found} of {self.num_planted} planted copies"
        if self.num_planted_found < _MIN_CONTROL_SHARE * self.num_planted:
            control += ", so it is weak on these images, and copies may remain"
        copies = f"{len(self.remove):,} of {self.num_samples:,} samples"
        return [
            f"copies: {copies} are near copies of one of its {self.num_real:,} images",
            control,
            f"membership: {self.membership.describe()}",
        ]


def store_verdict(verdict: Verdict) -> dict[str, object]:
    return {"version": _VERSION, **asdict(verdict), "findings": verdict.describe()}


def parse_verdict(stored: Mapping[str, Any]) -> Verdict:
    """Reverses `store_verdict`."""
    if stored["version"] != _VERSION:
        raise DanceError("a later version of dance has written this verdict; upgrade dance")
    if unknown_names := stored.keys() - {"version", "findings", *Verdict.__dataclass_fields__}:
        raise ValueError(f"unknown key {min(unknown_names)!r}")  # as when a site misspells `remove`
    return msgspec.convert(stored, Verdict)


def read_verdict(path: Path) -> Verdict:
    with reading(path, "give the file SITE.json that `dance check` has written"):
        return parse_verdict(read_json(path))
