"""The description of a program, which is stored with its results."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal


@dataclass(frozen=True)
class Launch:
    """One start of ``command``, which is the path of a script and its arguments.

    Attributes:
        launcher: "torchrun" and "srun" set their variables. "nodes" are started one by one, at a store that
            outlives the launch. "python" is a script by itself, and "fresh" one in a new interpreter.
        environment: Further variables.
        killed: The ranks that are killed or stopped by a signal, or fail for that reason.
        absent: The ranks that are not started.
    """

    command: list[str]
    ranks: int = 1
    launcher: Literal["torchrun", "srun", "nodes", "python", "fresh"] = "torchrun"
    environment: dict[str, str] = field(default_factory=dict)
    killed: list[int] = field(default_factory=list)
    absent: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class Program:
    """Launches that follow each other in one folder.

    Attributes:
        stored: Launches that only the release runs. Later versions begin with the files that these have left.
        quantities: The names of those to record; None for all but "printed".
        is_slow: Whether it takes more than about ten seconds.
    """

    launches: list[Launch]
    stored: list[Launch] = field(default_factory=list)
    quantities: list[str] | None = None
    is_slow: bool = False

    @classmethod
    def from_dict(cls, fields: dict[str, Any]) -> Program:
        launches = [Launch(**launch) for launch in fields["launches"]]
        stored = [Launch(**launch) for launch in fields["stored"]]
        return cls(launches, stored, fields["quantities"], fields["is_slow"])
