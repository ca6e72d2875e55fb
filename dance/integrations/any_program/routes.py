"""`Route`: what the ranks of a group have agreed on and measured, and the codec that follows from it.

The codec of a collective may depend only on what is equal at all ranks. Over gloo that excludes the device.

`lossless` pays only on a slow link, so the rate is measured, unless ``rules.always`` forces that codec on
any. The *signature* of a call holds the arguments that decide on its codec.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import partial
from typing import NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.distributed.devices.device_packets import coding_device
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.groups.settings_check import check_same, has_gloo, has_nccl
from dance.distributed.groups.torch_internals import get_store, is_registered
from dance.integrations.any_program import agreement, tags
from dance.integrations.any_program.background import Task
from dance.integrations.any_program.calls import Call
from dance.integrations.any_program.link import FAST_MBPS, Probe, measure_nccl, measure_ring
from dance.integrations.any_program.machines import find_local_peers
from dance.integrations.any_program.rules import LOSSLESS, Rules
from dance.integrations.any_program.traffic import Reason
from dance.policy import Auto

# Up to here `lossless` pays over gloo. From here to FAST_MBPS a policy times the calls.
_MAX_LOSSLESS_MBPS = 1500.0
# Over NCCL the host waits for the sizes of packets. Both limits are estimates, not timings.
_NCCL_MAX_LOSSLESS_MBPS = 5000.0
_NCCL_MIN_BYTES = 4 << 20
_MAX_BROADCAST_RANKS = 3  # the source sends to each, so beyond them torch's tree is faster
_MAX_SIGNATURES = 4096
PROBED_MBPS: list[float] = []  # of all links; they are reported after their groups have ended
_ROUTES: WeakKeyDictionary[dist.ProcessGroup, Route] = WeakKeyDictionary()


class UncompressedCall(NamedTuple):
    """The statistics of a collective that is left to torch."""

    kind: str
    raw_bytes: int
    reason: Reason


class Route:
    """The state of one group, which it does not keep alive.

    Attributes:
        local_peers: The group ranks on this machine, in a job that spans machines.
        uncompressed_calls: For the signature of a collective that goes to torch, its kind, bytes and reason.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        _, self._state = get_group_and_state(group)
        self._has_gloo = has_gloo(group)
        self._has_nccl = has_nccl(group)
        self.local_peers = find_local_peers(group)
        self.uncompressed_calls: dict[Hashable, UncompressedCall] = {}
        self._agreed_rules: WeakSet[Rules] = WeakSet()
        self._comparisons: WeakKeyDictionary[Rules, Task] = WeakKeyDictionary()
        self._policy = Auto(max_error=0.0)
        self._ring_probe: Task | None = None
        self._num_rate_votes = 0
        # Rates are 0 until they are known.
        self._measured_mbps = 0.0
        self._agreed_mbps = 0.0
        self._nccl_mbps = 0.0
        self._peer_mbps: dict[int, float] = {}
        self._present_peers: set[int] = set()
        self._compared_peers: set[int] = set()
        agreement.announce(group)

    def supports(self, device: torch.device) -> bool:
        """Returns whether the group can send compressed tensors of ``device``."""
        return device.type == "cuda" or (device.type == "cpu" and self._has_gloo)

    def is_over_gloo(self, device: torch.device) -> bool:
        """Returns whether tensors of ``device`` travel over gloo, and not over NCCL."""
        return device.type == "cpu" or not self._has_nccl

    def remember_uncompressed(self, signature: Hashable, kind: str, raw_bytes: int, reason: Reason) -> None:
        """Spares later collectives with this ``signature`` the decision."""
        if len(self.uncompressed_calls) >= _MAX_SIGNATURES:
            self.uncompressed_calls.clear()
        self.uncompressed_calls[signature] = UncompressedCall(kind, raw_bytes, reason)

    def agree(self, group: dist.ProcessGroup, rules: Rules, call: Call) -> Task | None:
        """Raises ValueError at all ranks if their rules differ; it communicates once for each ``rules``.

        An asynchronous call over gloo does not wait for its peers. It gets the running comparison instead.
        """
        if rules in self._agreed_rules:
            return None
        if rules not in self._comparisons:
            agreement.check_presence(group, range(group.size()))
            if not self.is_over_gloo(call.device):
                check_same("compress_all", rules.describe(), group, call.device)
                self._agreed_rules.add(rules)
                return None
            # An asynchronous call starts before the verdict, so a mismatch has to abort it.
            compare = partial(agreement.compare_rules, group, rules, has_started=call.is_async)
            self._comparisons[rules] = self._queue(group, compare)
        comparison = self._comparisons[rules]
        if call.is_async and not comparison.ended.is_set():
            return comparison
        comparison.wait()
        self._agreed_rules.add(rules)
        return None

    def _queue(self, group: dist.ProcessGroup, function: Callable[[], None]) -> Task:
        """Runs ``function`` in the group's thread, in order with its compressed collectives."""
        task = Task(group, is_collective=True)
        self._state.worker.submit(partial(task.run, function))
        return task

    def choose_for_collective(
        self, group: dist.ProcessGroup, rules: Rules, call: Call
    ) -> Codec | Auto | Reason:
        """Returns the codec or the policy of a call, or why it is left to torch; all ranks call it."""
        codec = rules.codecs[call.kind]
        if codec is None:
            return Reason.RULE
        is_forced = codec == LOSSLESS and rules.always
        if len(self.local_peers) == group.size() and not is_forced:
            return Reason.SAME_MACHINE
        if call.source is not None and group.size() > _MAX_BROADCAST_RANKS and not is_forced:
            return Reason.WIDE_BROADCAST
        over_gloo = self.is_over_gloo(call.device)
        if not over_gloo:
            common_device, _ = self._state.choose_backend(call.device)
            if common_device != call.device:
                return Reason.NO_KERNELS
        if codec != LOSSLESS or is_forced:
            return codec
        if over_gloo:
            return self._choose_by_gloo_rate(group, call)
        return self._choose_by_nccl_rate(group, call)

    def _choose_by_gloo_rate(self, group: dist.ProcessGroup, call: Call) -> Codec | Auto | Reason:
        """Returns `lossless` for a slow or unmeasured link, and for a medium one a policy that times it."""
        if not self._agreed_mbps:
            self._vote_on_rate(group, may_wait=not call.is_async)
        if self._agreed_mbps < _MAX_LOSSLESS_MBPS:
            return LOSSLESS
        if call.is_even and self._agreed_mbps < FAST_MBPS:
            return self._policy
        return Reason.FAST_LINK

    def _vote_on_rate(self, group: dist.ProcessGroup, *, may_wait: bool) -> None:
        """Settles whether the rate of the link applies from this call on.

        The probe ends at another moment at each rank, and an asynchronous call must not wait for it. So the
        first rank that reaches a call leaves what it knows in the store, and the others follow it.
        """
        if self._ring_probe is None:
            self._ring_probe = self._queue(group, partial(self._measure_ring, group))
        if may_wait:
            self._ring_probe.wait()
        self._num_rate_votes += 1
        key = f"dance/rate/{self._num_rate_votes}"
        self._agreed_mbps = float(get_store(group).compare_set(key, "", str(self._measured_mbps)))
        if self._agreed_mbps:
            self._policy.believe(rate_mbps=self._agreed_mbps)  # its assumption until it has timed a call

    def _measure_ring(self, group: dist.ProcessGroup) -> None:
        """Probes the links between neighbouring ranks, and records the slowest; all ranks call it."""
        self._measured_mbps = measure_ring(group)
        PROBED_MBPS.append(self._measured_mbps)

    def _choose_by_nccl_rate(self, group: dist.ProcessGroup, call: Call) -> Codec | Reason:
        """Returns `lossless` for a large call on a slow link; the first large call probes the link."""
        whole_nbytes = call.nbytes
        if call.collective == "all_gather":
            whole_nbytes *= group.size()
        if call.is_even and whole_nbytes < _NCCL_MIN_BYTES:
            return Reason.SMALL_FOR_NCCL
        if not self._nccl_mbps:
            self._nccl_mbps = measure_nccl(group, call.device)
            PROBED_MBPS.append(self._nccl_mbps)
        return LOSSLESS if self._nccl_mbps < _NCCL_MAX_LOSSLESS_MBPS else Reason.FAST_LINK

    def check_peer(self, group: dist.ProcessGroup, peer: int | None) -> None:
        """Raises ValueError if ``peer``, or with None any rank, is known to have no rules."""
        peers = set(range(group.size())) if peer is None else {peer}
        if not peers <= self._present_peers:
            agreement.check_presence(group, peers)
            self._present_peers |= peers

    def choose_for_message(
        self, group: dist.ProcessGroup, rules: Rules, peer: int | None, device: torch.device
    ) -> Codec | Reason:
        """Returns the codec of a message to or from ``peer``, or why it is not compressed."""
        choice = self._choose_by_pair_rule(rules, peer, device)
        if peer is not None and peer not in self._compared_peers:
            self._compared_peers.add(peer)
            rule = rules.describe()["pairs"]
            if choice is Reason.NO_KERNELS:
                rule += " without CUDA kernels"
            agreement.compare_pair_rule(group, peer, rule)  # on a mismatch, the later of the two raises
        return choice

    def _choose_by_pair_rule(self, rules: Rules, peer: int | None, device: torch.device) -> Codec | Reason:
        """Returns the codec of the rule for pairs, or why it does not apply to this peer and device."""
        codec = rules.codecs["pairs"]
        if codec is None:
            return Reason.RULE
        is_forced = codec == LOSSLESS and rules.always
        if peer in self.local_peers and not is_forced:
            return Reason.SAME_MACHINE
        if device.type == "cuda" and codec == LOSSLESS:  # `irecv` would have to block for the size
            return Reason.NCCL_MESSAGE
        if device.type == "cuda" and coding_device(device) != device:
            return Reason.NO_KERNELS
        return codec

    def start_probe(self, group: dist.ProcessGroup, peer: int) -> bool:
        """Begins to measure the link to ``peer``, once; returns whether that rank must be told to answer."""
        if peer in self._peer_mbps:
            return False
        self._peer_mbps[peer] = 0.0
        probe = Probe(group, peer, tags.PAIR_PROBE)
        task = Task(group)

        def measure() -> None:
            """Records the rate. Once the peer answers, this process completes the probe before it exits."""
            probe.wait_for_peer()
            task.is_needed = True
            self._peer_mbps[peer] = probe.measure()
            PROBED_MBPS.append(self._peer_mbps[peer])

        task.start(measure)  # nobody reads its error: the program's own call reports a lost peer
        return True

    def is_fast(self, peer: int) -> bool:
        """Returns whether the link to ``peer`` is known to be too fast for `lossless`."""
        return self._peer_mbps.get(peer, 0.0) >= _MAX_LOSSLESS_MBPS


def find_route(group: dist.ProcessGroup, device: torch.device) -> Route | Reason:
    """Returns the route of ``group``, or why it cannot compress tensors of ``device``."""
    if not is_registered(group):
        return Reason.BACKEND
    route = _ROUTES.get(group)
    if route is None:
        if group.size() == 1:
            return Reason.ONE_RANK
        if not has_gloo(group) and not (device.type == "cuda" and has_nccl(group)):
            return Reason.BACKEND
        route = _ROUTES.setdefault(group, Route(group))
    return route if route.supports(device) else Reason.BACKEND
