"""The all-reduce of a round: a message of gradients, and the small tensors that it carries along.

Nothing changes before it has ended, so an interrupted round can be repeated. If it has ended at some nodes,
the others take its `Outcome` from one of them, and run the same code on a `RecordedRound`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import TypedDict

import torch
import torch.distributed as dist
from torch import Tensor

from dance.codecs.coding import decode, encode
from dance.codecs.packet import Packet
from dance.distributed.devices.device_packets import coding_device, upload_packet
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.execution import submit
from dance.distributed.engine.request import NONE, Bundle, Request, make_bundle
from dance.distributed.groups.meters import GroupLink
from dance.distributed.groups.timeouts import LostPeerError
from dance.distributed.members import Group
from dance.distributed.work import Work
from dance.errors import FrameError, PeerError
from dance.lowrank.settings import Setting

# Sums of quantized factors are rounded to this, so that an outcome is not much larger than its message.
_FACTOR_SUM_CODEC = "int8"


class Outcome(TypedDict):
    """All that a node needs to apply a round without having received it. Its tensors are on the CPU."""

    nodes: list[int]
    setting: Sequence[float] | None
    is_finite: bool
    sums: dict[str, Tensor]  # by key
    packets: dict[str, Tensor]  # the bytes of the sums that were rounded


class Round:
    """The interface of both kinds of rounds.

    Attributes:
        number: Counts the rounds of the run.
        nodes: Those that take part.
        setting: That of "lowrank" in this round. Its sender sets it, unless the round is recorded.
        worth: The uncompressed rounds that gain as much as one at that setting.
        link: Over which its sums arrive; None if the round is recorded.
        stats: Those of the call, once it has ended.
        plain_nbytes: Of its cargo, and of the whole gradients that it stands for.
        has_nonfinite_sums: Whether it has delivered NaN or infinity beside finite values.
        is_private: Whether no other node takes part in it, or will replay it.
    """

    def __init__(self, number: int, nodes: Sequence[int]) -> None:
        self.number = number
        self.nodes = tuple(nodes)
        self.setting: Setting | None = None
        self.worth = 1.0
        self.link: GroupLink | None = None
        self.plain_nbytes = 0
        self.has_nonfinite_sums = False
        self.is_private = False
        self.stats = CallStats(collective="all_reduce", world=len(nodes), numel=0, nonfinite=False)
        self._cargo: dict[str, Tensor] = {}

    @property
    def bits(self) -> float | None:
        return None if self.setting is None else self.setting.bits

    def carry(self, key: str, values: Tensor) -> None:
        """Adds a flat float32 tensor, which `send` replaces by its sum, without compression."""
        self._cargo[key] = values
        self.plain_nbytes += values.nbytes

    def send(self, request: Request | None = None, *, has_factors: bool = False) -> None:
        """Adds up the inputs of ``request`` and the cargo, in place. Raises PeerError if that fails."""
        raise NotImplementedError

    @property
    def outcome(self) -> Outcome:
        """That of a round that has ended. A GPU sends it to the host only now."""
        raise NotImplementedError

    def _take_tensors(self, request: Request | None) -> dict[str, Tensor]:
        bundles = () if request is None else request.inputs
        cargo = self._cargo
        self._cargo = {}
        return {str(bundle.keys[0]): bundle.tensors[0] for bundle in bundles} | cargo


class LiveRound(Round):
    """A round over the network. The ranks compare its ``name``; with ``is_recorded`` it leaves an outcome."""

    def __init__(self, number: int, group: Group, name: str, *, is_recorded: bool) -> None:
        super().__init__(number, group.nodes)
        self.link = GroupLink(group.message_group) if len(group.nodes) > 1 else None
        self._group: Group | None = group
        self._name = name
        self._is_recorded = is_recorded
        self._work: Work | None = None
        self._sums: dict[str, Tensor] = {}
        self._packets: dict[str, Packet] = {}

    def send(self, request: Request | None = None, *, has_factors: bool = False) -> None:
        if len(self.nodes) > 1:
            self._all_reduce(request)
        self._conclude(request, has_factors=has_factors)

    def start(self, request: Request) -> None:
        """Begins to add up the factors in ``request``, while the caller goes on."""
        self.carry("late", torch.zeros(1, dtype=torch.float32, device="cpu"))
        if len(self.nodes) > 1:
            self._submit(request, is_awaited=False)
        self._group = None

    def finish(self, request: Request) -> None:
        """Ends what `start` has begun. Raises PeerError if that has failed."""
        if len(self.nodes) > 1:
            self._receive()
        self._conclude(request, has_factors=True)

    def abandon(self) -> None:
        """Waits until the all-reduce, whose group has ended, no longer writes to its tensors."""
        if self._work is not None:
            with suppress(PeerError):
                self._receive()

    def _all_reduce(self, request: Request | None) -> None:
        self._submit(request, is_awaited=True)
        self._receive()

    def _submit(self, request: Request | None, *, is_awaited: bool) -> None:
        group = self._group
        assert group is not None
        self._group = None  # a group must not outlive its generation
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
            request,
            inputs=bundles,
            async_op=True,
            is_awaited=is_awaited,
            allows_direct=False,
            hierarchical=False,
        )
        with _as_peer_errors():
            self._work = submit(request, group.message_group)

    def _receive(self) -> None:
        work = self._work
        self._work = None
        if work is None:
            raise LostPeerError(f"{self._name} could not be sent")
        with _as_peer_errors():
            work.wait()
        self.stats = work.stats()
        *_, cargo = work.result()
        sums = cargo.cpu().split_with_sizes([len(values) for values in self._cargo.values()])
        for values, total in zip(self._cargo.values(), sums, strict=True):
            values.copy_(total)

    def _conclude(self, request: Request | None, *, has_factors: bool) -> None:
        """Ends the round, and keeps its sums for the `outcome` if it is recorded."""
        self._group = None
        if len(self.nodes) == 1 and request is not None:  # no all-reduce has checked the values
            self.stats.nonfinite = not all(tensor.isfinite().all() for tensor in request.input_tensors())
        tensors = self._take_tensors(request)
        if not self._is_recorded:
            return
        if request is not None and has_factors and not request.inputs[0].uncompressed:
            key = str(request.inputs[0].keys[0])
            self._packets[key] = _quantize_in_place(tensors.pop(key))
        self._sums = {key: values.clone() for key, values in tensors.items()}

    @property
    def outcome(self) -> Outcome:
        packets = {
            key: torch.frombuffer(bytearray(packet.to_bytes()), dtype=torch.uint8)
            for key, packet in self._packets.items()
        }
        return Outcome(
            nodes=list(self.nodes),
            setting=self.setting,
            is_finite=not self.stats.nonfinite,
            sums={key: values.cpu() for key, values in self._sums.items()},
            packets=packets,
        )


class RecordedRound(Round):
    """A round that other nodes have completed. It sends nothing, and delivers their sums."""

    def __init__(self, number: int, outcome: Outcome) -> None:
        super().__init__(number, outcome["nodes"])
        self.setting = None if outcome["setting"] is None else Setting(*outcome["setting"])
        self.stats.nonfinite = not outcome["is_finite"]
        self._outcome = outcome

    @property
    def outcome(self) -> Outcome:
        return self._outcome

    def send(self, request: Request | None = None, *, has_factors: bool = False) -> None:
        packets = self._outcome["packets"]
        for key, values in self._take_tensors(request).items():
            if key in packets:
                expected = (_FACTOR_SUM_CODEC, tuple(values.shape), "float32")
                _decode_into(values, Packet.from_bytes(packets[key].numpy(), expected))
            else:
                values.copy_(self._outcome["sums"][key])


@dataclass
class Traffic:
    """The totals of this node's rounds."""

    rounds: int = 0
    bytes_sent: int = 0
    raw_bytes: int = 0
    wait_s: float = 0.0


