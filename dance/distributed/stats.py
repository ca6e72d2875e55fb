"""The public functions that report a group's traffic and link measurements."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from dance.base.write_text import format_bytes, format_seconds
from dance.distributed.engine.bypass import bypass
from dance.distributed.engine.execution import submit
from dance.distributed.engine.group import NO_GLOO, get_group_and_state, get_state
from dance.distributed.engine.request import NONE, Request, make_bundle
from dance.distributed.groups.connections import link_stats
from dance.distributed.transports.hierarchy import GroupLike, process_group

if TYPE_CHECKING:
    from dance.bandwidth import LinkMeter
    from dance.policy import Policy

_REPORTED_DECISIONS = 5  # of each policy
_PROBES = 3  # of each size
_PROBE_NUMELS = (1 << 14, 1 << 18)  # 64 KiB and 1 MiB: two sizes separate latency from rate


def stats(group: GroupLike = None) -> dict[str, Any]:
    """Returns running totals of this rank in ``group``: calls, compressed, direct, failed, nonfinite,
    bytes_sent, bytes_received, raw_bytes, seconds, encode_s, decode_s, check_s, wire_s, agreements,
    under_min_bytes, by_reason, by_codec, by_collective.

    ``direct`` counts the calls that torch's own collective ran, and ``by_reason`` says why (`CallStats`).
    ``agreements`` counts the small all-reduces in which the ranks shared a policy's measurements.
    For hierarchical calls only the bytes that this rank exchanged with other sites are counted.

    The kernel's measurements of this rank's link are ``link_mbps``, ``link_is_lower_bound``, ``round_trip_s``
    and ``packet_loss``. They are None if all ranks are on one machine, and under `dance join` they describe
    the connections to the hub or its proxy. The rate is that to all other ranks together. It is a lower bound
    unless traffic has filled the link for four round trips and 0.2 s, and also just after a drop. The round
    trip is that to the farthest rank, without queues, and the loss is that of about the last 30 MB.
    """
    torch_group, state = get_group_and_state(process_group(group))
    state.side_stream.collect()  # adds the calls that a GPU has done meanwhile
    return state.totals.read() | link_stats(torch_group)


def report(group: GroupLike = None) -> str:
    """Returns a text of what the collectives of this rank have measured, chosen and saved in ``group``.

    It sends nothing, so one rank may call it alone. `stats`, `links` and a policy's ``log`` have the numbers.

    Example:
        >>> text = dd.report()
    """
    from dance.distributed.groups.meters import read_meters

    torch_group, state = get_group_and_state(process_group(group))
    totals = stats(group)
    policies = [agreement.policy for agreement in state.agreements.values()]
    rates = [f"from rank {sender}: {meter}" for sender, meter in read_meters(torch_group).items()]
    reasons = ", ".join(f"{reason}: {count}" for reason, count in totals["by_reason"].items())
    notes = {"none": f" ({reasons})"} if reasons else {}
    choices = [f"{codec}: {count} calls{notes.get(codec, '')}" for codec, count in totals["by_codec"].items()]
    sections = {
        "Measured": rates or ["nothing: only compressed calls over gloo and probe() show their deliveries"],
        "Chosen": [*choices, *(line for each in policies for line in _describe_decisions(each))],
        "Saved": [_describe_saving(totals)],
    }
    duration = format_seconds(totals["seconds"])
    lines = [f"Rank {state.rank} of {state.world} has made {totals['calls']} calls in {duration}."]
    for title, section in sections.items():
        lines += [f"{title}:", *(f"  {line}" for line in section or ["nothing"])]
    return "\n".join(lines)


def _describe_decisions(chooser: Policy) -> list[str]:
    """Returns a line for each of the latest changes of a codec."""
    lines = []
    for decision in chooser.log[-_REPORTED_DECISIONS:]:
        subject = f"{decision.kind} of {decision.target!r}" if decision.target else decision.kind
        lines.append(
            f"{type(chooser).__name__}, from its call {decision.round}: {decision.codec} for {subject}"
        )
    return lines


def _describe_saving(totals: Mapping[str, Any]) -> str:
    sent_nbytes, raw_nbytes = totals["bytes_sent"], totals["raw_bytes"]
    if not raw_nbytes:
        return "nothing was sent"
    sizes = f"sent {format_bytes(sent_nbytes)} in place of {format_bytes(raw_nbytes)}"
    coding = format_seconds(totals["encode_s"] + totals["decode_s"])
    return f"{1.0 - sent_nbytes / raw_nbytes:.1%}: {sizes}, for {coding} of encoding and decoding"


def policy(group: GroupLike = None, *, feedback: bool = False) -> Policy:
    """Returns the policy behind ``codec="auto"`` in ``group``, for calls without or with feedback.

    Its `explain` says which codec it would choose for a `Send` and why; its log has past choices. To resume,
    call `state_dict` and `load_state_dict` at all ranks.
    """
    from dance.distributed.engine.policies import get_auto

    state = get_state(process_group(group))
    return get_auto(state, feedback=feedback)


def links(group: GroupLike = None) -> dict[int, LinkMeter]:
    """Returns the meters of the links to this rank by the group rank of the sender; do not change them.

    Compressed collectives, gossip and GANs record the bytes and durations of payloads, and codecs are chosen
    by them. A link over which nothing has arrived yet is missing. In a group without gloo, whose messages are
    not measured, it raises ValueError, unless "lowrank" or local SGD has timed whole calls.
    """
    from dance.distributed.groups.meters import read_meters

    torch_group, state = get_group_and_state(process_group(group))
    meters = read_meters(torch_group)
    if not (meters or state.has_gloo or state.is_of_members):
        raise ValueError(NO_GLOO)
    return meters


def probe(group: GroupLike = None) -> None:
    """Measures the link from the previous rank of the ring, before there is anything to send.

    All ranks call it together. Each sends the next one 64 KiB and 1 MiB in turn, three times, uncompressed,
    and the receiver measures every payload. `links` has the result, and `stats` counts the messages as
    neighbor_exchange. A small all-reduce then finds the slowest link, which ``codec="auto"`` assumes until it
    has measured a call.
    """
    torch_group, state = get_group_and_state(process_group(group))
    if state.world == 1:
        return
    previous_rank = (state.rank - 1) % state.world
    for _ in range(_PROBES):
        for numel in _PROBE_NUMELS:
            submit(_make_probe(numel, (state.rank + 1) % state.world, previous_rank), torch_group)
    estimate = links(torch_group)[previous_rank].estimate()
    link = (0.0, 0.0)
    if estimate is not None:
        link = (1.0 / estimate.rate_mbps, estimate.latency_s)
    slowest = torch.tensor(link, dtype=torch.float64, device="cpu")
    with bypass():
        dist.all_reduce(slowest, dist.ReduceOp.MAX, group=torch_group)
    seconds_per_mbit, latency_s = slowest.tolist()
    for feedback in (False, True):
        auto: Any = policy(torch_group, feedback=feedback)
        if seconds_per_mbit > 0.0 and auto.link_estimate() is None:
            auto.believe(rate_mbps=1.0 / seconds_per_mbit, latency_s=latency_s)


def _make_probe(numel: int, target: int, source: int) -> Request:
    sent = torch.zeros(numel, dtype=torch.float32, device="cpu")
    return Request(
        collective="neighbor_exchange",
        inputs=[make_bundle(sent, NONE, key=None)],
        outputs=[torch.empty_like(sent)],
        send_spans={target: (0, numel)},
        recv_spans={source: (0, numel)},
        num_targets=1,
        hierarchical=False,
        allows_direct=False,  # only packets are timed
    )
