"""`--invitation` of `dance fit` and `dance train`: the hub decides the settings, which travel as data.

This module must not import torch: a command first sets variables that torch reads on import.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar

from dance.base.launch import EXIT_INTERRUPTED
from dance.errors import DanceError
from dance.gan.common.ranks import BEGUN_FILE, MAX_RESTARTS, Work, write_work
from dance.sites import invitation, running
from dance.sites.plan import Job, Plan


class Party[Config](Job, ABC):
    """The hub or a site, by the invitation in ``path``. A site has one rank, whatever that allows.

    Attributes:
        program: The name of the command, which all parties must run.
        hub_settings: The only settings that a site takes from the hub. None of them may be a path.
    """

    program: ClassVar[str]
    hub_settings: ClassVar[Collection[str]]
    restarts = MAX_RESTARTS
    num_hub_ranks = 1

    def __init__(self, path: Path) -> None:
        self._path = path
        self.invitation = invitation.read(path)

    @abstractmethod
    def list_settings(self, ranks: Sequence[str]) -> Mapping[str, Any]:
        """At the hub, returns all settings of a run that has these sites."""

    @abstractmethod
    def follow(self, settings: Mapping[str, Any]) -> Config:
        """Returns this party's config under the hub's settings. Raises an error if it refuses them."""

    @abstractmethod
    def make_work(self, config: Config, plan: Plan) -> Work:
        """Returns what each rank of this party does. It is called again if the plan changes."""

    def num_ranks(self, name: str, invited: int) -> int:
        return self.num_hub_ranks if name == invitation.HUB else 1

    def settings(self, ranks: Sequence[str]) -> Mapping[str, Mapping[str, Any]]:
        settings = self.list_settings(ranks)
        return {self.program: {name: value for name, value in settings.items() if name in self.hub_settings}}

    def config_for(self, plan: Plan) -> Config:
        return self.follow(plan.read_settings(self.program, self.hub_settings))

    def check(self, plan: Plan) -> None:
        self.config_for(plan)

    def begin(self, plan: Plan, folder: Path) -> Sequence[str]:
        return write_work(self.make_work(self.config_for(plan), plan), folder)

    def awaits_hub(self, folder: Path) -> bool:
        return (folder / BEGUN_FILE).exists()

    def take_part(self, wait_s: float = running.WAIT_S) -> bool:
        """Runs this party's ranks, and returns whether they were interrupted."""
        code = running.run(self._path, self, wait_s=wait_s)
        if code not in (0, EXIT_INTERRUPTED):
            raise DanceError("the run has failed here, as the message above says")
        return code == EXIT_INTERRUPTED
