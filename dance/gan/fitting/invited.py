"""`dance fit --invitation`: the jobs of the hub, which decides the settings, and of a site."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

from dance.base.files import lock_folder, make_folder
from dance.base.launch import EXIT_INTERRUPTED
from dance.base.transcript import say
from dance.errors import DanceError
from dance.gan.common.ranks import MAX_RESTARTS, write_work
from dance.gan.common.settings import check_accepted
from dance.gan.fitting.config import HUB_SETTINGS, FitConfig
from dance.gan.fitting.consents import Consents
from dance.gan.fitting.folders import read_folders
from dance.gan.fitting.preparing import Work, find_earlier_run, prepare_machine
from dance.gan.fitting.preview import view_site, write_page
from dance.gan.fitting.rank import run_rank
from dance.gan.fitting.sent import locate_record
from dance.gan.styled.runs import RunInfo
from dance.sites import invitation, running
from dance.sites.plan import Job, Plan


def run_invited(config: FitConfig, path: Path, flags: Collection[str], open_log: Callable[[], None]) -> bool:
    """Returns whether the run was interrupted. ``flags`` are the settings that the user has given."""
    party = invitation.read(path)
    if not party.is_hub and not config.folders:
        raise ValueError("a site needs the folder of its images, as in: dance fit photos --invitation FILE")
    if not party.is_hub and config.start_from is not None:
        raise ValueError("--start-from: only the hub has a generator; pass the flag there, and drop it here")
    job = _FitJob(config, party.name, flags)
    make_folder(Path(config.out))
    with lock_folder(Path(config.out), uuid.uuid4().hex) if party.is_hub else nullcontext():
        open_log()
        code = running.run(path, job)
    if config.folders and (record := locate_record(Path(config.out), party.name)).exists():
        say(f"what has left this site: {record}")
    if code not in (0, EXIT_INTERRUPTED):
        raise DanceError("the run has failed here, as the message above says; the same command resumes it")
    return code == EXIT_INTERRUPTED


def _list_served_sites(config: FitConfig, info: RunInfo) -> list[str]:
    """Returns the sites without which a finished run can bring its generator to the others."""
    unserved = Consents.read(Path(config.out), info).list_unserved(info, config.steps)
    return [site.name for site in info.sites if site.name not in unserved] if unserved else []


class _FitJob(Job):
    restarts = MAX_RESTARTS
    grows = False  # the generator has a style for each site

    def __init__(self, config: FitConfig, name: str, flags: Collection[str]) -> None:
        self._flags = flags
        self._config = config
        earlier_run = find_earlier_run(config) if name == invitation.HUB else None
        if earlier_run is not None:
            self.earlier = [name, *(site.name for site in earlier_run.sites)]
            if earlier_run.folders or self.earlier.count(name) != self.num_ranks(name, 1):
                raise ValueError(
                    f"the run in {config.out} had other folders here; give those, or another --out"
                )
            if config.share_generator:
                self.optional_sites = _list_served_sites(config, earlier_run)
        self._folders = read_folders(config, [name] * len(config.folders), earlier_run)
        self._networks = prepare_machine(config)
        if self._folders:
            say(f"how the folder was read, and what leaves this site: {self._write_page(config)}")

    def num_ranks(self, name: str, invited: int) -> int:
        return 1 + len(self._config.folders) if name == invitation.HUB else 1

    def settings(self, ranks: Sequence[str]) -> Mapping[str, Mapping[str, object]]:
        return {"fit": {name: getattr(self._config, name) for name in HUB_SETTINGS}}

    def check(self, plan: Plan) -> None:
        config = self._adopt_settings(plan)
        self._folders = [folder.adopt(config) for folder in self._folders]

    def begin(self, plan: Plan, folder: Path) -> Sequence[str]:
        config = self._adopt_settings(plan)
        gives_scores = config.evaluate and self._config.evaluate
        if self._folders:
            own_choices = {name: getattr(self._config, name) for name in ("masks", "share_generator")}
            self._write_page(replace(config, evaluate=gives_scores, **own_choices))
        if config.masks and not self._config.masks and any(own.index.masks for own in self._folders):
            say("the hub's run has --masks, but this site annotates no samples unless it passes that too")
        if self._config.share_generator and not config.share_generator:
            say("warning: no site gets the generator, unless the hub passes --share-generator too")
        indexes = {own.name: own.index for own in self._folders}
        work = Work(
            config,
            plan.ranks[1:],
            indexes,
            gives_scores,
            self._config.masks,
            self._networks,
            self._config.share_generator,
        )
        return write_work(partial(run_rank, work), folder)

    def _write_page(self, config: FitConfig) -> Path:
        return write_page(config, [view_site(config, folder) for folder in self._folders])

    def _adopt_settings(self, plan: Plan) -> FitConfig:
        """Raises ValueError if the hub's settings are invalid, or contradict a flag of this site."""
        settings = plan.read_settings("fit", HUB_SETTINGS)
        if len(settings) < len(HUB_SETTINGS):
            raise ValueError("the hub has left out settings; install the same version at all sites")
        settings = {name: tuple(x) if isinstance(x, list) else x for name, x in settings.items()}
        if settings["labels"] and not self._config.labels:
            raise ValueError(
                "the hub's run has --labels, so all sites would learn the names of this site's classes; look "
                "at them with --labels --dry-run, and pass --labels here too if they are no patients"
            )
        for name, value in settings.items():
            own_value = getattr(self._config, name)
            is_own_choice = name in ("evaluate", "share_generator") or (name == "masks" and not own_value)
            if name in self._flags and not is_own_choice:
                check_accepted(name, value, own_value)
        config = replace(self._config, **settings)
        config.check()
        return config
