"""`Compression`: sends the gradients of a group in a round, by "lowrank" or by a plain codec."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor

from dance.codecs import Codec, Like, Uncompressed, codec
from dance.distributed.call_stats import CallStats
from dance.distributed.device_packets import coding_device
from dance.distributed.pieces import copy_each
from dance.distributed.request import Request, is_policy, make_bundle
from dance.distributed.work import Work
from dance.lowrank.budget import Budget
from dance.lowrank.outlook import Outlook
from dance.lowrank.peers import Peers
from dance.lowrank.planner import Gradients
from dance.lowrank.precision import refine
from dance.lowrank.rate import Rate
from dance.lowrank.reducer import Reducer, ReducerSnapshot
from dance.lowrank.settings import MAX_BITS, LowRankCodec, Setting, is_low_rank, may_be_late
from dance.synchronous.memory import find_affordable_bits
from dance.synchronous.nonfinite import hide_nonfinite, restore_nonfinite
from dance.synchronous.rounds import Round

GradientCodec: TypeAlias = LowRankCodec | Codec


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
    """Like `parse_codec`, for the methods whose steps wait for all directions."""
    settings = parse_codec(setting)
    if may_be_late(settings):
        raise ValueError(
            f"attach: this method's steps wait for all directions, got {str(setting)!r}; leave wait out, or "
            "use dance.attach"
        )
    return settings


@dataclass(frozen=True, kw_only=True)
class Vector:
    """The parameters whose gradients travel, and their float32 residuals if the codec has any.

    Attributes:
        device: Where the gradients are encoded.
        residuals: Views of ``residual``, by name.
    """

    shapes: Mapping[str, torch.Size]
    device: torch.device
    budget: Budget
    residual: Tensor | None
    residuals: dict[str, Tensor]

    @classmethod
    def allocate(cls, params: Mapping[str, Tensor], *, has_residual: bool) -> Vector:
        shapes = {name: param.shape for name, param in params.items()}
        device = coding_device(next(iter(params.values())).device)
        residual = None
        residuals = {}
        if has_residual:
            sizes = [shape.numel() for shape in shapes.values()]
            residual = torch.zeros(sum(sizes), dtype=torch.float32, device=device)
            for name, part in zip(shapes, residual.split_with_sizes(sizes), strict=True):
                residuals[name] = part.view(shapes[name])
        budget = Budget(shapes.values())
        return cls(shapes=shapes, device=device, budget=budget, residual=residual, residuals=residuals)


class LateMessage:
    """The directions that a step has not waited for. If no round delivers them, residuals keep them."""

    def __init__(self, request: Request) -> None:
        self.request = request
        self.stats = CallStats(collective="all_reduce", world=1, numel=0, nonfinite=True)

    def accept(self, round_: Round) -> None:
        """Notes that ``round_`` has replaced the inputs of the request by their sums."""
        vars(self.stats).update(vars(round_.stats))


class Compression:
    """The state of the codec for one group of parameters.

    Attributes:
        is_interrupted: Whether the latest round has failed. It has fitted the bases to its setting, so all
            nodes must repeat it at that setting.
    """

    def __init__(self, settings: GradientCodec) -> None:
        self.settings = settings
        self._follows_muon = False
        self.is_interrupted = False
        self._reducer = Reducer()
        self._restart_setting: Setting | None = None
        self._late: LateMessage | None = None

    @property
    def has_residual(self) -> bool:
        settings = self.settings
        return isinstance(settings, LowRankCodec) or (
            settings.wants_feedback and not isinstance(settings, Uncompressed)
        )

    @property
    def setting(self) -> Setting:
        """The present setting of "lowrank"."""
        return self._restart_setting or Setting(self._reducer.rate.bits, self._reducer.rate.wait)

    def describe(self) -> str:
        """Returns the codec, with the present setting if it is "lowrank"."""
        if isinstance(self.settings, LowRankCodec) and self.settings.bits is None:
            return str(LowRankCodec(bits=self.setting.bits, wait=self.setting.wait))
        return str(self.settings)

    def restart_rate(self, setting: Setting) -> None:
        """Measures the link anew from the next live round, at ``setting``. All nodes call it."""
        self._restart_setting = setting

    def follow_muon(self) -> None:
        """Chooses only settings that suit an optimizer which orthogonalizes its updates."""
        self._follows_muon = True

    def rescale(self, factor: float) -> None:
        """Expects gradients that are ``factor`` times as large; the caller scales the residuals."""
        self._reducer.rescale(factor)

    def take_late(self) -> LateMessage | None:
        """Returns what the last round has left to send. Its fate must be known before any other call."""
        late = self._late
        self._late = None
        return late

    def settle(self) -> None:
        """Deducts from the residuals what a late message has delivered."""
        self._reducer.settle()

    def drop_late(self, names: set[str]) -> None:
        """Makes all nodes drop the late directions of ``names``; call it before you clear their residuals."""
        self._reducer.drop_late(names)

    def send(
        self, grads: Sequence[Tensor], vector: Vector, share: float, round_: Round, compute_s: float
    ) -> None:
        """Replaces the flat ``grads`` by the sum of ``share`` times them. If that raises, nothing changes.

        ``compute_s`` is the time of a recent step without communication; 0 if it is not known.
        """
        if not isinstance(self.settings, LowRankCodec):
            _send_plain(grads, vector, share, self.settings, round_)
            return
        try:
            self._send_low_rank(grads, vector, share, round_, compute_s)
        except BaseException:
            self._reducer.abandon_step()
            self.is_interrupted = True
            raise
        self.is_interrupted = False

    def send_finely(self, grads: Sequence[Tensor], vector: Vector, share: float, round_: Round) -> None:
        """Like `send`, but with a fine codec. The setting of "lowrank" stays for later rounds."""
        self._reducer.end_overlap()
        self.is_interrupted = False
        _send_plain(grads, vector, share, refine(self.settings), round_)

    def _send_low_rank(
        self, grads: Sequence[Tensor], vector: Vector, share: float, round_: Round, compute_s: float
    ) -> None:
        settings = self.settings
        assert isinstance(settings, LowRankCodec)
        reducer = self._reducer
        floor_bits = vector.budget.choose_floor_bits(under_muon=self._follows_muon)
        is_automatic = settings.bits is None
        if round_.setting is not None:  # a recorded round
            settings = LowRankCodec(bits=round_.setting.bits, wait=round_.setting.wait)
        elif is_automatic and len(round_.nodes) == 1:
            settings = self._hold_setting(round_, floor_bits)
        elif self._restart_setting is not None:
            reducer.rate = Rate(*self._restart_setting)
            self._restart_setting = None
        make_peers = partial(
            Peers, world=len(round_.nodes), link=round_.link, hierarchical=False, seed=0, count=_count_nothing
        )
        outlook = Outlook(
            floor_bits=floor_bits,
            compute_s=compute_s,
            allows_late=not self._follows_muon,
            find_max_bits=partial(find_affordable_bits, vector.device, vector.budget.numel),
        )
        reducer.begin_step(settings, outlook, make_peers(submit=partial(_carry_vote, round_)), vector.device)
        round_.setting = Setting(reducer.rate.bits, reducer.rate.wait)
        round_.worth = reducer.rate.worth
        if is_automatic and round_.is_private:
            _keep_gradients(grads, vector, share, round_)
            reducer.finish_step()
            return
        plain_codec = reducer.encoding.choose_plain_codec(torch.float32.itemsize)
        if plain_codec is not None:
            _send_plain(grads, vector, share, plain_codec, round_)
            reducer.rate.add_call(round_.stats)
            reducer.finish_step()
            return
        message = _FactorMessage(round_)
        peers = make_peers(submit=message.submit)
        for (name, shape), values in zip(vector.shapes.items(), grads, strict=True):
            residuals = [vector.residuals[name]]
            gradients = Gradients(
                names=(name,), shapes=[shape], values=values, residuals=residuals, budget=vector.budget
            )
            reducer.start(gradients, peers, weight=share)
        reducer.finish_step()
        self._late = message.late

    def _hold_setting(self, round_: Round, floor_bits: float) -> LowRankCodec:
        """Returns the codec of a node that is alone, and keeps the link's setting for the others' return."""
        setting = self.setting
        if not setting.is_late:
            setting = Setting(max(setting.bits, floor_bits))
        self._restart_setting = setting
        if round_.is_private:
            return LowRankCodec(bits=MAX_BITS)
        return LowRankCodec(bits=setting.bits, wait=setting.wait)

    def state_dict(self) -> ReducerSnapshot:
        """Returns the state that is equal at all ranks."""
        snapshot = self._reducer.state_dict()
        write_setting(snapshot, self.setting)
        return snapshot

    def load_state_dict(self, snapshot: ReducerSnapshot) -> None:
        self._reducer = Reducer(snapshot)
        self._restart_setting = None
        self._late = None
        self.is_interrupted = False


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


def _keep_gradients(grads: Sequence[Tensor], vector: Vector, share: float, round_: Round) -> None:
    """Ends a private round with the exact gradients and all residuals. It copies neither."""
    round_.send()
    assert vector.residual is not None
    torch._foreach_mul_(list(grads), share)
    torch._foreach_add_(list(grads), [residual.view(-1) for residual in vector.residuals.values()])
    vector.residual.zero_()
    sums = torch.stack([grad.sum(dtype=torch.float32) for grad in grads])
    round_.has_nonfinite_sums = not sums.isfinite().all()


def _send_plain(
    grads: Sequence[Tensor], vector: Vector, share: float, plain_codec: Codec, round_: Round
) -> None:
    """Sends whole gradients. If compression meets NaN or infinity, all become NaN, and the residual stays."""
    sizes = [len(grad) for grad in grads]
    values = torch.empty(sum(sizes), dtype=torch.float32, device=vector.device)
    parts = values.split_with_sizes(sizes)
    copy_each(parts, grads)
    values.mul_(share)
    residual = vector.residual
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
