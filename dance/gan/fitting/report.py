"""The scores of a run over time, at the hub: scores.json, the warnings, and report.html."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from statistics import median

from dance.base.files import write_file
from dance.base.outbox import note_sent
from dance.base.transcript import say
from dance.base.write_text import quote_for_shell
from dance.distributed.members import Members
from dance.gan.attached import AttachedGan
from dance.gan.common.report import PAGE, PICTURE, Page
from dance.gan.common.settings import BEST
from dance.gan.fitting.failures import Failures, find_failures
from dance.gan.fitting.findings import Findings
from dance.gan.fitting.history import HISTORY, History, is_sound
from dance.gan.fitting.known_copies import describe_class_copies, describe_copies, has_copies
from dance.gan.fitting.outputs import draw_class_grid, remove_samples
from dance.gan.fitting.sections import (
    list_finding_sections,
    list_picture_sections,
    list_score_sections,
    make_traffic_section,
)
from dance.gan.fitting.status import MIN_STEP_SHARE
from dance.gan.scores.at_sites.table import Scores, SiteScores
from dance.gan.styled import Generator
from dance.gan.styled.crossing import list_lacking_classes
from dance.gan.styled.runs import RunInfo, SiteInfo

_FULL_STEPS = 4000  # shorter runs give a first look
_MAX_COLOUR = 0.06  # 15 real images reach about half of this
_MIN_SCORED_IMAGES = 50
_MAX_KID_RATIO = 2.0  # of a site to the median of the others


class Traffic:
    """The bytes of a rank's training messages, over all of its processes."""

    def __init__(self, gan: AttachedGan, members: Members) -> None:
        self._gan = gan
        self._notes = members.notes(lasting=True)
        self._earlier = {"bytes_sent": 0, "bytes_received": 0}

    def state_dict(self) -> dict[str, int]:
        stats = self._gan.stats()
        return {name: nbytes + stats[name] for name, nbytes in self._earlier.items()}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        self._earlier = dict(state)

    def publish(self) -> None:
        note = json.dumps(self.state_dict())
        note_sent("status", 0, len(note))
        with suppress(RuntimeError):
            self._notes.set(f"fit/traffic/{self._gan.rank}", note)

    def fetch(self, rank: int) -> dict[str, int]:
        with suppress(ValueError, TypeError, LookupError, OverflowError):  # a site's note may be anything
            counts = json.loads(self._notes.get(f"fit/traffic/{rank}") or "{}")
            return {name: int(counts[name]) for name in self._earlier}
        return {}


def _is_rough(site: SiteInfo) -> bool:
    return 0 < (site.num_scored or 0) < _MIN_SCORED_IMAGES


def format_scores(site: SiteInfo, scores: SiteScores) -> str:
    name = site.name if site.holds_out else f"{site.name}, against its training images"
    text = f"  {name}: " + ", ".join(f"{column} {cell}" for column, cell in scores.format_cells().items())
    if _is_rough(site):
        text += f"; rough, from only {site.num_scored} images"
    return text + ("; warning: samples copy its training images" if has_copies(scores) else "")


def format_ending(run: Path, step: int, failures: Failures, has_scores: bool, copies: bool = False) -> str:
    """Returns the last line of a run."""
    if copies:
        return f"done, but samples copy training images, so none are drawn; look at {run / PAGE}"
    names = ", ".join(failures.failed_sites)
    text = f"done, but the samples of {names} have failed" if names else "done"
    text += f"; look at {run / (PAGE if has_scores or names else PICTURE)}"
    if failures.decline:
        return f"{text}; {failures.decline.describe(run)}"
    if failures.collapses:
        return f"{text}; {failures.remedy}"
    text += f", and draw images with: dance sample {quote_for_shell(run)}"
    return f"{text}; to train on, repeat this command with --steps {max(_FULL_STEPS, 2 * step)}"


