"""`Compression`: sends a flat vector of gradients in a round, by "lowrank" or by a plain codec."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor

from dance.codecs import Codec, Like, Uncompressed, codec
from dance.distributed.call_stats import CallStats
from dance.distributed.device_packets import coding_device
from dance.distributed.request import Request, is_policy, make_bundle
from dance.distributed.work import Work
from dance.lowrank.budget import Budget
from dance.lowrank.outlook import Outlook
from dance.lowrank.peers import Peers
from dance.lowrank.planner import Gradients
from dance.lowrank.rate import Rate
from dance.lowrank.reducer import Reducer, ReducerSnapshot
from dance.lowrank.settings import LowRankCodec, is_low_rank, may_be_late
from dance.synchronous.rounds import Round

GradientCodec: TypeAlias = LowRankCodec | Codec


def parse_gradient_codec(setting: Like | LowRankCodec) -> GradientCodec:
    """Returns the codec that the argument ``codec`` names; "auto" is "lowrank" at the link's rate."""
    if setting == "auto":
        return LowRankCodec()
    if is_low_rank(setting):
        settings = LowRankCodec.parse(setting) if isinstance(setting, str) else setting
        if may_be_late(settings):
            raise ValueError(
                f"attach: only DDP and HSDP let directions be late, got {str(setting)!r}; leave wait out"
            )
        return settings
    if not isinstance(setting, (str, Codec)) or is_policy(setting):
        raise ValueError(
            f'attach: expected as codec "lowrank", "lowrank:bits=1", "none" or one such as "int8", '
            f"got {setting!r}"
        )
    return codec(setting)


@dataclass(frozen=True, kw_only=True)
class Vector:
    """The float32 gradients of some parameters, one after another, and their residuals if there are any."""

    gradients: Gradients
    grads: list[Tensor]  # views of `gradients.values`
    residual: Tensor | None

    @classmethod
    def allocate(cls, params: Mapping[str, Tensor], *, has_residual: bool) -> Vector:
        shapes = [param.shape for param in params.values()]
        sizes = [shape.numel() for shape in shapes]
        device = coding_device(next(iter(params.values())).device)

        def view_as_params(flat: Tensor) -> list[Tensor]:
            parts = flat.split_with_sizes(sizes)
            return [part.view(shape) for part, shape in zip(parts, shapes, strict=True)]

        values = torch.zeros(sum(sizes), dtype=torch.float32, device=device)
        residual = torch.zeros_like(values) if has_residual else None
        residuals = [] if residual is None else view_as_params(residual)
        gradients = Gradients(
            names=tuple(params), shapes=shapes, values=values, residuals=residuals, budget=Budget(shapes)
        )
        return cls(gradients=gradients, grads=view_as_params(values), residual=residual)

    def list_residuals(self) -> dict[str, Tensor]:
        return dict(zip(self.gradients.names, self.gradients.residuals, strict=False))


