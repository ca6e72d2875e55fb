"""The scores of a site, and the table of all sites."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

from dance.base.write_text import format_rows
from dance.gan.scores.copies import estimate_share_error
from dance.gan.scores.scorer import MAX_THUMBNAILS, Evaluation


@dataclass(frozen=True)
class SiteScores:
    """How well the generator matches one site. Each ``_error`` is a standard error.

    By default the features are those of DINOv2 at up to 112 pixels. They are normalized, and every evaluation
    uses the same noise. With your own ``features``, KID is that of torchmetrics with one subset of all
    images.

    Below 200 training images the test for copies demands closer copies. Among more than 5,000, a few near
    repeats of an image can hide its copies; `dance check` finds those.

    Attributes:
        kid: The kernel distance between the features of samples and of held-out images. It is about 0 at
            best, and infinite for samples with NaN.
        coverage: The share of held-out images with a sample among their five nearest neighbours, in sets of
            equal size; about 0.97 at best.
        colour: How far the distributions of the channels' means and deviations differ, as a share of the
            range from black to white. None for data other than images.
        copies: The share of samples that single out one training image, also shifted, mirrored or turned; up
            to about 0.02 without copying. None without 20 training images.
    """

    kid: float
    kid_error: float
    coverage: float
    coverage_error: float
    colour: float | None
    copies: float | None
    copies_error: float | None

    def format_cells(self) -> dict[str, str]:
        """Returns the texts of a table's row, by column."""
        return {
            "KID": f"{self.kid:.3f} ± {self.kid_error:.3f}",
            "coverage": f"{self.coverage:.2f} ± {self.coverage_error:.2f}",
            "colour": "-" if self.colour is None else f"{self.colour:.3f}",
            "copies": "-" if self.copies is None else f"{self.copies:.2f} ± {self.copies_error:.2f}",
        }


@dataclass(frozen=True)
class Scores:
    """The result of `AttachedGan.evaluate`; ``print`` shows it as a table.

    Compare means only over the same sites. A site that is absent or exceeds ``patience_s`` has no row. Rank 0
    draws the samples of all sites in turn, and a rank stops waiting 30 minutes after its call.

    Rank 0 sends a site the samples' features, their colours, and up to 500 grey thumbnails. For 1,000 samples
    that is 1.3 MB at any image size, and the noise adds 2 kB for each of its dimensions. In the data parallel
    layout a site sends only its scores. Generators of source images, such as pix2pix, are refused; compare
    their outputs with the targets instead.

    Attributes:
        step: The step of the run.
        sites: The scores of the sites that were present and have shared them, by rank.
        own: Those of this site, even if it keeps them to itself; None without held-out images.
    """

    step: int
    sites: Mapping[int, SiteScores]
    own: SiteScores | None = None

    @property
    def mean(self) -> SiteScores | None:
        """The scores averaged over `sites`, which count equally; None if there are none."""
        rows = list(self.sites.values())
        if not rows:
            return None
        colours = [row.colour for row in rows if row.colour is not None]
        copies = [row.copies for row in rows if row.copies is not None]
        copies_errors = [row.copies_error for row in rows if row.copies_error is not None]
        return SiteScores(
            kid=fmean(row.kid for row in rows),
            kid_error=_combine_errors([row.kid_error for row in rows]),
            coverage=fmean(row.coverage for row in rows),
            coverage_error=_combine_errors([row.coverage_error for row in rows]),
            colour=fmean(colours) if colours else None,
            copies=fmean(copies) if copies else None,
            copies_error=_combine_errors(copies_errors) if copies_errors else None,
        )

    @property
    def worst_site(self) -> int | None:
        """The rank with the highest KID."""
        return max(self.sites, key=lambda site: self.sites[site].kid, default=None)

    def __str__(self) -> str:
        mean = self.mean
        if mean is None:
            return f"step {self.step}: no site has shared scores"
        lines = []
        for site, row in self.sites.items():
            mark = " (worst)" if site == self.worst_site and len(self.sites) > 1 else ""
            lines.append([f"site {site}{mark}", *row.format_cells().values()])
        lines.append(["mean", *mean.format_cells().values()])
        return format_rows([f"step {self.step}", *mean.format_cells()], lines)


def _combine_errors(errors: Sequence[float]) -> float:
    return math.hypot(*errors) / len(errors)


def make_site_scores(scores: Evaluation) -> SiteScores | None:
    """Returns the scores that a site may share; None if there were too few images for them."""
    if scores.kid is None or scores.kid_error is None or scores.coverage is None:
        return None
    coverage_error = estimate_share_error(scores.coverage, scores.num_real)
    num_thumbnails = min(scores.num_images, MAX_THUMBNAILS)
    copies_error = None if scores.copies is None else estimate_share_error(scores.copies, num_thumbnails)
    return SiteScores(
        scores.kid,
        scores.kid_error,
        scores.coverage,
        coverage_error,
        scores.colour,
        scores.copies,
        copies_error,
    )
