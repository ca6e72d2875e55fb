"""`RoundMean`: replaces the gradients of a group of parameters by their weighted mean over the ranks.

Only the *active* parameters travel: those that have lately had a gradient at some rank. So frozen ones cost
nothing, even in an optimizer. Each round carries a *tally*: the sum of the ranks' weights, and for each
parameter the ranks that have a gradient. It also counts the ranks that mask each gradient, and those that
discard gradients habitually. In the next rounds after either, all gradients get a fine codec.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TypedDict

import torch
from torch import Tensor

from dance.codecs import Uncompressed
from dance.distributed.devices.device_packets import coding_device
from dance.distributed.engine.request import FLOATS
from dance.gradients.mean import GradientMean, make_residuals
from dance.gradients.migration import convert_averager
from dance.lowrank.budget import Budget
from dance.lowrank.discards import HABIT_PASSES
from dance.lowrank.look_ahead import LookAhead
from dance.lowrank.peers import Peers
from dance.lowrank.planner import Gradients
from dance.lowrank.precision import is_fine, refine
from dance.lowrank.rate import Rate
from dance.lowrank.reducer import Reducer, ReducerSnapshot
from dance.lowrank.settings import MAX_BITS, LowRankCodec, Setting
from dance.pace.report import Pace
from dance.synchronous.compression import FactorMessage, GradientCodec, LateMessage, carry_vote, send_plain
from dance.synchronous.memory import find_affordable_bits
from dance.synchronous.rounds import Round

_MAX_IDLE_ROUNDS = 64  # without any gradient, after which a parameter stops travelling
_MASK_UNIT = 1 << 12  # lets one float32 of the tally hold two counts of ranks


class SharedState(TypedDict):
    """The state that is equal at all ranks."""

    idle_rounds: dict[str, int]  # of the active parameters
    total_weight: float
    loss_scale: float | None
    fine_rounds: int
    compression: ReducerSnapshot


class RoundMean(GradientMean):
    """Changes its residuals only after a round has ended, so it needs no copies to repeat one.

    Attributes:
        shapes: Of the parameters whose gradients travel.
        device: Where these are encoded.
        is_interrupted: Whether the latest round has failed. It has fitted the bases to its setting, so all
            nodes must repeat it at that setting.
        is_complete: Whether the last round has delivered all gradients. One that activates some parameters,
            or finds a new mask, needs another.
        used_names: Those of the parameters that had a gradient in it, at any rank.
    """

    def __init__(
        self, params: Mapping[str, Tensor], codec: GradientCodec, look_ahead: LookAhead, pace: Pace
    ) -> None:
        super().__init__(codec, look_ahead=look_ahead, pace=pace, undo=False)
        self.params = dict(params)
        self.shapes: dict[str, torch.Size] = {}
        self.device = torch.device("cpu")
        self.is_interrupted = False
        self.is_complete = False
        self.used_names: set[str] = set()
        self._idle_rounds: dict[str, int] = {}
        self._fine_rounds = 0  # that are left
        self._total_weight = 1.0  # of the last round
        self._was_finite = True
        self._residual: Tensor | None = None  # of which all residuals are views
        self._restart_setting: Setting | None = None
        self._late: LateMessage | None = None

    @property
    def active_params(self) -> dict[str, Tensor]:
        return {name: self.params[name] for name in self._idle_rounds}

    @property
    def averaged_params(self) -> dict[str, Tensor]:
        """The parameters to which the last round has given a gradient."""
        return {name: self.params[name] for name in self.shapes if name in self.used_names}

    @property
    def was_finite(self) -> bool:
        return self._was_finite

    @property
    def setting(self) -> Setting:
        return self._restart_setting or super().setting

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

    # ------------------------------------------------------------------------------------------------ rounds

    @torch.no_grad()
    def average(self, grads: Sequence[Tensor | None], weight: float, round_: Round) -> None:
        """Sends this rank's ``grads``, one for each parameter, and gives the parameters their mean.

        It works in place where it can. A parameter that no rank has used is left alone.
        """
        if tuple(self.shapes) != tuple(self._idle_rounds):
            self._select()
        suspects = self._find_suspects(grads)
        entries = [
            (grad is not None) + _MASK_UNIT * (name in suspects)
            for name, grad in zip(self.params, grads, strict=True)
        ]
        has_habit = bool(self.discards.habitual) and not is_fine(self.codec)
        tally = torch.tensor([weight, has_habit, *entries], dtype=torch.float32, device="cpu")
        round_.carry("tally", tally)
        is_coarse = bool(self.shapes) and self._fine_rounds == 0
        copies = {name: grad.clone() for name, grad in suspects.items()} if is_coarse else {}
        if not is_coarse:
            self.drop_residuals(self.masked | suspects.keys())  # a mask may have changed
        grads_by_name = dict(zip(self.params, grads, strict=True))
        means = {
            name: _flatten(name, grads_by_name[name], self.params[name], self.device) for name in self.shapes
        }
        if means:
            with self._keep_zeros(means, grads_by_name, round_):
                self._send(list(means.values()), weight / self._total_weight, round_, is_fine=not is_coarse)
        else:
            round_.send()

        total_weight, num_habits, *sums = tally.tolist()
        counts = [total % _MASK_UNIT for total in sums]
        if total_weight not in (0.0, self._total_weight):  # a node was lost or has come, or weights vary
            if means:
                torch._foreach_mul_(list(means.values()), self._total_weight / total_weight)
            self._total_weight = total_weight
        self.used_names = {name for name, count in zip(self.params, counts, strict=True) if count}
        self.is_complete = self.used_names <= self._idle_rounds.keys()
        self._count_idle_rounds()
        for name, param in self.averaged_params.items():
            _write_gradient(param, means.pop(name))
            round_.plain_nbytes += param.nbytes

        rows = zip(self.params, counts, sums, strict=True)
        masked_names = [name for name, count, total in rows if count and total // _MASK_UNIT == count]
        self._fine_rounds = max(self._fine_rounds - 1, int(num_habits > 0))
        self.masked = set(masked_names)
        if masked_names:
            self._fine_rounds = HABIT_PASSES
        if masked_names and is_coarse:
            self.is_complete = False
            self._restore_gradients(masked_names, copies)
        self._was_finite = not round_.stats.found_nonfinite()

    def _find_suspects(self, grads: Sequence[Tensor | None]) -> dict[str, Tensor]:
        """Returns the gradients that seem to be masked at this rank."""
        if self._fine_rounds > 0:  # a mask that the ranks no longer find expires
            self.checked_names = set()
        pairs = zip(self.params, grads, strict=True)
        dense_grads = {name: grad for name, grad in pairs if grad is not None and not grad.is_sparse}
        params = {name: self.params[name] for name in dense_grads}
        return {name: dense_grads[name] for name in self.find_suspects(params, dense_grads.__getitem__)}

    def _restore_gradients(self, names: Collection[str], copies: Mapping[str, Tensor]) -> None:
        """Gives ``names`` this rank's gradients back, for a round that is repeated."""
        for name in names:
            grad = self.params[name].grad
            if grad is not None and name in copies:
                grad.copy_(copies[name])
            elif grad is not None:
                grad.zero_()

    @contextmanager
    def _keep_zeros(
        self, means: Mapping[str, Tensor], grads: Mapping[str, Tensor | None], round_: Round
    ) -> Iterator[None]:
        """A gradient that is zero at all ranks stays so, whatever the block's codec adds to it.

        That would discard a residual which has travelled, so a rank holds it back while its gradient is zero.
        "lowrank" does that by itself.
        """
        if isinstance(self.codec, Uncompressed):
            yield
            return
        counts = _find_nonzero(list(means.values()))
        round_.carry("nonzero", counts)
        residuals = self.residuals
        holds_back = self.leaves_residuals and not isinstance(self.codec, LowRankCodec)
        held = {}
        for name, count in zip(means, counts.tolist(), strict=True):
            if count == 0 and grads[name] is not None and holds_back:
                held[name] = residuals.residual(name).clone()
                residuals.residual(name).zero_()
        try:
            yield
            for name, count in zip(means, counts.tolist(), strict=True):
                if count == 0:
                    means[name].zero_()
                if count == 0 and name in held:
                    residuals.residual(name).zero_()  # the error of what was just discarded
        finally:
            for name, residual in held.items():
                residuals.residual(name).add_(residual)

    def _count_idle_rounds(self) -> None:
        idle_rounds = {}
        for name in self.params:
            count = 0 if name in self.used_names else self._idle_rounds.get(name, _MAX_IDLE_ROUNDS) + 1
            if count <= _MAX_IDLE_ROUNDS:
                idle_rounds[name] = count
        self._idle_rounds = idle_rounds

    def _select(self) -> None:
        """Makes only the gradients of the active parameters travel, and keeps their residuals."""
        names = self._idle_rounds.keys()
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

    def _send(self, grads: Sequence[Tensor], share: float, round_: Round, *, is_fine: bool) -> None:
        """Replaces the flat ``grads`` by the sum of ``share`` times them. If that raises, nothing changes.

        With ``is_fine`` it takes a fine codec, and the setting of "lowrank" stays for later rounds.
        """
        self.is_interrupted = False
        if is_fine or not isinstance(self.codec, LowRankCodec):
            self.low_rank.end_overlap()
            send_plain(grads, self._residual, share, refine(self.codec) if is_fine else self.codec, round_)
            return
        try:
            self._send_low_rank(grads, share, round_)
        except BaseException:
            self.low_rank.abandon_step()
            self.is_interrupted = True
            raise

    def _send_low_rank(self, grads: Sequence[Tensor], share: float, round_: Round) -> None:
        reducer = self.low_rank
        # The owner of the rounds counts their bytes.
        make_peers = partial(
            Peers,
            world=len(round_.nodes),
            link=round_.link,
            hierarchical=False,
            seed=0,
            count=lambda *_: None,
        )
        voters = make_peers(submit=partial(carry_vote, round_))
        find_max_bits = partial(find_affordable_bits, self.device, self.budget.numel)
        self.choose_setting(self._fix_codec(round_), voters, self.device, find_max_bits)
        round_.setting = Setting(reducer.rate.bits, reducer.rate.wait)
        round_.worth = reducer.rate.worth
        message = FactorMessage(round_)
        if self.codec.bits is None and round_.is_private:
            self._keep_gradients(grads, share, round_)
        elif plain_codec := reducer.encoding.choose_plain_codec(torch.float32.itemsize):
            send_plain(grads, self._residual, share, plain_codec, round_)
            reducer.rate.add_call(round_.stats)
        else:
            self._start_each(grads, share, make_peers(submit=message.submit))
        reducer.finish_step()
        self._late = message.late

    def _start_each(self, grads: Sequence[Tensor], share: float, peers: Peers) -> None:
        """Does `start_tiles` for each tensor, without its checks: `_select` has made the residuals."""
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

    # ------------------------------------------------------------------------------------------------- state

    def save_shared(self) -> SharedState:
        compression = self.low_rank.state_dict()
        write_setting(compression, self.setting)
        return SharedState(
            idle_rounds=dict(self._idle_rounds),
            total_weight=self._total_weight,
            loss_scale=self.loss_scale,
            fine_rounds=self._fine_rounds,
            compression=compression,
        )

    def load_shared(self, state: SharedState) -> None:
        """Loads a result of `save_shared`, and clears the residuals."""
        state = convert_averager(state)
        idle_rounds = state["idle_rounds"]
        self._idle_rounds = {name: idle_rounds[name] for name in self.params if name in idle_rounds}
        self.checked_names = set(self._idle_rounds)
        self._total_weight = state["total_weight"]
        self._fine_rounds = state["fine_rounds"]
        self.loss_scale = state["loss_scale"]
        self.low_rank = Reducer(state["compression"])
        self.residuals = make_residuals(undo=False)
        self.used_names = set()
        self.is_interrupted = False
        self._was_finite = True
        self._restart_setting = None
        self._late = None
        self._residual = None  # so that two are never held at once
        self._select()

    def load_residuals(self, residuals: Mapping[str, Tensor]) -> None:
        """Copies those of ``residuals`` whose gradients travel."""
        for name in filter(self.residuals.has_residual, residuals):
            self.residuals.residual(name).view(self.shapes[name]).copy_(residuals[name])


