"""`dance fit --invitation`: what a party does with its folder, and which of the hub's settings it refuses."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from dance.base.files import lock_folder, make_folder
from dance.base.transcript import say
from dance.gan.common.invited import Party
from dance.gan.common.settings import check_accepted
from dance.gan.fitting.config import HUB_SETTINGS, FitConfig
from dance.gan.fitting.consents import Consents
from dance.gan.fitting.folders import read_folders
from dance.gan.fitting.preparing import Work, find_earlier_run, prepare_machine
from dance.gan.fitting.preview import write_page
from dance.gan.fitting.rank import run_rank
from dance.gan.fitting.sent import locate_record
from dance.gan.styled.runs import RunInfo
from dance.sites.plan import Plan


def run_invited(config: FitConfig, path: Path, flags: Collection[str], open_log: Callable[[], None]) -> bool:
    """Returns whether the run was interrupted. ``flags`` are the settings that the user has given."""
    party = FitParty(path, config, flags)
    out = Path(config.out)
    make_folder(out)
    with lock_folder(out, uuid.uuid4().hex) if party.invitation.is_hub else nullcontext():
        open_log()
        try:
            return party.take_part()
        finally:
            if config.folders and (record := locate_record(out, party.invitation.name)).exists():
                say(f"what has left this site: {record}")


class FitParty(Party[FitConfig]):
    program = "fit"
    hub_settings = HUB_SETTINGS
    grows = False  # the generator has a style for each site

    def __init__(self, path: Path, config: FitConfig, flags: Collection[str]) -> None:
        super().__init__(path)
        self._flags = flags
        self._config = config
        self.num_hub_ranks = 1 + len(config.folders)
        earlier_run = None
        if self.invitation.is_hub:
            earlier_run = find_earlier_run(config)
        elif not config.folders:
            raise ValueError(
                "a site needs the folder of its images, as in: dance fit photos --invitation FILE"
            )
        elif config.start_from is not None:
            raise ValueError(
                "--start-from: only the hub has a generator; pass the flag there, and drop it here"
            )
        if earlier_run is not None:
            self._resume(earlier_run)
        self._folders = read_folders(config, [self.invitation.name] * len(config.folders), earlier_run)
        self._networks = prepare_machine(config)
        if self._folders:
            say(f"how the folder was read, and what leaves this site: {write_page(config, self._folders)}")

    def _resume(self, info: RunInfo) -> None:
        """A finished run brings its generator to the sites that lack it, without waiting for the others."""
        config = self._config
        names = [site.name for site in info.sites]
        self.earlier = [self.invitation.name, *names]
        if info.folders or self.earlier.count(self.invitation.name) != self.num_hub_ranks:
            raise ValueError(f"the run in {config.out} had other folders here; give those, or another --out")
        if config.share_generator:
            unserved = Consents.read(Path(config.out), info).list_unserved(info, config.steps)
            self.optional_sites = [name for name in names if name not in unserved] if unserved else []

    def list_settings(self, ranks: Sequence[str]) -> Mapping[str, Any]:
        return vars(self._config)

    def follow(self, settings: Mapping[str, Any]) -> FitConfig:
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

    def make_work(self, config: FitConfig, plan: Plan) -> Callable[[], None]:
        own = self._config
        folders = [folder.adopt(config) for folder in self._folders]
        gives_scores = config.evaluate and own.evaluate
        if folders:
            choices = replace(
                config, evaluate=gives_scores, masks=own.masks, share_generator=own.share_generator
            )
            write_page(choices, folders)
        if config.masks and not own.masks and any(folder.index.masks for folder in folders):
            say("the hub's run has --masks, but this site annotates no samples unless it passes that too")
        if own.share_generator and not config.share_generator:
            say("warning: no site gets the generator, unless the hub passes --share-generator too")
        indexes = {folder.name: folder.index for folder in folders}
        work = Work(
            config, plan.ranks[1:], indexes, gives_scores, own.masks, self._networks, own.share_generator
        )
        return partial(run_rank, work)