class Report:
    def __init__(self, folder: Path, info: RunInfo, history: History | None = None) -> None:
        self._folder = folder
        self._info = info
        self._names = {rank: site.name for rank, site in enumerate(info.sites, 1)}
        self.history = history or History.read(folder, info)
        self.failures = Failures()  # of the latest generator
        self._class_grid = b""

    def inspect(self, net: Generator, step: int, *, is_final: bool) -> None:
        """Takes what the page says of the generator itself."""
        self.failures = find_failures(net, self._info, self.history, step)
        if not is_final:  # a young run covers little
            self.failures = replace(self.failures, low_coverages={})
        if list_lacking_classes(self._info, [site.name for site in self._info.styles]):
            self._class_grid = draw_class_grid(net, self._info)

    def add(self, scores: Scores, findings: Findings | None = None) -> bool:
        """Returns whether their mean KID is the best so far, at the sites that have scored both.

        A generator that copies training images is never the best.
        """
        for rank, row in scores.sites.items():
            if not is_sound(row):
                say(f"warning: {self._names[rank]} has scores that are not finite or absurd; left out")
        scores = Scores(scores.step, {rank: row for rank, row in scores.sites.items() if is_sound(row)})
        best_step = self.history.best_step
        best_sites = {} if best_step is None else self.history.scores[best_step].sites
        ranks = scores.sites.keys() & best_sites.keys()
        judges = [rank for rank in ranks if self._info.sites[rank - 1].holds_out]  # others reward copies
        gains = [best_sites[rank].kid - scores.sites[rank].kid for rank in judges or ranks]
        is_best = sum(gains) >= 0 if gains else bool(scores.sites) and not best_sites
        self.history.scores[scores.step] = scores
        self.history.findings = findings or Findings()
        is_best = is_best and not self.has_copies(scores.step)
        if is_best:
            self.history.best_step = scores.step
        return is_best

    def has_copies(self, step: int) -> bool:
        return bool(describe_copies(self.history, self._info, step))

    def print_scores(self, step_shares: Mapping[int, float], findings: Findings) -> None:
        """Prints the latest scores and their warnings."""
        latest = self.history.scores[max(self.history.scores)]
        for rank, row in latest.sites.items():
            say(format_scores(self._info.sites[rank - 1], row))
        copies = describe_class_copies(findings.class_copies)
        for text in (*copies, *self._list_flaws(latest, step_shares), *self.failures.describe(self._folder)):
            say(f"warning: {text}")

    def write(self, traffic: Traffic, step_shares: Mapping[int, float], findings: Findings) -> None:
        """Writes the scores and the page. A generator that copies training images loses its pictures."""
        latest = self.history.scores[max(self.history.scores)]
        self.history.findings = findings
        counts = {name: traffic.fetch(rank) for rank, name in self._names.items()}
        stored = self.history.store(self._info) | {"traffic": counts}
        write_file(self._folder / HISTORY, json.dumps(stored, indent=2).encode())
        if self.history.best_step and self.has_copies(self.history.best_step):
            remove_samples(self._folder / BEST)
        if self.has_copies(latest.step):
            remove_samples(self._folder)
        sections = [
            *list_picture_sections(self._folder / PICTURE, self._class_grid, self._info),
            *list_score_sections(self.history, self._info),
            *list_finding_sections(findings),
            make_traffic_section(counts, step_shares),
        ]
        warnings = [f"{text}." for text in self._list_flaws(latest, step_shares)]
        if sizes := [f"{site.name} has {site.num_scored}" for site in filter(_is_rough, self._info.sites)]:
            problem = "Some scores rest on too few held-out images, and their coverage is too kind"
            warnings.append(f"{problem}: {', '.join(sizes)}.")
        Page(
            f"dance fit: {self._folder.resolve().name}",
            f"A generator of {self._info.image_size} pixels after {latest.step:,} steps.",
            sections,
            self._list_failures(latest, findings),
            warnings,
            list(self._names.values()),
        ).write(self._folder)

    def _list_failures(self, scores: Scores, findings: Findings) -> list[str]:
        run_name = Path(self._folder.resolve().name)  # The page may be shared, so it has no path.
        texts = [f"This generator has failed: {text}" for text in self.failures.describe(run_name)]
        texts += [
            f"Samples copy training images of {self._names[rank]}. Do not publish this generator; train for "
            "fewer steps, or on more images."
            for rank, row in scores.sites.items()
            if has_copies(row)
        ]
        remedy = "Train a new run without that class, or give it more images."
        return texts + [f"{text}. {remedy}" for text in describe_class_copies(findings.class_copies)]

    def _list_flaws(self, scores: Scores, step_shares: Mapping[int, float]) -> list[str]:
        texts = []
        remedy = self.failures.remedy
        for rank, name in self._names.items():
            row = scores.sites.get(rank)
            other_kids = [other.kid for site, other in scores.sites.items() if site != rank]
            share = step_shares.get(rank, 1.0)
            if share < MIN_STEP_SHARE:
                texts.append(
                    f"{name} is left behind: it has trained in {share:.0%} of the steps; check its link"
                )
            elif (
                row and other_kids and row.kid - 2 * row.kid_error > _MAX_KID_RATIO * abs(median(other_kids))
            ):
                texts.append(f"{name} is left behind: its KID is over twice that of the others; {remedy}")
            if row and (row.colour or 0) > _MAX_COLOUR:
                texts.append(
                    f"{name}'s samples have wrong colours, or lack a kind of stain or background: the "
                    f"score is {row.colour:.2f}, and real images have about 0.01; {remedy}"
                )
        return texts
