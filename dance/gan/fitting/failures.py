"""Whether a run has failed or is getting worse, and what to do then. All places that say so ask here."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from dance.base.write_text import quote_for_shell
from dance.gan.common.settings import BEST
from dance.gan.fitting.history import History
from dance.gan.scores.at_sites.table import Scores, SiteScores
from dance.gan.styled import Generator
from dance.gan.styled.crossing import join_names
from dance.gan.styled.runs import RunInfo
from dance.gan.styled.variety import Collapse, find_collapses

_LOW_COVERAGE = 0.25
_GOOD_COVERAGE = 0.6
_KID_RATIO = 1.5  # of a generator that is much worse than the best
_COVERAGE_LOSS = 0.15


@dataclass(frozen=True)
class Decline:
    """The mean scores of the best generator, and of a much worse later one."""

    best_step: int
    best: SiteScores
    latest: SiteScores

    def describe(self, run: Path) -> str:
        return (
            f"the run is getting worse: the generator of step {self.best_step:,} has a KID of "
            f"{self.best.kid:.3f} and a coverage of {self.best.coverage:.2f}, against {self.latest.kid:.3f} "
            f"and {self.latest.coverage:.2f}; draw from it with: dance sample {quote_for_shell(run / BEST)}"
        )


@dataclass(frozen=True)
class Failures:
    collapses: Sequence[Collapse] = ()
    low_coverages: Mapping[str, float] = field(default_factory=dict)  # by site
    decline: Decline | None = None
    keeps_variety: bool = True  # whether the run's recipe does

    @property
    def failed_sites(self) -> list[str]:
        return list(dict.fromkeys([*(each.site for each in self.collapses), *self.low_coverages]))

    @property
    def needs_new_run(self) -> bool:
        """Whether more steps are unlikely to help."""
        return bool(self.collapses or self.decline)

    @property
    def remedy(self) -> str:
        """That of any flaw of the samples."""
        if not self.needs_new_run:
            return "try more --steps"
        if not self.keeps_variety:
            return "this run has an older recipe, so begin a new one in another --out"
        return "begin a new run in another --out, with another --seed, more images, or --mirror or --turn"

    def describe(self, run: Path) -> list[str]:
        texts = [f"{_describe_collapse(collapse)}; {self.remedy}" for collapse in self.collapses]
        texts += [
            f"{name}'s samples cover only {coverage:.0%} of its images; {self.remedy}"
            for name, coverage in self.low_coverages.items()
        ]
        return [*texts, self.decline.describe(run)] if self.decline else texts


def find_failures(
    net: Generator,
    info: RunInfo,
    history: History,
    step: int,
    site_names: Collection[str] = (),
    class_names: Collection[str] = (),
    *,
    all_classes: bool = False,
) -> Failures:
    """Judges the generator of ``step``: at these sites and classes, or else at all."""
    site_names = site_names or [site.name for site in info.styles]
    scored_step = max((each for each in history.scores if each <= step), default=0)
    scores = history.scores.get(scored_step, Scores(step, {}))
    coverages = {info.sites[rank - 1].name: row.coverage for rank, row in scores.sites.items()}
    covered_sites = [name for name, coverage in coverages.items() if coverage >= _GOOD_COVERAGE]
    low_coverages = {name: x for name, x in coverages.items() if x < _LOW_COVERAGE and name in site_names}
    return Failures(
        find_collapses(net, info, site_names, covered_sites, class_names, all_classes=all_classes),
        low_coverages if scored_step == step else {},
        _find_decline(history, scores),
        info.keeps_variety,
    )


def _find_decline(history: History, scores: Scores) -> Decline | None:
    """Compares the sites that have scored both, and demands twice the standard errors."""
    if history.best_step is None or history.best_step >= scores.step:
        return None
    best_sites = history.scores[history.best_step].sites
    ranks = best_sites.keys() & scores.sites.keys()
    best = Scores(history.best_step, {rank: best_sites[rank] for rank in ranks}).mean
    latest = Scores(scores.step, {rank: scores.sites[rank] for rank in ranks}).mean
    if best is None or latest is None:
        return None
    kid_margin = max((_KID_RATIO - 1) * abs(best.kid), 2 * max(best.kid_error, latest.kid_error))
    coverage_margin = max(_COVERAGE_LOSS, 2 * max(best.coverage_error, latest.coverage_error))
    if latest.kid - best.kid > kid_margin or best.coverage - latest.coverage > coverage_margin:
        return Decline(history.best_step, best, latest)
    return None


def _describe_collapse(collapse: Collapse) -> str:
    names = collapse.class_names
    subject = f"{collapse.site}'s samples"
    if names:
        subject += f" of the {'classes' if names[1:] else 'class'} {join_names(list(map(repr, names)))}"
    return f"{subject} have collapsed: they are nearly one image (which is right only if the real ones are)"
