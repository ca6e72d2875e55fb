"""Policies in a collective: asks them for a codec, tells them its cost, and keeps all ranks in agreement."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

import numpy as np
import torch
import torch.distributed as dist

from dance.base.tcp.meter import PathEstimate
from dance.codecs import Codec, Uncompressed
from dance.distributed.devices.streams import Download, upload
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.group import GroupState, get_state
from dance.distributed.engine.request import NONE, Bundle, Request, format_dtype, join_bundles
from dance.distributed.groups.meters import GroupLink
from dance.distributed.groups.timeouts import describe_failure
from dance.distributed.transports.direct import gather_at_once
from dance.distributed.transports.gloo.watchdog import get_watchdog
from dance.errors import PeerError
from dance.plan import plan
from dance.policy import Auto, Outcome, Policy, Send
from dance.policy.base import ask as ask_policy
from dance.policy.estimator import Estimator, make_estimator
from dance.policy.per_layer import for_tensor

_EARLY_CALLS = 3  # whose measurements reach the policy without delay
_GPU_CALLS = 8  # calls by which the host may run ahead of a GPU without waiting for measurements
# So many repeated calls in a row, each this much slower than the last measured one, suggest a slower link.
_SLOW_CALLS = 3
_SLOW_FACTOR = 2.0


def resolve(policy: str | Policy, key: str, state: GroupState, *, feedback: bool) -> Codec | Policy:
    """Returns the policy that ``policy`` names or is, or the codec that its rules have for ``key``."""
    if isinstance(policy, Policy):
        codec_or_policy, _ = for_tensor(policy, key)
        return codec_or_policy
    if not isinstance(policy, str):
        raise ValueError(f"codec: expected an instance of a subclass of dance.policy.Policy, got {policy!r}")
    if policy.strip() != "auto":
        raise ValueError(
            f"codec {policy!r}: did you mean 'auto'? It takes no options as a text; with options pass a "
            "policy such as codec=dance.policy.Auto(budget_s=0.05)"
        )
    return get_auto(state, feedback=feedback)


def get_auto(state: GroupState, *, feedback: bool) -> Auto:
    """Returns the group's policy behind "auto"; calls with and without feedback each have one."""
    if feedback not in state.auto:
        state.auto[feedback] = Auto()
    auto: Auto = state.auto[feedback]
    return auto


def ask(
    request: Request,
    state: GroupState,
    with_codec: list[Bundle],
    with_policy: Sequence[Bundle],
    num_shares: int,
) -> tuple[list[Bundle], str, list[Choice]]:
    """Asks each policy of a call for one codec for all of its bundles.

    Args:
        request: The call.
        state: The state of its group.
        with_codec: The call's bundles that name a codec.
        with_policy: Those that name a policy.
        num_shares: A rank sends one of that many parts of its input.

    Returns:
        All bundles with their codecs; "policy" if the call is to be uncompressed, else ""; the choices.
    """
    bundles_by_policy: dict[int, list[Bundle]] = {}
    for bundle in with_policy:
        bundles_by_policy.setdefault(id(bundle.codec), []).append(bundle)

    bundles = list(with_codec)
    choices = []
    direct_reason = ""
    for policy_bundles in bundles_by_policy.values():
        policy = policy_bundles[0].codec
        bundle = join_bundles(policy_bundles, None)
        choice = _choose_codec(policy, bundle, request, state, num_shares)
        bundle.codec = choice.codec
        bundles.append(bundle)
        choices.append(choice)
        if bundle.uncompressed and request.allows_direct:
            # The whole call becomes direct. If compression gains nothing for this bundle, it will not pay
            # for the separate message that the others would need.
            direct_reason = "policy"

    if len(bundles) > 1:
        shares = _compute_byte_shares(request, bundles, state.world, is_direct=bool(direct_reason))
        for choice, share in zip(choices, shares[len(with_codec) :], strict=True):
            choice.share = share
    return bundles, direct_reason, choices


def _choose_codec(
    policy: Policy, bundle: Bundle, request: Request, state: GroupState, num_shares: int
) -> Choice:
    """Describes the transfer of ``bundle`` to ``policy``, and returns the codec that it chooses."""
    send = _describe_send(bundle, request, state, num_shares)
    if id(policy) not in state.agreements:  # a user's policy need not be hashable
        state.agreements[id(policy)] = Agreement(policy, send)
    choice: Choice = state.agreements[id(policy)].choose(send)
    choice.path = state.path()
    request.check_codec(choice.codec)
    return choice


