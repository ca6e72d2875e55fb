"""What a process knows of its run when the first round begins."""

from __future__ import annotations

from dataclasses import dataclass

from dance.distributed.exchange import Exchange, SimulatedExchange
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.node_data import RunData
from dance.gan.builtin.session.rendezvous import Rendezvous
from dance.gan.builtin.session.resuming import Start
from dance.gan.builtin.session.stopping import Stop


@dataclass(frozen=True, kw_only=True)
class Session:
    """One launch of a run, in this process.

    Attributes:
        config: The final settings.
        data: The images.
        exchange: Delivers messages, and knows which nodes are in this process.
        stop: Receives requests to stop, and carries the reason of a failure to the other nodes.
        id: Is equal in all processes of the launch.
        start: The checkpoint to resume, or None.
        rendezvous: Tracks the members of a run that survives lost nodes.
        offline_name: The name of a node that trains alone, by a plan in a file. Its samples are not scored,
            as it has no test images, and it sends nothing.
    """

    config: RunConfig
    data: RunData
    exchange: Exchange
    stop: Stop
    id: str
    start: Start | None = None
    rendezvous: Rendezvous | None = None
    offline_name: str | None = None

    @property
    def has_all_nodes(self) -> bool:
        return len(self.exchange.nodes) == self.exchange.num_nodes

    def begin_round(self, round_index: int) -> None:
        """Tells a simulation the round, on which its times of `--compute` depend."""
        if isinstance(self.exchange, SimulatedExchange):
            self.exchange.round = round_index
