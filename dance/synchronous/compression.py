"""The codecs of a run, and how their messages travel in a round: as factors, or as whole gradients."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from dance.codecs import Codec, Like, Uncompressed, codec
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.pieces import copy_each
from dance.distributed.engine.request import Request, is_policy, make_bundle
from dance.distributed.work import Work
from dance.lowrank.settings import LowRankCodec, is_low_rank, may_be_late
from dance.synchronous.nonfinite import hide_nonfinite, restore_nonfinite
from dance.synchronous.rounds import Round

type GradientCodec = LowRankCodec | Codec


def parse_codec(setting: Like | LowRankCodec) -> GradientCodec:
    """Returns the codec that the argument ``codec`` names; "auto" is "lowrank" at the link's rate."""
    if setting == "auto":
        return LowRankCodec()
    if is_low_rank(setting):
        return LowRankCodec.parse(setting) if isinstance(setting, str) else setting
    if not isinstance(setting, (str, Codec)) or is_policy(setting):
        raise ValueError(
            f'attach: expected as codec "lowrank", "lowrank:bits=1", "none" or one such as "int8", '
            f"got {setting!r}"
        )
    return codec(setting)


def parse_gradient_codec(setting: Like | LowRankCodec) -> GradientCodec:
    """Like `parse_codec`, for a GAN, whose steps wait for all directions."""
    settings = parse_codec(setting)
    if may_be_late(settings):
        raise ValueError(
            f"attach: this method's steps wait for all directions, got {str(setting)!r}; leave wait out, or "
            "use dance.attach"
        )
    return settings


class LateMessage:
    """The directions that a step has not waited for. If no round delivers them, residuals keep them."""

    def __init__(self, request: Request) -> None:
        self.request = request
        self.stats = CallStats(collective="all_reduce", world=1, numel=0, nonfinite=True)

    def accept(self, round_: Round) -> None:
        """Notes that ``round_`` has replaced the inputs of the request by their sums."""
        vars(self.stats).update(vars(round_.stats))


class FactorMessage:
    """Sends the reducer's first request in a round, and holds back the second, which has the late part."""

    def __init__(self, round_: Round) -> None:
        self.late: LateMessage | None = None
        self._round: Round | None = round_

    def submit(self, request: Request) -> Work:
        round_ = self._round
        self._round = None
        if round_ is None:
            self.late = LateMessage(request)
            return _make_ended_work(self.late.stats, request)
        round_.send(request, has_factors=True)
        return _make_ended_work(round_.stats, request)


def send_plain(
    grads: Sequence[Tensor], residual: Tensor | None, share: float, plain_codec: Codec, round_: Round
) -> None:
    """Sends whole gradients. If compression meets NaN or infinity, all become NaN, and the residual stays."""
    sizes = [len(grad) for grad in grads]
    values = torch.empty(sum(sizes), dtype=torch.float32, device=grads[0].device)
    parts = values.split_with_sizes(sizes)
    copy_each(parts, grads)
    values.mul_(share)
    if residual is not None:
        values.add_(residual)
    is_exact = isinstance(plain_codec, Uncompressed)
    if is_exact:
        hide_nonfinite(values)
    errors = None if residual is None or is_exact else torch.zeros_like(values)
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
    if is_exact:
        round_.has_nonfinite_sums = restore_nonfinite(values)
    if round_.stats.found_nonfinite():
        values.fill_(torch.nan)
    elif residual is not None and errors is not None:
        residual.copy_(errors)
    elif residual is not None:
        residual.zero_()
    copy_each(grads, parts)


def carry_vote(round_: Round, request: Request) -> Work:
    """Lets the round carry the vote on the rate, which is read only after the round."""
    round_.carry("vote", request.first_tensor)
    return _make_ended_work(round_.stats, request)


def _make_ended_work(stats: CallStats, request: Request) -> Work:
    work = Work(stats, request.results())
    work.finish(None)
    return work
