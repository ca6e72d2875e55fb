"""`GradientAverager`: replaces the gradients of a group of parameters by their weighted mean over the ranks.

Only the *active* parameters travel: those that have lately had a gradient at some rank. So frozen ones cost
nothing, even in an optimizer. Each round carries a *tally*: the sum of the ranks' weights, and for each
parameter the ranks that have a gradient. It also counts the ranks that mask each gradient, and those that
discard gradients habitually. In the next rounds after either, all gradients get a fine codec.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TypedDict

import torch
from torch import Tensor

from dance.codecs import Uncompressed
from dance.distributed.engine.request import FLOATS
from dance.gradients.migration import convert_averager
from dance.lowrank.discards import HABIT_PASSES
from dance.lowrank.masks import is_masked
from dance.lowrank.precision import is_fine
from dance.lowrank.reducer import ReducerSnapshot
from dance.lowrank.settings import LowRankCodec
from dance.synchronous.compression import RoundMean
from dance.synchronous.rounds import Round

_MAX_IDLE_ROUNDS = 64  # without any gradient, after which a parameter is no longer sent
_MASK_UNIT = 1 << 12  # lets one float32 of the tally hold two counts of ranks


class AveragerState(TypedDict):
    """The state that is equal at all ranks."""

    idle_rounds: dict[str, int]  # of the active parameters
    total_weight: float
    loss_scale: float | None
    fine_rounds: int
    compression: ReducerSnapshot


class GradientAverager:
    """Triggers a ``mean``. A round that activates some parameters, or finds a new mask, is repeated.

    Attributes:
        is_complete: Whether the last round has delivered all gradients.
        used_names: Those of the parameters that had a gradient in it, at any rank.
    """

    def __init__(self, mean: RoundMean) -> None:
        self.mean = mean
        self.params = mean.params
        self.is_complete = False
        self.used_names: set[str] = set()
        self._idle_rounds: dict[str, int] = {}
        self._fine_rounds = 0  # that are left
        self._total_weight = 1.0  # of the last round

    @property
    def active_params(self) -> dict[str, Tensor]:
        return {name: self.params[name] for name in self._idle_rounds}

    @property
    def averaged_params(self) -> dict[str, Tensor]:
        """The parameters to which the last round has given a gradient."""
        return {name: self.params[name] for name in self.mean.shapes if name in self.used_names}

    @torch.no_grad()
    def average(self, grads: Sequence[Tensor | None], weight: float, round_: Round) -> None:
        """Sends this rank's ``grads``, one for each parameter, and gives the parameters their mean.

        It works in place where it can. A parameter that no rank has used is left alone.
        """
        mean = self.mean
        if tuple(mean.shapes) != tuple(self._idle_rounds):
            mean.select(self._idle_rounds)
        suspects = self._find_suspects(grads)
        entries = [
            (grad is not None) + _MASK_UNIT * (name in suspects)
            for name, grad in zip(self.params, grads, strict=True)
        ]
        has_habit = bool(mean.discards.habitual) and not is_fine(mean.codec)
        tally = torch.tensor([weight, has_habit, *entries], dtype=torch.float32, device="cpu")
        round_.carry("tally", tally)
        is_coarse = bool(mean.shapes) and self._fine_rounds == 0
        copies = {name: grad.clone() for name, grad in suspects.items()} if is_coarse else {}
        if not is_coarse:
            mean.drop_residuals(mean.masked | suspects.keys())  # a mask may have changed
        grads_by_name = dict(zip(self.params, grads, strict=True))
        means = {
            name: _flatten(name, grads_by_name[name], self.params[name], mean.device) for name in mean.shapes
        }
        if means:
            with self._keep_zeros(means, grads_by_name, round_):
                mean.send(list(means.values()), weight / self._total_weight, round_, is_fine=not is_coarse)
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

        rows = zip(self.params, counts, sums, strict=True)
        masked_names = [name for name, count, total in rows if count and total // _MASK_UNIT == count]
        self._fine_rounds = max(self._fine_rounds - 1, int(num_habits > 0))
        mean.masked = set(masked_names)
        if masked_names:
            self._fine_rounds = HABIT_PASSES
        if masked_names and is_coarse:
            self.is_complete = False
            self._restore_gradients(masked_names, copies)

    def _find_suspects(self, grads: Sequence[Tensor | None]) -> dict[str, Tensor]:
        """Returns the gradients that seem to be masked at this rank."""
        if isinstance(self.mean.codec, Uncompressed):
            return {}
        checks_weights = not self.mean.shapes or self._fine_rounds > 0
        suspects = {}
        for (name, param), grad in zip(self.params.items(), grads, strict=True):
            if (
                grad is not None
                and not grad.is_sparse
                and is_masked(param, grad, checks_weights=checks_weights)
            ):
                suspects[name] = grad
        return suspects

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
        if isinstance(self.mean.codec, Uncompressed):
            yield
            return
        counts = _find_nonzero(list(means.values()))
        round_.carry("nonzero", counts)
        residuals = self.mean.residuals
        holds_back = self.mean.leaves_residuals and not isinstance(self.mean.codec, LowRankCodec)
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

    def state_dict(self) -> AveragerState:
        return AveragerState(
            idle_rounds=dict(self._idle_rounds),
            total_weight=self._total_weight,
            loss_scale=self.mean.loss_scale,
            fine_rounds=self._fine_rounds,
            compression=self.mean.save_shared(),
        )

    def load_state_dict(self, state: AveragerState) -> None:
        """Loads the shared state, and clears the residuals."""
        state = convert_averager(state)
        self._idle_rounds = {
            name: state["idle_rounds"][name] for name in self.params if name in state["idle_rounds"]
        }
        self._total_weight = state["total_weight"]
        self._fine_rounds = state["fine_rounds"]
        self.used_names = set()
        self.mean.loss_scale = state["loss_scale"]
        self.mean.load_shared(state["compression"])
        self.mean.select(self._idle_rounds)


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
