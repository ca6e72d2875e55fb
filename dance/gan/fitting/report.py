"""The scores of a run over time, at the hub: scores.json, the warnings, and report.html."""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from statistics import median

from dance.base import charts
from dance.base.files import write_file
from dance.data.reading import reading
from dance.distributed.members import Members
from dance.gan.attached import AttachedGan
from dance.gan.attached.evaluation.scores import Scores, SiteScores
from dance.gan.common.copies import estimate_share_error
from dance.gan.common.page import assign_css_classes, load_template
from dance.gan.fitting.findings import ClassCopies, Findings
from dance.gan.fitting.status import MIN_STEP_SHARE
from dance.gan.fitting.terminal import say
from dance.gan.styled.runs import RunInfo, SiteInfo

PAGE = "report.html"
PICTURE = "samples.png"
HISTORY = "scores.json"
_MAX_COPIES = 0.05
_MAX_SCORE = 100.0  # the KID of normalized features is at most 16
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
        with suppress(RuntimeError):
            self._notes.set(f"fit/traffic/{self._gan.rank}", json.dumps(self.state_dict()))

    def fetch(self, rank: int) -> dict[str, int]:
        with suppress(ValueError, TypeError, LookupError, OverflowError):  # a site's note may be anything
            counts = json.loads(self._notes.get(f"fit/traffic/{rank}") or "{}")
            return {name: int(counts[name]) for name in self._earlier}
        return {}


def format_scores(site: SiteInfo, scores: SiteScores) -> str:
    name = site.name if site.holds_out else f"{site.name}, against its training images"
    text = f"  {name}: " + ", ".join(f"{column} {cell}" for column, cell in scores.format_cells().items())
    if 0 < (site.num_scored or 0) < _MIN_SCORED_IMAGES:
        text += f"; rough, from only {site.num_scored} images"
    return text + ("; warning: samples copy its training images" if _has_copies(scores) else "")


def list_copy_warnings(rows: Sequence[ClassCopies]) -> list[str]:
    return [
        f"{row.share:.0%} of {row.site}'s samples of the class {row.class_name!r} copy its training images"
        for row in rows
        if row.share - 2 * estimate_share_error(row.share, row.count) > _MAX_COPIES
    ]


def _is_sound(scores: SiteScores) -> bool:
    return all(value is None or abs(value) <= _MAX_SCORE for value in asdict(scores).values())


def _has_copies(scores: SiteScores) -> bool:
    return (scores.copies or 0) - 2 * (scores.copies_error or 0) > _MAX_COPIES


class Report:
    def __init__(self, folder: Path, info: RunInfo) -> None:
        self._folder = folder
        self._info = info
        self._names = {rank: site.name for rank, site in enumerate(info.sites, 1)}
        self._history: dict[int, Scores] = {}  # by step
        self._best_step: int | None = None
        if (folder / HISTORY).exists():
            with reading(folder / HISTORY, "restore or remove it"):
                stored = json.loads((folder / HISTORY).read_bytes())
                self._best_step = stored["best_step"]
                for step, rows in stored["scores"].items():
                    sites = {info.find_site(name) + 1: SiteScores(**row) for name, row in rows.items()}
                    sound_sites = {rank: row for rank, row in sites.items() if _is_sound(row)}
                    self._history[int(step)] = Scores(int(step), sound_sites)

    def add(self, scores: Scores) -> bool:
        """Returns whether their mean KID is the best so far, at the sites that have scored both."""
        for rank, row in scores.sites.items():
            if not _is_sound(row):
                say(f"warning: {self._names[rank]} has scores that are not finite or absurd; left out")
        scores = Scores(scores.step, {rank: row for rank, row in scores.sites.items() if _is_sound(row)})
        best_sites = {} if self._best_step is None else self._history[self._best_step].sites
        ranks = scores.sites.keys() & best_sites.keys()
        judges = [rank for rank in ranks if self._info.sites[rank - 1].holds_out]  # others reward copies
        gains = [best_sites[rank].kid - scores.sites[rank].kid for rank in judges or ranks]
        is_best = sum(gains) >= 0 if gains else bool(scores.sites) and not best_sites
        self._history[scores.step] = scores
        if is_best:
            self._best_step = scores.step
        return is_best

    def print_scores(self, step_shares: Mapping[int, float], findings: Findings) -> None:
        """Prints the latest scores and their warnings."""
        latest = self._history[max(self._history)]
        for rank, row in latest.sites.items():
            say(format_scores(self._info.sites[rank - 1], row))
        for text in (*list_copy_warnings(findings.class_copies), *self._list_flaws(latest, step_shares)):
            say(f"warning: {text}")

    def write(self, traffic: Traffic, step_shares: Mapping[int, float], findings: Findings) -> None:
        """Writes the scores and the page."""
        latest = self._history[max(self._history)]
        rows = {
            step: {self._names[rank]: asdict(row) for rank, row in scores.sites.items()}
            for step, scores in self._history.items()
        }
        counts = {name: traffic.fetch(rank) for rank, name in self._names.items()}
        stored = {
            "best_step": self._best_step,
            "scores": rows,
            "traffic": counts,
            "findings": asdict(findings),
        }
        write_file(self._folder / HISTORY, json.dumps(stored, indent=2).encode())
        page = load_template(Path(__file__).with_name("report.html.jinja")).render(
            stored,
            title=f"dance fit: {self._folder.resolve().name}",
            lead=f"A generator of {self._info.image_size} pixels after {latest.step:,} steps.",
            sites=self._info.sites,
            latest=latest,
            findings=findings,
            class_copies=list_copy_warnings(findings.class_copies),
            flaws=self._list_flaws(latest, step_shares),
            rough_sites=[
                site for site in self._info.sites if 0 < (site.num_scored or 0) < _MIN_SCORED_IMAGES
            ],
            copied=[self._names[rank] for rank, row in latest.sites.items() if _has_copies(row)],
            step_shares=step_shares,
            colours=assign_css_classes(self._names.values()),
            picture=base64.b64encode((self._folder / PICTURE).read_bytes()).decode(),
            draw_chart=self._draw_chart,
        )
        write_file(self._folder / PAGE, page.encode())

    def _list_flaws(self, scores: Scores, step_shares: Mapping[int, float]) -> list[str]:
        texts = []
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
                texts.append(
                    f"{name} is left behind: its KID is over twice that of the others; try more --steps"
                )
            if row and (row.colour or 0) > _MAX_COLOUR:
                texts.append(
                    f"{name}'s samples have wrong colours, or lack a kind of stain or background: the "
                    f"score is {row.colour:.2f}, and real images have about 0.01; try more --steps"
                )
        return texts

    def _draw_chart(self, score: str, title: str) -> str:
        curves = []
        for rank, name in self._names.items():
            points = []
            for step, scores in sorted(self._history.items()):
                value = getattr(scores.sites.get(rank), score, None)
                if value is not None and math.isfinite(value):
                    error = getattr(scores.sites[rank], f"{score}_error", 0.0)
                    points.append((step, value, value - error, value + error))
            if points:
                x, mean, low, high = zip(*points, strict=True)
                curves.append(charts.Curve(label=name, x=x, mean=mean, low=low, high=high, seeds=2))
        return charts.chart(curves, assign_css_classes(self._names.values()), x_title="step", y_title=title)
