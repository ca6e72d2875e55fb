"""Collectives like those of torch.distributed, compressed by a codec (docs/collectives.md).

    import dance.distributed as dd
    dd.all_reduce(gradient, codec="int8")

ARCHITECTURE.md follows that call through this package:

    collectives, gathers, pairwise  the public collectives; `arguments` has their checks
    work, stats                     the handle of an asynchronous call, and the public statistics
    engine                          executes a call
    transports                      move its data
    groups, devices                 process groups, and copies between GPU and host
    exchange, members, recovery     messages between nodes, the live nodes, and repairs after a loss

CONTRIBUTING.md says what a new collective needs.

Terms:

- The *executor* runs a request: it chooses the codecs and the transport, and makes the buffers.
- A *bundle* is a set of input tensors that share a codec, and are encoded as one vector.
- A *buffer* supplies such a vector to a transport, with its codec and residual, and takes the result.
- A *span* is a range (start, stop) of a vector's elements, and a *chunk* is a span that is sent as one
  packet.
- A *shard* is one rank's part of a vector.
- A call has one or two *phases*, in each of which every rank waits for its peers once.
- A call is *direct* if torch's own collective executes it, uncompressed.
- A call is *enqueued* if the host does not wait for the GPU, as with NCCL.
- A request is *compressible* unless it reduces by another operation than SUM or AVG.
- If the ranks form sites, a call has *two levels*: within each site, and between the sites.
- *Lane* j is the group of the j-th ranks of all sites. The lanes divide the traffic between sites.
- In a *star* network all traffic passes through rank 0's machine.
- A *spike* is an input that is far larger than the recent ones.
"""

from typing import TYPE_CHECKING

from dance.errors import needed_by

with needed_by(__name__):
    import torch.distributed

    from dance.distributed.collectives import (
        all_reduce,
        all_reduce_coalesced,
        reduce_scatter_tensor,
    )
    from dance.distributed.engine.call_stats import CallStats
    from dance.distributed.gathers import all_gather, all_gather_into_tensor, broadcast
    from dance.distributed.pairwise import all_to_all_single, neighbor_exchange
    from dance.distributed.stats import links, policy, probe, report, stats
    from dance.distributed.work import Work

# The names in torch 2.13, which has the older ones too.
all_gather_single = all_gather_into_tensor
reduce_scatter_single = reduce_scatter_tensor

__all__ = [
    "CallStats",
    "Work",
    "all_gather",
    "all_gather_into_tensor",
    "all_gather_single",
    "all_reduce",
    "all_reduce_coalesced",
    "all_to_all_single",
    "broadcast",
    "links",
    "neighbor_exchange",
    "policy",
    "probe",
    "reduce_scatter_single",
    "reduce_scatter_tensor",
    "report",
    "stats",
]


def __dir__() -> list[str]:
    return sorted(__all__)


if not TYPE_CHECKING:  # with this a type checker would accept any name

    def __getattr__(name: str) -> object:
        """Names the alternative to a collective of torch that is missing here."""
        if name.startswith("_") or not callable(getattr(torch.distributed, name, None)):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        alternatives = {"reduce_scatter": "reduce_scatter_tensor", "all_to_all": "all_to_all_single"}
        remedy = f"use torch.distributed.{name}"
        if name in alternatives:
            remedy = f"use dance.distributed.{alternatives[name]}"
        raise AttributeError(f"dance.distributed has no compressed {name}; {remedy}")
