"""What happens between epochs: a line, the hub's generator and picture, and now and then the scores."""

from __future__ import annotations

import copy
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from dance.base import progress
from dance.base.transcript import say
from dance.distributed.members import Members, Notes
from dance.errors import PeerError
from dance.gan.attached import AttachedGan
from dance.gan.common.ranks import note_begun
from dance.gan.common.settings import BEST
from dance.gan.fitting.annotating import Annotator
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.outputs import export_generator, remove_samples, save_generator
from dance.gan.fitting.report import Traffic, format_ending
from dance.gan.fitting.scoring import HubScoring, SiteScoring
from dance.gan.fitting.site import Site
from dance.gan.fitting.status import describe_sites
from dance.gan.styled import Generator
from dance.gan.styled.runs import WEIGHTS, RunInfo

_EVALUATION_STEPS = 400


class Progress:
    """Leaving its block ends the run with scores and an export, or after an error just saves."""

    def __init__(
        self,
        gan: AttachedGan,
        config: FitConfig,
        info: RunInfo,
        average: Generator,
        site: Site | None,
        annotator: Annotator | None,
        members: Members,
    ) -> None:
        self._gan = gan
        self._config = config
        self._info = info
        self._average = average
        self._site = site
        self._members = members
        self._out = Path(config.out)
        traffic = Traffic(gan, members)
        self._scoring = (
            HubScoring(gan, config, info, average, traffic, partial(self._save, self._out / BEST))
            if site is None
            else SiteScoring(gan, config, info, site, annotator, traffic)
        )
        self._shows_steps = site is None or config.invitation is not None  # once for each terminal
        self._steps = progress.Progress("fit", config.steps, done=gan.step)
        self._bar = ExitStack()
        self._has_stepped = False
        gan.register_for_checkpointing(traffic=traffic)
        if site is None and gan.step == 0 and (self._out / WEIGHTS).exists():
            raise ValueError(
                f"{self._out} has a generator, but no checkpoints; restore them, or choose another --out"
            )

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self._bar.close()
        if self._site is None and self._gan.step > 0:
            self._save(self._out)
        if error_type is not None:
            return
        if self._site is None:
            self._finish_at_hub()
        else:
            self._finish_at_site()

    def _finish_at_hub(self) -> None:
        scoring = self._scoring
        assert isinstance(scoring, HubScoring)
        scoring.finish()
        export_generator(self._out)
        say(
            format_ending(
                self._out, self._gan.step, scoring.failures, self._config.evaluate, scoring.has_copies
            )
        )

    def _finish_at_site(self) -> None:
        notes = self._members.notes()  # at the hub's present store, which may be a restarted one
        self._scoring.finish()
        if self._members.is_cut_off() or 0 in self._members.lost() or not _is_reachable(notes):
            raise PeerError(
                "the hub was lost after the last step; if it has not said 'done', "
                "run the same commands again, at the hub and at all sites"
            )

    def end_step(self) -> None:
        if not self._has_stepped:
            self._begin()
        if self._shows_steps:
            self._steps.update(self._gan.step, note=self._describe_step())

    def _begin(self) -> None:
        """The first step says little about the speed, so the timing begins after it."""
        self._has_stepped = True
        note_begun()
        if self._shows_steps:
            steps = progress.Progress("fit", self._config.steps, done=self._gan.step, report=say)
            self._steps = self._bar.enter_context(steps)

    def end_epoch(self) -> None:
        step = self._gan.step
        if step == 1 < self._config.steps:
            return
        if self._site is None:
            self._save(self._out)
        else:
            self._site.record.write()
        if self._shows_steps:
            self._print_line()
        if step % _EVALUATION_STEPS == 0 and step < self._config.steps:
            self._scoring.score()

    def _describe_step(self) -> str:
        return f"step {self._gan.step} of {self._config.steps}"

    def _print_line(self) -> None:
        self._steps.done = self._gan.step
        stats = self._gan.stats()
        sites = describe_sites([site.name for site in self._info.sites], stats["nodes"], stats["step_shares"])
        say(f"{self._steps.describe(self._describe_step())}; {sites}")

    def _save(self, folder: Path) -> None:
        save_generator(folder, copy.deepcopy(self._average).cpu(), self._info, self._gan.step)
        assert isinstance(self._scoring, HubScoring)
        if self._scoring.has_copies:
            remove_samples(folder)


def _is_reachable(notes: Notes) -> bool:
    try:
        notes.get("any")
    except RuntimeError:
        return False
    return True