def write_setting(snapshot: ReducerSnapshot, setting: Setting) -> None:
    snapshot["bits"] = setting.bits
    snapshot.pop("wait", None)
    if setting.is_late:
        snapshot["wait"] = setting.wait


def _flatten(name: str, grad: Tensor | None, param: Tensor, device: torch.device) -> Tensor:
    """Returns a flat view of ``grad`` that the core can read, or else a copy; zeros for a missing one."""
    dtype = param.dtype if param.dtype in FLOATS else torch.float32
    if grad is None:
        return torch.zeros(param.numel(), dtype=dtype, device=device)
    if grad.is_sparse or grad.is_complex():
        raise ValueError(
            f"attach: the gradient of {name} is sparse or complex, but must be dense and real; "
            "build embeddings with sparse=False, and store complex weights as torch.view_as_real does"
        )
    return grad.to(device, dtype).contiguous().view(-1)


def _find_nonzero(grads: Sequence[Tensor]) -> Tensor:
    """Returns 1 for each of the flat ``grads`` that has an entry other than zero, and else 0, on the CPU."""
    norms = torch.stack(torch._foreach_norm(list(grads), 1))
    return (norms != 0).to("cpu", torch.float32)


def _write_gradient(param: Tensor, mean: Tensor) -> None:
    if param.grad is not None and param.grad.data_ptr() == mean.data_ptr():
        return
    if param.grad is None:
        param.grad = torch.empty_like(param)
    param.grad.copy_(mean.view(param.shape))
