"""The run plan that the hub sends to the other parties, and the job that turns it into processes."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from dance.base.records import convert
from dance.errors import DanceError

FIT_SETTINGS = "fit"  # the only key in the settings of `dance fit`


@dataclass(frozen=True, kw_only=True)
class Plan:
    """A run as the hub sees it. It is data: nothing in it is imported, opened or executed."""

    ranks: Sequence[str] = ()
    """The site of each rank. Once a run has started, ranks are only added."""
    withdrawn: Sequence[str] = ()
    settings: Mapping[str, Any] = field(default_factory=dict)
    resumes: bool = False
    started: bool = False
    closed: bool = False
    """Whether the program has formed its process group and cannot regroup."""

    def ranks_of(self, name: str) -> list[int]:
        return [rank for rank, site in enumerate(self.ranks) if site == name]

    def continues(self, before: Plan, name: str) -> bool:
        """Returns whether the processes that the site ``name`` has started for ``before`` can continue."""
        return self.ranks_of(name) == before.ranks_of(name) and self.settings == before.settings

    def describe_command(self) -> str:
        """Returns the remedy for a site that has come with another command than the hub."""
        if FIT_SETTINGS in self.settings:
            return "the hub runs `dance fit`; take part with `dance fit FOLDER --invitation FILE`"
        if self.settings:
            return "the hub runs `dance train`; take part with `dance train --invitation FILE`"
        return "the hub runs `dance join`; take part with `dance join FILE PROGRAM`"

    def line(self) -> bytes:
        return json.dumps(asdict(self)).encode() + b"\n"

    @classmethod
    def parse(cls, line: bytes) -> Plan:
        """Returns the plan of a `line`. Raises DanceError for anything else."""
        try:
            return convert(json.loads(line), cls)
        except ValueError:
            raise DanceError("the run's plan is unreadable; install the same dance at all sites") from None


class Job:
    """The program of `dance join`; `dance fit` and `dance train` have subclasses.

    Args:
        command: The command line of each rank. Without one the ranks run the module that `begin` names.
        environment: The variables of the ranks, apart from torchrun's; None for those of this process.
    """

    restarts = 0
    """How often a rank that the system has killed is restarted."""
    grows = True
    """Whether sites may be added after the start."""
    resumes = False
    earlier: Sequence[str] = ()
    """`Plan.ranks` of the run that is resumed."""
    optional_sites: Sequence[str] = ()
    """Sites that count as withdrawn while they are away, so that nobody waits for them."""
    command: Sequence[str] = ()
    environment: Mapping[str, str] | None = None

    def __init__(self, command: Sequence[str] = (), environment: Mapping[str, str] | None = None) -> None:
        self.command = command
        self.environment = environment

    def num_ranks(self, name: str, invited: int) -> int:
        """Returns the number of processes of a site whose invitation has ``invited`` ranks."""
        return invited

    def settings(self, ranks: Sequence[str]) -> Mapping[str, Any]:
        """Returns, at the hub, the settings that are sent to all sites."""
        return {}

    def check(self, plan: Plan) -> None:
        """Raises ValueError or DanceError if this site cannot, or must not, take part."""
        if plan.settings:
            raise ValueError(plan.describe_command())

    def begin(self, plan: Plan, folder: Path) -> Sequence[str]:
        """Returns ``-m MODULE`` and its arguments for the ranks; ``folder`` is private and temporary."""
        raise NotImplementedError