def _describe_send(bundle: Bundle, request: Request, state: GroupState, num_shares: int) -> Send:
    # The choice must be the same at all ranks, so it assumes the device on which all of them can encode.
    backend = state.choose_backend(request.first_tensor.device)
    return Send(
        kind=request.collective,
        target=bundle.keys[0] or "",  # the key of an unnamed tensor is None
        round=0,  # `Agreement.choose` counts
        numel=math.ceil(bundle.numel / num_shares),
        world=state.world,
        dtype=format_dtype(request.first_tensor.dtype),
        feedback=request.feedback is not None,
        device=backend.common_device.type,
        two_hops=request.two_hops,
        needs_size=not backend.is_gloo,
    )


def _compute_byte_shares(
    request: Request, bundles: Sequence[Bundle], world: int, *, is_direct: bool
) -> list[float]:
    """Returns the fraction of the call's bytes that each bundle causes."""
    dtype = format_dtype(request.first_tensor.dtype)
    sizes = []
    for bundle in bundles:
        codec = NONE if is_direct else bundle.codec
        cost = plan(request.collective, codec, bundle.numel, world, dtype=dtype, two_hops=request.two_hops)
        sizes.append(cost.bytes_sent)
    total = max(1, sum(sizes))
    return [size / total for size in sizes]


@dataclass
class Choice:
    """The ``codec`` that a policy chose for ``send``, which causes ``share`` of the call's cost."""

    agreement: Agreement
    send: Send
    codec: Codec
    path: PathEstimate | None = None  # the kernel's measurements of the TCP connections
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
            self.agreement.observe(self.send, self.codec, outcome)

    def sync_policy_stats(self, group: dist.ProcessGroup, state: GroupState) -> None:
        """Starts the all-reduce of the policy's measurements, if it is due."""
        over_gloo = state.has_gloo and self.send.device == "cpu"
        if self.agreement.share(group, state.device, over_gloo=over_gloo):
            state.totals.count_agreement()


class RepeatedChoice:
    """Asks ``policy`` for each repetition of ``request``, for the module `repeats`.

    The policy sees the same calls as through `ask`, so the ranks need not take the same path.
    """

    def __init__(self, policy: Auto, request: Request, state: GroupState) -> None:
        self._policy = policy
        self._agreement: Agreement = state.agreements[id(policy)]
        self._send = _describe_send(request.inputs[0], request, state, num_shares=1)
        self._measured_s = math.inf
        self._num_slow_calls = 0
        self.must_measure = True
        """Whether the present call must time its messages, which makes it slower."""

    def choose(self) -> Choice:
        send = self._send.with_round(self._agreement.begin())
        codec = ask_policy(self._policy, send)
        self.must_measure = self._policy.shares(send.round) or self._num_slow_calls >= _SLOW_CALLS
        return Choice(self._agreement, send, codec)

    def report(self, choice: Choice, stats: CallStats) -> None:
        """Keeps the cost of a call for the next exchange of measurements."""
        self._agreement.unreported.append((choice, stats))
        if self.must_measure:
            self._measured_s = stats.seconds
        is_slow = stats.seconds > _SLOW_FACTOR * self._measured_s
        self._num_slow_calls = self._num_slow_calls + 1 if is_slow else 0


def plan_repeated_choice(policy: object, request: Request, state: GroupState) -> RepeatedChoice | None:
    """Returns None for any policy but `Auto`: others may need the outcome of each call at once."""
    return RepeatedChoice(policy, request, state) if type(policy) is Auto else None


@dataclass
class _PendingExchange:
    """Measurements of all ranks that are on their way, for the policy to get at call ``due_call``."""

    due_call: int
    work: dist.Work | None  # None on a GPU, whose stream waits for it
    measurements: Download  # their copy to the host, which `wait` returns

    def wait(self) -> None:
        with _as_peer_error():
            if self.work is None:
                self.measurements.wait()
            else:
                self.work.wait()


