"""Policies in a collective: asks them for a codec, tells them its cost, and keeps all ranks in agreement."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from dance.base.tcp.meter import PathEstimate
from dance.codecs import Codec, Uncompressed
from dance.distributed.direct import gather_at_once
from dance.distributed.group import GroupState, group_and_state
from dance.distributed.request import NONE, Bundle, Request, dtype_text, join
from dance.distributed.streams import Download, upload
from dance.distributed.timeouts import lost
from dance.distributed.work import CallStats
from dance.errors import PeerError
from dance.plan import plan
from dance.policy import Auto, Outcome, Send
from dance.policy.per_layer import for_tensor

_EARLY_CALLS = 3
_GPU_CALLS = 8  # calls by which the host may run ahead of a GPU without waiting for measurements


def resolve(given: Any, key: str, state: GroupState, *, feedback: bool) -> Any:
    """Returns the policy that ``given`` names or is, or the codec that its rules have for ``key``."""
    if not isinstance(given, str):
        return for_tensor(given, key)[0]
    if given.strip() != "auto":
        raise ValueError(
            f"codec {given!r}: did you mean 'auto'? It takes no options as a text; with options pass a "
            "policy such as codec=dance.policy.Auto(budget_s=0.05)"
        )
    if feedback not in state.auto:
        state.auto[feedback] = Auto()
    return state.auto[feedback]


def ask(
    request: Request, state: GroupState, named: list[Bundle], asked: Sequence[Bundle], num_shares: int
) -> tuple[list[Bundle], str, list[Choice]]:
    """Asks the policies of the bundles ``asked``, and returns the result of `choose_codecs`.

    ``named`` are the other bundles of the call. A rank sends one of ``num_shares`` parts of its input.
    """
    by_policy: dict[int, list[Bundle]] = {}
    for bundle in asked:
        by_policy.setdefault(id(bundle.codec), []).append(bundle)
    name, dtype, two_hops = request.collective, dtype_text(request.first.dtype), request.two_hops
    chosen, reason, choices = [*named], "", []
    for bundles in by_policy.values():
        policy, bundle = bundles[0].codec, join(bundles, None)
        if policy not in state.agreements:
            state.agreements[policy] = Agreement(policy)
        send = Send(
            kind=name,
            target=bundle.keys[0] or "",
            round=state.agreements[policy].begin(),
            numel=-(-bundle.numel // num_shares),
            world=state.world,
            dtype=dtype,
            feedback=request.feedback is not None,
            device=state.route(request.first.device)[0].type,
            two_hops=two_hops,
        )
        bundle.codec = policy.choose(send)
        request.check_codec(bundle.codec)
        choices.append(Choice(policy, send, bundle.codec, state.path()))
        chosen.append(bundle)
        if bundle.uncompressed and request.has_direct:
            reason = "policy"  # for all bundles: if large ones gain nothing, a second message won't pay
    if len(chosen) > 1:
        sizes = [
            plan(
                name, NONE if reason else each.codec, each.numel, state.world, dtype=dtype, two_hops=two_hops
            )
            for each in chosen
        ]
        total = max(1, sum(each.bytes_sent for each in sizes))
        for choice, size in zip(choices, sizes[len(named) :], strict=True):
            choice.share = size.bytes_sent / total
    return chosen, reason, choices


@dataclass
class Choice:
    """The ``codec`` that ``policy`` chose for ``send``, which causes ``share`` of the call's cost."""

    policy: Any
    send: Send
    codec: Codec
    path: PathEstimate | None
    share: float = 1.0

    def report(self, stats: CallStats) -> None:
        """Reports the measured cost to the policy, unless the call ran in another way than it chose."""
        if isinstance(self.codec, Uncompressed) == (stats.algorithm == "direct"):
            outcome = Outcome(
                seconds=self.share * stats.seconds,
                encode_s=self.share * stats.encode_s,
                decode_s=self.share * stats.decode_s,
                wire_bytes=round(self.share * stats.bytes_received),
                wire_s=None if stats.wire_s is None else self.share * stats.wire_s,
                path=self.path,
            )
            self.policy.observe(self.send, self.codec, outcome)

    def share_figures(self, group: dist.ProcessGroup, state: GroupState) -> None:
        """Starts the all-reduce of the policy's measurements, if it is due."""
        if state.agreements[self.policy].share(group, state.device):
            state.totals.count_agreement()


class Agreement:
    """Shares a policy's measurements (all-reduce MAX), so that it makes the same choice at all ranks.

    Called on the caller's thread, in the same order at all ranks. Measurements of the first calls reach the
    policy at the start of the next call, later ones a call after that, which hides their exchange; over NCCL
    9 to 16 calls later, in batches. A lost peer shows here first: `begin` and `share` raise PeerError.
    """

    def __init__(self, policy: Any) -> None:
        self._policy = policy
        self._pending: deque[tuple[int, Any, Download]] = deque()  # due call, gloo's work, measurements
        self._calls = 0
        self._round = 0

    def begin(self) -> int:
        """Passes due measurements to the policy; returns the number of this call, based on the policy's own
        ``round`` if it has one, so that a resumed run keeps counting.
        """
        self._calls += 1
        due = []
        while self._pending and self._pending[0][0] <= self._calls:
            due.append(self._pending.popleft())
        for _, work, figures in reversed(due):  # the others have arrived before the last
            _or_peer_error(figures.wait if work is None else work.wait)
        for _, _, figures in due:
            self._policy.agree(figures.wait().numpy().max(axis=0))
        self._round = getattr(self._policy, "round", self._round) + 1
        return self._round

    def share(self, group: dist.ProcessGroup, device: torch.device) -> bool:
        """Starts sharing this rank's measurements if the policy asks for it; returns whether it did."""
        if not self._policy.shares(self._round):
            return False
        figures = upload(torch.from_numpy(np.array(self._policy.figures(), dtype=np.float64)), device)
        work, figures = _or_peer_error(partial(_start_exchange, figures, group))
        due = self._calls + 2
        if figures.is_cuda:
            work.wait()  # the stream waits, not the host
            work, due = None, (self._calls // _GPU_CALLS + 2) * _GPU_CALLS
        self._pending.append(
            (self._calls + 1 if self._calls <= _EARLY_CALLS else due, work, Download(figures))
        )
        return True


def _start_exchange(figures: torch.Tensor, group: dist.ProcessGroup) -> tuple[Any, torch.Tensor]:
    """Returns torch's work, and the rows whose maximum is that of all ranks' ``figures`` once it is done."""
    state = group_and_state(group)[1]
    if state.over_host and state.wire.is_distant:
        rows = figures.new_empty(state.world, *figures.shape)
        return gather_at_once(rows.view(-1), figures.view(-1), group), rows
    return dist.all_reduce(figures, dist.ReduceOp.MAX, group=group, async_op=True), figures[None]


def _or_peer_error(body: Callable[[], Any]) -> Any:
    try:
        return body()
    except RuntimeError as error:
        raise PeerError(lost("policy: the exchange of measurements", error)) from error
