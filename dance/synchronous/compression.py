"""`RoundMean`: the mean of a group's gradients, which travels in a round by "lowrank" or a plain codec."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from dance.codecs import Codec, Like, Uncompressed, codec
from dance.distributed.devices.device_packets import coding_device
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.pieces import copy_each
from dance.distributed.engine.request import Request, is_policy, make_bundle
from dance.distributed.work import Work
from dance.gradients.mean import GradientMean, make_residuals
from dance.lowrank.budget import Budget
from dance.lowrank.look_ahead import LookAhead
from dance.lowrank.peers import Peers
from dance.lowrank.planner import Gradients
from dance.lowrank.precision import refine
from dance.lowrank.rate import Rate
from dance.lowrank.reducer import Reducer, ReducerSnapshot
from dance.lowrank.settings import MAX_BITS, LowRankCodec, Setting, is_low_rank, may_be_late
from dance.pace.report import Pace
from dance.synchronous.memory import find_affordable_bits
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


class RoundMean(GradientMean):
    """Changes its residuals only after a round has ended, so it needs no copies to repeat one.

    Attributes:
        shapes: Of the parameters whose gradients travel.
        device: Where these are encoded.
        loss_scale: That of the residuals, if it is known.
        is_interrupted: Whether the latest round has failed. It has fitted the bases to its setting, so all
            nodes must repeat it at that setting.
    """

    def __init__(
        self, params: Mapping[str, Tensor], codec: GradientCodec, look_ahead: LookAhead, pace: Pace
    ) -> None:
        super().__init__(codec, look_ahead=look_ahead, pace=pace, undo=False)
        self.params = dict(params)
        self.shapes: dict[str, torch.Size] = {}
        self.device = torch.device("cpu")
        self.loss_scale: float | None = None
        self.is_interrupted = False
        self._was_finite = True
        self._residual: Tensor | None = None  # of which all residuals are views
        self._restart_setting: Setting | None = None
        self._late: LateMessage | None = None

    def select(self, names: Collection[str]) -> None:
        """Makes only the gradients of ``names`` travel, and keeps their residuals."""
        self.low_rank.settle()
        old_residuals = self.residuals
        self.residuals = make_residuals(undo=False)
        self.shapes = {name: self.params[name].shape for name in names}
        self.budget = Budget(self.shapes.values())
        self._residual = None
        if names:
            self.device = coding_device(self.params[next(iter(names))].device)
        if not names or not self.leaves_residuals:
            return
        sizes = [shape.numel() for shape in self.shapes.values()]
        self._residual = torch.zeros(sum(sizes), dtype=torch.float32, device=self.device)
        for name, residual in zip(names, self._residual.split_with_sizes(sizes), strict=True):
            self.residuals.put("residual", name, residual)
            if old_residuals.has_residual(name):
                residual.copy_(old_residuals.residual(name))

    def load_residuals(self, residuals: Mapping[str, Tensor]) -> None:
        """Copies those of ``residuals`` whose gradients travel."""
        for name in filter(self.residuals.has_residual, residuals):
            self.residuals.residual(name).view(self.shapes[name]).copy_(residuals[name])

    def follow_loss_scale(self, loss_scale: float | None) -> None:
        """Converts the residuals, and the magnitudes that the codec expects, to the next gradients' scale."""
        if loss_scale is not None and 0.0 < loss_scale < math.inf:
            self.rescale(loss_scale / (self.loss_scale or loss_scale))
            self.loss_scale = loss_scale

    @property
    def was_finite(self) -> bool:
        return self._was_finite

    def end_rounds(self, names: Collection[str], last_round: Round) -> None:
        """Ends a pass whose rounds have given ``names`` their mean."""
        self._was_finite = not last_round.stats.found_nonfinite()
        self.end_pass(names, last_round.bits)

    @property
    def setting(self) -> Setting:
        """The present setting of "lowrank"."""
        return self._restart_setting or Setting(self.low_rank.rate.bits, self.low_rank.rate.wait)

    def describe(self) -> str:
        """Returns the codec, with the present setting if it is "lowrank"."""
        if isinstance(self.codec, LowRankCodec) and self.codec.bits is None:
            return str(LowRankCodec(bits=self.setting.bits, wait=self.setting.wait))
        return str(self.codec)

    def restart_rate(self, setting: Setting) -> None:
        """Measures the link anew from the next live round, at ``setting``. All nodes call it."""
        self._restart_setting = setting

    def take_late(self) -> LateMessage | None:
        """Returns what the last round has left to send. Its fate must be known before any other call."""
        late = self._late
        self._late = None
        return late

    def send(self, grads: Sequence[Tensor], share: float, round_: Round, *, is_fine: bool) -> None:
        """Replaces the flat ``grads`` by the sum of ``share`` times them. If that raises, nothing changes.

        With ``is_fine`` it takes a fine codec, and the setting of "lowrank" stays for later rounds.
        """
        self.is_interrupted = False
        if is_fine or not isinstance(self.codec, LowRankCodec):
            self.low_rank.end_overlap()
            _send_plain(grads, self._residual, share, refine(self.codec) if is_fine else self.codec, round_)
            return
        try:
            self._send_low_rank(grads, share, round_)
        except BaseException:
            self.low_rank.abandon_step()
            self.is_interrupted = True
            raise

    def _send_low_rank(self, grads: Sequence[Tensor], share: float, round_: Round) -> None:
        reducer = self.low_rank
        make_peers = partial(
            Peers, world=len(round_.nodes), link=round_.link, hierarchical=False, seed=0, count=_count_nothing
        )
        voters = make_peers(submit=partial(_carry_vote, round_))
        find_max_bits = partial(find_affordable_bits, self.device, self.budget.numel)
        self.choose_setting(self._fix_codec(round_), voters, self.device, find_max_bits)
        round_.setting = Setting(reducer.rate.bits, reducer.rate.wait)
        round_.worth = reducer.rate.worth
        message = _FactorMessage(round_)
        if self.codec.bits is None and round_.is_private:
            self._keep_gradients(grads, share, round_)
        elif plain_codec := reducer.encoding.choose_plain_codec(torch.float32.itemsize):
            _send_plain(grads, self._residual, share, plain_codec, round_)
            reducer.rate.add_call(round_.stats)
        else:
            self._start_each(grads, share, make_peers(submit=message.submit))
        reducer.finish_step()
        self._late = message.late

    def _start_each(self, grads: Sequence[Tensor], share: float, peers: Peers) -> None:
        """Does `start_tiles` for each tensor, without its checks: `select` has made the residuals."""
        for (name, shape), values in zip(self.shapes.items(), grads, strict=True):
            residuals = [self.residuals.residual(name)]
            gradients = Gradients(
                names=(name,), shapes=[shape], values=values, residuals=residuals, budget=self.budget
            )
            self.low_rank.start(gradients, peers, weight=share)

    def _fix_codec(self, round_: Round) -> LowRankCodec:
        """Returns the codec of a round. A lone node keeps the link's setting for the others' return."""
        codec: LowRankCodec = self.codec
        if round_.setting is not None:  # a recorded round
            return LowRankCodec(bits=round_.setting.bits, wait=round_.setting.wait)
        if codec.bits is None and len(round_.nodes) == 1:
            held = self.setting if self.setting.is_late else Setting(max(self.setting.bits, self.floor_bits))
            self._restart_setting = held
            return (
                LowRankCodec(bits=MAX_BITS)
                if round_.is_private
                else LowRankCodec(bits=held.bits, wait=held.wait)
            )
        if self._restart_setting is not None:
            self.low_rank.rate = Rate(*self._restart_setting)
            self._restart_setting = None
        return codec

    def _keep_gradients(self, grads: Sequence[Tensor], share: float, round_: Round) -> None:
        """Ends a private round with the exact gradients and all residuals. It copies neither."""
        round_.send()
        assert self._residual is not None
        torch._foreach_mul_(list(grads), share)
        torch._foreach_add_(list(grads), [self.residuals.residual(name) for name in self.shapes])
        self._residual.zero_()
        sums = torch.stack([grad.sum(dtype=torch.float32) for grad in grads])
        round_.has_nonfinite_sums = not sums.isfinite().all()

    def save_shared(self) -> ReducerSnapshot:
        """Returns the bases and the setting, which are equal at all ranks."""
        snapshot = self.low_rank.state_dict()
        write_setting(snapshot, self.setting)
        return snapshot

    def load_shared(self, snapshot: ReducerSnapshot) -> None:
        """Loads them, and lets go of all residuals."""
        self.low_rank = Reducer(snapshot)
        self.is_interrupted = False
        self._was_finite = True
        self._restart_setting = None
        self._late = None
        self.select(())


def write_setting(snapshot: ReducerSnapshot, setting: Setting) -> None:
    snapshot["bits"] = setting.bits
    snapshot.pop("wait", None)
    if setting.is_late:
        snapshot["wait"] = setting.wait


class _FactorMessage:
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


def _send_plain(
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
