"""All that the hub asks of the sites between epochs: scores, and at the end masks and tests of its students.

Hub and sites must make the same calls of `gan.evaluate` and `gan.ask`, so the two classes mirror each other.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import cycle, islice
from pathlib import Path

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from dance.base.transcript import say
from dance.gan.attached import AttachedGan
from dance.gan.common.report import PAGE
from dance.gan.fitting.annotating import Annotations, Annotator, annotate_at_hub, annotate_at_site
from dance.gan.fitting.class_copies import CopyTest, add_copies, draw_thumbnails, read_copies
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.failures import Failures
from dance.gan.fitting.findings import Findings
from dance.gan.fitting.known_copies import describe_class_copies
from dance.gan.fitting.lessons import Answer, School, read_lessons, take_exam
from dance.gan.fitting.questions import Respondent
from dance.gan.fitting.report import Report, Traffic, format_scores
from dance.gan.fitting.sharing import Receiver, Sender
from dance.gan.fitting.site import Site
from dance.gan.scores.at_sites.table import Scores, SiteScores
from dance.gan.scores.distances import MIN_IMAGES
from dance.gan.styled import Generator
from dance.gan.styled.pairs import Pairs
from dance.gan.styled.runs import RunInfo
from dance.gan.styled.students import Symmetry

_SAMPLES = 150


def _has_lessons(config: FitConfig, info: RunInfo) -> bool:
    return config.evaluate and (config.masks or len(info.class_names) > 1)


def _shares_generator(config: FitConfig) -> bool:
    return config.share_generator and config.invitation is not None


class HubScoring:
    def __init__(
        self,
        gan: AttachedGan,
        config: FitConfig,
        info: RunInfo,
        average: Generator,
        traffic: Traffic,
        save_best: Callable[[], None],
    ) -> None:
        self._gan = gan
        self._config = config
        self._info = info
        self._average = average
        self._traffic = traffic
        self._save_best = save_best
        self._findings = Findings()
        self._report = Report(Path(config.out), info)
        history = self._report.history
        self._earlier_findings = history.findings if gan.step in history.scores else Findings()
        self._earlier_step = gan.step
        self._sender = Sender(gan, Path(config.out), info) if _shares_generator(config) else None

    @property
    def failures(self) -> Failures:
        return self._report.failures

    @property
    def has_copies(self) -> bool:
        return self._report.has_copies(self._gan.step)

    def score(self) -> None:
        """Without scores, the hub can still see a collapse."""
        report = self._report
        step = self._gan.step
        if self._sender is not None:
            self._sender.agree()
        sites = dict(report.history.scores.get(step, Scores(step, {})).sites)  # if a finished run is repeated
        if self._config.evaluate:
            sites |= self._ask_for_scores().sites
        if report.add(Scores(step, sites), self._findings) and self._config.evaluate:
            self._save_best()
        report.inspect(self._average, step, is_final=step >= self._config.steps)
        report.print_scores(self._gan.stats()["step_shares"], self._findings)
        self._write_report()

    def _ask_for_scores(self) -> Scores:
        scores = self._gan.evaluate(None, generator=self._average, count=_SAMPLES)
        if self._info.class_names:
            answers = self._gan.ask(lambda rank: draw_thumbnails(self._average, self._info, rank))
            rows = self._findings.class_copies = read_copies(self._info, answers)
            sites = {
                rank: add_copies(row, self._info.sites[rank - 1], rows) for rank, row in scores.sites.items()
            }
            scores = Scores(scores.step, sites)
        return scores

    def _write_report(self) -> None:
        """A run without scores gets a page only if it fails, and renews that page if it recovers."""
        has_failed_before = self._report.history.best_step is None and Path(self._config.out, PAGE).exists()
        if self._config.evaluate or self.failures.failed_sites or has_failed_before:
            self._report.write(self._traffic, self._gan.stats()["step_shares"], self._findings)

    def finish(self) -> None:
        config, info = self._config, self._info
        self.score()
        annotations = (
            annotate_at_hub(self._gan, config, info, self._average) if config.masks else Annotations()
        )
        if config.masks or _has_lessons(config, info):
            self._teach(annotations)
        self._findings.areas = annotations.list_areas(info)
        if self._gan.step == self._earlier_step:
            present_sites = [info.sites[rank - 1].name for rank in self._gan.stats()["nodes"] if rank]
            self._findings = self._findings.complete(self._earlier_findings, present_sites)
        self._report_findings()
        if self._sender is not None:
            self._sender.deliver(self._report.history)

    def _teach(self, annotations: Annotations) -> None:
        config, info = self._config, self._info
        school = School(config, info, self._average, annotations)
        if _has_lessons(config, info):
            say("testing whether the samples teach")
            self._findings.lessons = read_lessons(
                info, self._gan.ask(school.make_question), annotations.legend
            )
        if school.segmenter is not None:
            symmetry = Symmetry(config.mirror, config.turn)
            masks, legend = annotations.masks, annotations.legend
            pairs = Pairs(info, self._gan.step, self._average, masks, school.segmenter, symmetry, legend)
            pairs.keep_earlier_masks(Path(config.out)).save(Path(config.out))
        elif config.masks:
            say("warning: no site has annotated samples; a site that has masks must pass --masks too")

    def _report_findings(self) -> None:
        for area in self._findings.areas:
            real = "" if area.real is None else f", and {area.real:.1%} of its real images"
            text = f"{area.site}: {area.class_name} covers {area.generated:.1%} of the samples{real}"
            say(f"warning: {text}; {self.failures.remedy}" if area.has_faded else f"  {text}")
        for lesson in self._findings.lessons:
            say(f"  {lesson.conclude()}")
        self._write_report()


class SiteScoring:
    """A site prints its own results, unless the hub does so on the same terminal."""

    def __init__(
        self,
        gan: AttachedGan,
        config: FitConfig,
        info: RunInfo,
        site: Site,
        annotator: Annotator | None,
        traffic: Traffic,
    ) -> None:
        self._gan = gan
        self._config = config
        self._info = info
        self._site = site
        self._annotator = annotator
        self._traffic = traffic
        self._respondent = Respondent(gan, info, site.record)
        self._copy_test = CopyTest(site, info)
        self._copies: list[float] | None = None
        self._prints = config.invitation is not None or not config.share_scores
        self._receiver = None
        if _shares_generator(config):
            self._receiver = Receiver(gan, self._respondent, Path(config.out), info, site, traffic)

    def score(self) -> None:
        if self._receiver is not None:
            self._receiver.agree()
        self._traffic.publish()
        if not self._config.evaluate:
            return
        scores = self._evaluate()
        self._copies = None
        if self._info.class_names:
            self._respondent.answer("copies", self._test_for_copies)
        if scores is not None and self._prints:
            site_info = self._info.sites[self._site.number]
            rows = read_copies(self._info, {self._gan.rank: self._copies})
            say(format_scores(site_info, add_copies(scores, site_info, rows)))
            for text in describe_class_copies(rows):
                say(f"warning: {text}")

    def _evaluate(self) -> SiteScores | None:
        """Without `share_scores`, neither the labels nor the batches nor the noise depend on the images."""
        site = self._site
        train = None if self._info.class_names else site.copy_sources
        if self._config.share_scores or site.held_out is None:
            return self._gan.evaluate(site.held_out, site.make_inputs, train=train, count=_SAMPLES).own
        names = self._info.sites[site.number].class_names
        classes = cycle([self._info.class_names.index(name) for name in names] or [0])
        rng = torch.Generator().manual_seed(site.number)

        def make_inputs(_: object) -> tuple[Tensor, Tensor, Tensor]:
            labels = torch.tensor(list(islice(classes, MIN_IMAGES)))
            return site.make_inputs([labels, labels], rng)

        batches = DataLoader(site.held_out, MIN_IMAGES)
        return self._gan.evaluate(batches, make_inputs, train=train, count=_SAMPLES, share=False).own

    def finish(self) -> None:
        self.score()
        if self._config.masks:
            annotate_at_site(self._respondent, self._config, self._info, self._annotator)
        if _has_lessons(self._config, self._info):
            self._respondent.answer("lessons", self._take_exam)
        if self._receiver is not None:
            self._receiver.deliver()

    def _test_for_copies(self, thumbnails: object) -> list[float] | None:
        self._copies = self._copy_test.measure(thumbnails)
        return self._copies if self._config.share_scores else None

    def _take_exam(self, question: object) -> Answer | None:
        answer, legend = take_exam(question, self._site, self._annotator, self._config, self._info)
        for lesson in read_lessons(self._info, {self._gan.rank: answer}, legend) if self._prints else ():
            say(f"  {lesson.conclude()}")
        return answer if answer and self._config.share_scores else None