@dataclass(frozen=True, kw_only=True)
class LateRound:
    """A round that travels while the script goes on. ``on_end`` gets None if it is dropped."""

    round: LiveRound
    request: Request
    on_end: Callable[[Round | None], None]


def make_table(row: Tensor, rank: int, world: int) -> Tensor:
    """Returns cargo whose sum over the ranks has the flat float64 ``row`` of each, without rounding."""
    words = row.view(torch.int16)
    table = torch.zeros(world, len(words), dtype=torch.float32, device="cpu")
    table[rank] = words
    return table.flatten()


def read_table(table: Tensor, world: int) -> Tensor:
    """Returns the rows that a sum of results of `make_table` has."""
    return table.to(torch.int16).view(torch.float64).view(world, -1)


def _quantize_in_place(values: Tensor) -> Packet:
    """Returns a packet of a sum of factors, and replaces ``values`` by what it decodes to.

    A node that has missed the round gets only the packet. All nodes must step on the same bits, so those
    that have the exact sum give it up. That rounding is finer than the factors' own, and is not fed back.
    """
    packet = encode(values.to(coding_device(values.device)), _FACTOR_SUM_CODEC, nonfinite="zero")
    _decode_into(values, packet)
    return packet


def _decode_into(values: Tensor, packet: Packet) -> None:
    device = coding_device(values.device)
    out = values if device == values.device else torch.empty_like(values, device=device)
    values.copy_(decode(upload_packet(packet, device), out=out))


@contextmanager
def _as_peer_errors() -> Iterator[None]:
    try:
        yield
    except FrameError as error:
        raise PeerError(str(error)) from error
    except RuntimeError as error:
        raise LostPeerError(str(error)) from None
