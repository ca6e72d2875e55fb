"""Messages between nodes, over a process group or over simulated links.

Gossip and the GAN algorithms send packets of several kinds to chosen peers, in phases that begin and end
together, and run the same code on a simulated network. The collectives in `dance.distributed` have another
transport (`gloo/`): there all ranks make one call, large tensors stream in chunks while they are
encoded, and several calls run at once. Neither needs the other's features, so neither is built on the other;
both count bytes and measure links in the same way (`traffic.py`).

The ``kind`` of a message names its purpose. One process may simulate several nodes.

    message, process_group, simulated   the interface `Exchange`, and its two implementations
    channels, frames, endpoint          byte messages of any length over gloo
    emulated                            a modelled link under the real connections of gloo
    traffic, probes                     the counts of bytes, and the timing of some messages
"""

from typing import TYPE_CHECKING

from dance.base.lazy import offer_lazily
from dance.errors import needed_by

with needed_by(__name__):
    from dance.distributed.exchange.channels import REQUEST_AND_REPLY as REQUEST_AND_REPLY
    from dance.distributed.exchange.channels import Cadence as Cadence
    from dance.distributed.exchange.channels import Channels as Channels
    from dance.distributed.exchange.message import Exchange, Expected, Message
    from dance.distributed.exchange.traffic import Count as Count
    from dance.distributed.exchange.traffic import Meters as Meters
    from dance.distributed.exchange.traffic import Traffic
    from dance.distributed.exchange.traffic import raw_nbytes as raw_nbytes

# `gan.attach` needs only `Channels`.
if TYPE_CHECKING:
    from dance.distributed.exchange.emulated import EmulatedLink as EmulatedLink
    from dance.distributed.exchange.process_group import ProcessGroupExchange
    from dance.distributed.exchange.simulated import Flow as Flow
    from dance.distributed.exchange.simulated import SimulatedExchange
else:
    __getattr__, __dir__ = offer_lazily(
        __name__,
        {
            "emulated": ["EmulatedLink"],
            "process_group": ["ProcessGroupExchange"],
            "simulated": ["Flow", "SimulatedExchange"],
        },
    )

__all__ = [
    "Exchange",
    "Expected",
    "Message",
    "ProcessGroupExchange",
    "SimulatedExchange",
    "Traffic",
]
