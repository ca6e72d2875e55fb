"""What a process knows of its run when the training begins."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from dance.distributed.members import Members
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.data.node_data import RunData
from dance.gan.builtin.meeting import RunMeeting
from dance.gan.builtin.output.reports import Output
from dance.gan.builtin.output.usage import Usage
from dance.gan.builtin.stopping import Stop


@dataclass(kw_only=True)
class Session:
    """One launch of a run, in this process.

    Attributes:
        config: The final settings.
        data: The images.
        run_id: Is equal at all nodes, and stays when the run is resumed.
        stop: Says whether any node was asked to stop.
        usage: The traffic and the training time of this process.
        output: Writes the results; None unless this process has node 0.
        meeting: Connects the processes; None if this one has all nodes.
        rounds_done: The rounds after which this process has ended.
    """

    config: RunConfig
    data: RunData
    run_id: str
    stop: Stop
    usage: Usage
    output: Output | None = None
    meeting: RunMeeting | None = None
    rounds_done: int = 0

    @property
    def node(self) -> int:
        """The first node of this process."""
        return HUB if self.meeting is None else self.meeting.node

    @property
    def nodes(self) -> list[int]:
        """All nodes of this process."""
        return list(range(self.config.num_nodes)) if self.meeting is None else [self.meeting.node]

    @property
    def members(self) -> Members | None:
        return None if self.meeting is None else self.meeting.members

    @property
    def checkpoints(self) -> Path:
        """The folder for `attach`. A site may still have the checkpoints of other runs beside it."""
        return self.config.folder / "checkpoints" / self.run_id
