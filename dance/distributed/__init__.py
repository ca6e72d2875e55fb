"""Collectives like those of torch.distributed, compressed by a codec (docs/collectives.md).

    import dance.distributed as dd
    dd.all_reduce(gradient, codec="int8")

ARCHITECTURE.md follows that call through these modules:

    collectives   `all_reduce` checks its arguments and makes a `Request`
    repeats       or executes the call from the decisions of an earlier one
    request       the call as data
    execution     chooses the codecs, makes the buffers, and ends with statistics in a `Work`
    route         chooses the transport
    buffers       supply the spans to encode, and take the sums
    transport     the interface of `direct` (torch's own collectives), `gloo` (packets) and `nccl` (payloads)

`gathers` and `pairwise` have the other public collectives, and `group` the state of a process group. `nccl`,
`two_level` and `policies` are imported by the first call that needs them.
Training methods pass a `Request` to `execution.submit`, or start an `Execution` with buffers of their own.

The other modules, by subject:

    arguments, codec_choice                a call's checks and codecs
    pieces, residuals, temporaries         tensors and residuals as vectors, and reused memory
    sliced, headroom, hierarchy            two wrappers of transports, and the sites of a group
    overflow, spikes                       overflows of float16, and the detection of spikes
    work, threads, unawaited, timeouts     asynchronous calls, their threads, and their failures
    streams, device_packets, pcie          side streams, and copies between GPU and host
    nccl_messages, staging                 the messages of NCCL, and accelerators other than CUDA
    stats, call_stats, totals, profiling   the statistics of calls, and their entries in torch's profiler
    meters, connections, sockets           the meters of links, and the TCP connections under them
    lifetime, backends, freeing, twins     the creation and the end of gloo groups
    torch_internals, bypass                torch's private parts, and calls that `compress_all` leaves alone
    exchange, members, recovery            messages between nodes, the live nodes, and repairs after a loss
    store_logging, tracebacks              short errors of the store, and the node's name in tracebacks
    settings_check, model_tensors          settings and tensors that all ranks must share at the start
    optimizer_states, scaled_rates         optimizers in checkpoints, without one step's scaling
    trainer_group                          keeps Accelerate from waiting for the default group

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

    from dance.distributed.call_stats import CallStats
    from dance.distributed.collectives import (
        all_reduce,
        all_reduce_coalesced,
        reduce_scatter_tensor,
    )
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