class Agreement:
    """Shares a policy's measurements (all-reduce MAX), so that it makes the same choice at all ranks.

    Called on the caller's thread, in the same order at all ranks. Measurements of the first calls reach the
    policy at the start of the next call, later ones a call after that, which hides their exchange; over NCCL
    9 to 16 calls later, in batches. A lost peer shows here first: `begin` and `share` raise PeerError.
    """

    def __init__(self, policy: Policy, first_send: Send) -> None:
        self.policy = policy
        self.estimator = make_estimator(policy, first_send)
        self._pending: deque[_PendingExchange] = deque()
        self._calls = 0
        self.unreported: list[tuple[Choice, CallStats]] = []
        """Repeated calls since the last exchange. Reporting them together is several times faster."""

    def choose(self, send: Send) -> Choice:
        """Asks the policy about its next call, which it sees with its number and the agreed link."""
        number = self.begin()
        link = None if self.estimator is None else self.estimator.link_estimate()
        send = replace(send, round=number, links=() if link is None else (link,))
        codec = ask_policy(self.policy, send)
        if isinstance(self.estimator, Estimator):
            self.estimator.follow(send, codec)
        return Choice(self, send, codec)

    def observe(self, send: Send, codec: Codec, outcome: Outcome) -> None:
        self.policy.observe(send, codec, outcome)
        if isinstance(self.estimator, Estimator):
            self.estimator.observe(send, codec, outcome)

    def begin(self) -> int:
        """Passes on the measurements that are due; returns this call's number, counted across resumes."""
        self._calls += 1
        due_exchanges = []
        while self._pending and self._pending[0].due_call <= self._calls:
            due_exchanges.append(self._pending.popleft())
        for exchange in reversed(due_exchanges):  # newest first, so that only one wait blocks
            exchange.wait()
        for exchange in due_exchanges:
            rows = exchange.measurements.wait().numpy()
            assert self.estimator is not None
            self.estimator.agree(rows.max(axis=0))
        return self.policy.round + 1

    def share(self, group: dist.ProcessGroup, device: torch.device, *, over_gloo: bool) -> bool:
        """Starts sharing this rank's measurements if the policy asks for it; returns whether it did.

        Only calls ``over_gloo`` show their deliveries to the meters.
        """
        estimator = self.estimator
        if estimator is None or not estimator.shares(self.policy.round):
            return False
        if self.unreported:
            self._report_repeated_calls(get_state(group).path())
        estimator.observe_link(GroupLink(group).read() if over_gloo else None)
        host_measurements = np.array(estimator.figures(), dtype=np.float64)
        measurements = upload(torch.from_numpy(host_measurements), device)
        with _as_peer_error():
            work, rows = _start_exchange(measurements, group)

        if self._calls <= _EARLY_CALLS:
            due_call = self._calls + 1
        elif rows.is_cuda:  # at the end of the next batch of calls
            due_call = (self._calls // _GPU_CALLS + 2) * _GPU_CALLS
        else:
            due_call = self._calls + 2
        if rows.is_cuda:
            work.wait()  # the stream waits, not the host
        else:
            get_watchdog(group).watch_collective(work)
        self._pending.append(_PendingExchange(due_call, None if rows.is_cuda else work, Download(rows)))
        return True

    def _report_repeated_calls(self, path: PathEstimate | None) -> None:
        for choice, stats in self.unreported:
            choice.path = path
            choice.report(stats)
        self.unreported.clear()


def _start_exchange(measurements: torch.Tensor, group: dist.ProcessGroup) -> tuple[dist.Work, torch.Tensor]:
    """Returns torch's work, and rows that then have the same maximum as all ranks' ``measurements``."""
    state = get_state(group)
    # Between distant ranks a ring is slow, and this all-gather takes only one round trip.
    if state.has_gloo and state.wire.is_distant:
        rows = measurements.new_empty(state.world, *measurements.shape)
        return gather_at_once(rows.view(-1), measurements.view(-1), group), rows
    work = dist.all_reduce(measurements, dist.ReduceOp.MAX, group=group, async_op=True)
    assert work is not None
    return work, measurements.unsqueeze(0)


@contextmanager
def _as_peer_error() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise PeerError(describe_failure("policy: the exchange of measurements", error)) from error