class Compression:
    """The state of the codec for one group of parameters.

    Attributes:
        is_interrupted: Whether the latest round has failed. It has fitted the bases to its rate, so all nodes
            must repeat it at that rate.
    """

    def __init__(self, settings: GradientCodec) -> None:
        self.settings = settings
        self.follows_muon = False
        self.is_interrupted = False
        self._reducer = Reducer()
        self._restart_bits: float | None = None

    @property
    def has_residual(self) -> bool:
        settings = self.settings
        return isinstance(settings, LowRankCodec) or (
            settings.bounded and not isinstance(settings, Uncompressed)
        )

    @property
    def bits(self) -> float:
        """The present rate of "lowrank"."""
        return self._restart_bits or self._reducer.rate.bits

    def describe(self) -> str:
        """Returns the codec, with the present rate if it is "lowrank"."""
        if isinstance(self.settings, LowRankCodec):
            return str(LowRankCodec(bits=self.settings.bits or self.bits))
        return str(self.settings)

    def restart_rate(self, bits: float) -> None:
        """Measures the link anew from the next live round, at ``bits``. All nodes of a new group call it."""
        self._restart_bits = bits

    def rescale(self, factor: float) -> None:
        """Expects gradients that are ``factor`` times as large; the caller scales the residuals."""
        self._reducer.rescale(factor)

    def send(self, vector: Vector, share: float, round_: Round) -> None:
        """Replaces the gradients by the sum of ``share`` times them. If that raises, no residual changes."""
        if not isinstance(self.settings, LowRankCodec):
            _send_plain(vector, share, self.settings, round_)
            return
        try:
            self._send_low_rank(vector, share, self.settings, round_)
        except BaseException:
            self._reducer.abandon_step()
            self.is_interrupted = True
            raise
        self.is_interrupted = False

    def _send_low_rank(self, vector: Vector, share: float, settings: LowRankCodec, round_: Round) -> None:
        reducer = self._reducer
        gradients = vector.gradients
        if round_.bits is not None:  # a recorded round
            settings = LowRankCodec(bits=round_.bits)
        elif self._restart_bits is not None:
            reducer.rate = Rate(self._restart_bits)
            self._restart_bits = None
        make_peers = partial(
            Peers, world=len(round_.nodes), link=round_.link, hierarchical=False, seed=0, count=_count_nothing
        )
        floor_bits = gradients.budget.choose_floor_bits(under_muon=self.follows_muon)
        voters = make_peers(submit=partial(_carry_vote, round_))
        reducer.begin_step(settings, Outlook(floor_bits=floor_bits), voters, gradients.values.device)
        round_.bits = reducer.rate.bits
        plain_codec = reducer.encoding.choose_plain_codec(gradients.values.element_size())
        if plain_codec is None:
            reducer.start(gradients, make_peers(submit=partial(_send_factors, round_)), weight=share)
        else:
            _send_plain(vector, share, plain_codec, round_)
            reducer.rate.add_call(round_.stats)
        reducer.finish_step()

    def state_dict(self) -> ReducerSnapshot:
        """Returns the state that is equal at all ranks."""
        return {**self._reducer.state_dict(), "bits": self.bits}

    def load_state_dict(self, snapshot: ReducerSnapshot) -> None:
        self._reducer = Reducer(snapshot)
        self._restart_bits = None
        self.is_interrupted = False


def _send_plain(vector: Vector, share: float, plain_codec: Codec, round_: Round) -> None:
    """Sends whole gradients. If one is not finite, all become NaN at all ranks, and the residual stays."""
    values = vector.gradients.values
    values.mul_(share)
    residual = vector.residual
    if residual is not None:
        values.add_(residual)
    errors = None if residual is None or isinstance(plain_codec, Uncompressed) else torch.zeros_like(values)
    request = Request(
        collective="all_reduce",
        inputs=[make_bundle(values, plain_codec, "gradients")],
        op=dist.ReduceOp.SUM,
        errors=errors,
        seed=round_.number,
        nonfinite="zero",
        two_hops=errors is not None,
    )
    round_.send(request)
    if round_.stats.found_nonfinite():
        values.fill_(torch.nan)
    elif residual is not None and errors is not None:
        residual.copy_(errors)
    elif residual is not None:
        residual.zero_()


def _send_factors(round_: Round, request: Request) -> Work:
    round_.send(request, has_factors=True)
    return _make_ended_work(round_.stats, request)


def _carry_vote(round_: Round, request: Request) -> Work:
    """Lets the round carry the vote on the rate, which is read only after the round."""
    round_.carry("vote", request.first_tensor)
    return _make_ended_work(round_.stats, request)


def _make_ended_work(stats: CallStats, request: Request) -> Work:
    work = Work(stats, request.results())
    work.finish(None)
    return work


def _count_nothing(_work: Work, _raw_bytes: int) -> None:
    """Leaves the counting of bytes to the owner of the rounds."""
