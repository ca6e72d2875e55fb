"""The all-reduce of a round: a message of gradients, and the small tensors that it carries along.

Nothing changes before it has ended, so an interrupted round can be repeated. If it has ended at some nodes,
the others take its `Outcome` from one of them, and run the same code on a `RecordedRound`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TypedDict

import torch
import torch.distributed as dist
from torch import Tensor

from dance.codecs.coding import decode, encode
from dance.codecs.packet import Packet
from dance.distributed.call_stats import CallStats
from dance.distributed.execution import submit
from dance.distributed.members import Group
from dance.distributed.meters import GroupLink
from dance.distributed.request import NONE, Bundle, Request, make_bundle
from dance.distributed.timeouts import LostPeerError
from dance.errors import FrameError, PeerError

# Sums of quantized factors are rounded to this, so that an outcome is not much larger than its message.
_FACTOR_SUM_CODEC = "int8"


class Outcome(TypedDict):
    """All that a node needs to apply a round without having received it."""

    nodes: list[int]
    bits: float | None
    is_finite: bool
    packets: dict[str, Tensor]  # the bytes of each sum, by its key


class Round:
    """The interface of both kinds of rounds.

    Attributes:
        number: Counts the rounds of the run.
        nodes: Those that take part.
        bits: The rate of "lowrank" in this round. Its sender sets it, unless the round is recorded.
        link: Over which its sums arrive; None if the round is recorded.
        stats: Those of the call, once it has ended.
    """

    def __init__(self, number: int, nodes: Sequence[int]) -> None:
        self.number = number
        self.nodes = tuple(nodes)
        self.bits: float | None = None
        self.link: GroupLink | None = None
        self.stats = CallStats(collective="all_reduce", world=len(nodes), numel=0, nonfinite=False)
        self.outcome: Outcome | None = None
        self._cargo: dict[str, Tensor] = {}

    def carry(self, key: str, values: Tensor) -> None:
        """Adds a flat float32 tensor, which `send` replaces by its sum, without compression."""
        self._cargo[key] = values

    def send(self, request: Request | None = None, *, has_factors: bool = False) -> None:
        """Adds up the inputs of ``request`` and the cargo, in place. Raises PeerError if that fails."""
        raise NotImplementedError

    def _list_tensors(self, request: Request | None) -> dict[str, Tensor]:
        bundles = () if request is None else request.inputs
        return {str(bundle.keys[0]): bundle.tensors[0] for bundle in bundles} | self._cargo


class LiveRound(Round):
    """A round over the network. The ranks compare its ``name``; with ``is_recorded`` it leaves an outcome."""

    def __init__(self, number: int, group: Group, name: str, *, is_recorded: bool) -> None:
        super().__init__(number, group.nodes)
        self.link = GroupLink(group.message_group) if len(group.nodes) > 1 else None
        self._group: Group | None = group
        self._name = name
        self._is_recorded = is_recorded

    def send(self, request: Request | None = None, *, has_factors: bool = False) -> None:
        group = self._group
        assert group is not None
        self._group = None  # a group must not outlive its generation
        if len(self.nodes) > 1:
            self._all_reduce(request, group)
        elif request is not None:
            self.stats.nonfinite = not all(tensor.isfinite().all() for tensor in request.input_tensors())
        if self._is_recorded:
            self._record(request, has_factors=has_factors)

    def _all_reduce(self, request: Request | None, group: Group) -> None:
        device = torch.device("cpu") if request is None else request.first_tensor.device
        cargo = torch.cat([values.cpu() for values in self._cargo.values()]).to(device)
        # The ranks compare keys first; gloo would abort the receiver of a longer cargo.
        bundles: list[Bundle] = [make_bundle(cargo, NONE, f"{self._name}, with {len(cargo)} values")]
        if request is None:
            request = Request(collective="all_reduce", inputs=bundles, op=dist.ReduceOp.SUM, nonfinite="zero")
        else:
            bundles = [*request.inputs, *bundles]
        # Only packets have headers, by which ranks notice that they are in different rounds.
        request = replace(
            request, inputs=bundles, async_op=True, is_awaited=True, allows_direct=False, hierarchical=False
        )
        try:
            work = submit(request, group.message_group)
            assert work is not None
            work.wait()
        except FrameError as error:
            raise PeerError(str(error)) from error
        except RuntimeError as error:
            raise LostPeerError(str(error)) from None
        self.stats = work.stats()
        sums = cargo.cpu().split_with_sizes([len(values) for values in self._cargo.values()])
        for values, total in zip(self._cargo.values(), sums, strict=True):
            values.copy_(total)

    def _record(self, request: Request | None, *, has_factors: bool) -> None:
        rounded_keys = set()
        if request is not None and has_factors:
            rounded_keys = {bundle.keys[0] for bundle in request.inputs if not bundle.uncompressed}
        packets = {}
        for key, values in self._list_tensors(request).items():
            packet = encode(
                values.cpu(), _FACTOR_SUM_CODEC if key in rounded_keys else NONE, nonfinite="zero"
            )
            if key in rounded_keys:
                values.copy_(decode(packet, out=torch.empty_like(values, device="cpu")))
            packets[key] = torch.frombuffer(bytearray(packet.to_bytes()), dtype=torch.uint8)
        self.outcome = Outcome(
            nodes=list(self.nodes), bits=self.bits, is_finite=not self.stats.nonfinite, packets=packets
        )


class RecordedRound(Round):
    """A round that other nodes have completed. It sends nothing, and delivers their sums."""

    def __init__(self, number: int, outcome: Outcome) -> None:
        super().__init__(number, outcome["nodes"])
        self.bits = outcome["bits"]
        self.stats.nonfinite = not outcome["is_finite"]
        self.outcome = outcome
        self._packets: Mapping[str, Tensor] = outcome["packets"]

    def send(self, request: Request | None = None, *, has_factors: bool = False) -> None:
        for key, values in self._list_tensors(request).items():
            packet = Packet.from_bytes(self._packets[key].numpy())
            values.copy_(decode(packet, out=torch.empty_like(values, device="cpu")))
