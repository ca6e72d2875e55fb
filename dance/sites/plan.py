"""The run plan that the hub sends to the other parties, and the job that turns it into processes."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from dance.base.records import convert
from dance.errors import DanceError

# How a site takes part, by the hub's program.
_COMMANDS = {
    "fit": "dance fit FOLDER --invitation FILE",
    "train": "dance train --invitation FILE",
    "join": "dance join FILE PROGRAM",
}


@dataclass(frozen=True, kw_only=True)
class Plan:
    """A run as the hub sees it. It is data: nothing in it is imported, opened or executed."""

    ranks: Sequence[str] = ()
    """The site of each rank. Once a run has started, ranks are only added."""
    withdrawn: Sequence[str] = ()
    settings: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """Those of `dance fit` under the key "fit", or those of `dance train` under "train"."""
    resumes: bool = False
    started: bool = False
    closed: bool = False
    """Whether the program has formed its process group and cannot regroup."""
    stopped: bool = False
    """Whether Ctrl-C or another signal has stopped the hub."""

    def ranks_of(self, name: str) -> list[int]:
        return [rank for rank, site in enumerate(self.ranks) if site == name]

    def continues(self, before: Plan, name: str) -> bool:
        """Returns whether the processes that the site ``name`` has started for ``before`` can continue."""
        return self.ranks_of(name) == before.ranks_of(name) and self.settings == before.settings

    def read_settings(self, program: str, allowed_names: Collection[str]) -> Mapping[str, Any]:
        """Returns the hub's settings. Raises ValueError if it runs another program, or sends other names."""
        hub_program = next(filter(self.settings.__contains__, _COMMANDS), "join")
        if hub_program != program:
            raise ValueError(f"the hub runs `dance {hub_program}`; take part with `{_COMMANDS[hub_program]}`")
        settings = self.settings.get(program, {})
        for name in settings:
            if name not in allowed_names:
                raise ValueError(f"the hub has sent {name!r}, which sites refuse; compare the versions")
        return settings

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
    """The program of `dance join`; `dance fit` and `dance train` share a subclass.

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

    def settings(self, ranks: Sequence[str]) -> Mapping[str, Mapping[str, Any]]:
        """Returns, at the hub, the settings that are sent to all sites."""
        return {}

    def check(self, plan: Plan) -> None:
        """Raises ValueError or DanceError if this site cannot, or must not, take part."""
        plan.read_settings("join", ())

    def awaits_hub(self, folder: Path) -> bool:
        """Returns whether this site stays after the hub was stopped; ``folder`` is that of `begin`."""
        return True

    def begin(self, plan: Plan, folder: Path) -> Sequence[str]:
        """Returns ``-m MODULE`` and its arguments for the ranks; ``folder`` is private and temporary."""
        raise NotImplementedError
