"""`GradientAverager`: replaces the gradients of a group of parameters by their weighted mean over the ranks.

Only the *active* parameters travel: those that have lately had a gradient at some rank. So frozen ones cost
nothing, even in an optimizer. Each round carries a *tally*: the sum of the ranks' weights, and for each
parameter the ranks that have a gradient. It also counts the ranks that mask each gradient, and those that
discard gradients habitually. In the next rounds after either, all gradients get a fine codec.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TypedDict

import torch
from torch import Tensor

from dance.codecs import Uncompressed
from dance.distributed.request import FLOATS
from dance.lowrank.discards import HABIT_PASSES
from dance.lowrank.masks import is_masked
from dance.lowrank.reducer import ReducerSnapshot
from dance.lowrank.settings import LowRankCodec
from dance.synchronous.compression import Compression, GradientCodec, Vector
from dance.synchronous.migration import convert_averager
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
    """Averages the gradients of ``params``. A round that activates some, or finds a new mask, is repeated.

    Attributes:
        is_complete: Whether the last round has delivered all gradients.
        used_names: Those of the parameters that had a gradient in it, at any rank.
        loss_scale: That of the residuals, if it is known.
    """

    def __init__(self, params: Mapping[str, Tensor], codec: GradientCodec) -> None:
        self.params = dict(params)
        self.compression = Compression(codec)
        self.is_complete = False
        self.loss_scale: float | None = None
        self._idle_rounds: dict[str, int] = {}
        self._fine_rounds = 0  # that are left
        self._masked_names: set[str] = set()  # in the last round
        self._total_weight = 1.0  # of the last round
        self._vector: Vector | None = None
        self.used_names: set[str] = set()

    @property
    def active_params(self) -> dict[str, Tensor]:
        return {name: self.params[name] for name in self._idle_rounds}

    @property
    def averaged_params(self) -> dict[str, Tensor]:
        """The parameters to which the last round has given a gradient."""
        names = () if self._vector is None else self._vector.shapes
        return {name: self.params[name] for name in names if name in self.used_names}

    @property
    def residuals(self) -> dict[str, Tensor]:
        return {} if self._vector is None else self._vector.residuals

    def follow_loss_scale(self, loss_scale: float | None) -> None:
        """Converts the residuals, and the magnitudes that the codec expects, to the next gradients' scale."""
        if loss_scale is None or not 0.0 < loss_scale < math.inf:
            return
        if self.loss_scale is not None and loss_scale != self.loss_scale:
            factor = loss_scale / self.loss_scale
            self.compression.rescale(factor)
            if self._vector is not None and self._vector.residual is not None:
                self._vector.residual.mul_(factor)
        self.loss_scale = loss_scale

    @torch.no_grad()
    def average(
        self,
        grads: Sequence[Tensor | None],
        weight: float,
        round_: Round,
        *,
        compute_s: float = 0.0,
        has_habit: bool = False,
    ) -> None:
        """Sends this rank's ``grads``, one for each parameter, and gives the parameters their mean.

        It works in place where it can. A parameter that no rank has used is left alone. ``has_habit`` says
        whether this rank often discards these gradients.
        """
        self._follow_active_params()
        suspects = self._find_suspects(grads)
        entries = [
            (grad is not None) + _MASK_UNIT * (name in suspects)
            for name, grad in zip(self.params, grads, strict=True)
        ]
        tally = torch.tensor([weight, has_habit, *entries], dtype=torch.float32, device="cpu")
        round_.carry("tally", tally)
        vector = self._vector
        is_coarse = vector is not None and self._fine_rounds == 0
        copies = {name: grad.clone() for name, grad in suspects.items()} if is_coarse else {}
        if not is_coarse:
            self.clear_residuals(self._masked_names | suspects.keys())  # a mask may have changed
        means = {}
        if vector is None:
            round_.send()
        else:
            grads_by_name = dict(zip(self.params, grads, strict=True))
            for name in vector.shapes:
                means[name] = _flatten(name, grads_by_name[name], self.params[name], vector.device)
            share = weight / self._total_weight
            with self._keep_zeros(means, grads_by_name, round_):
                if is_coarse:
                    self.compression.send(list(means.values()), vector, share, round_, compute_s)
                else:
                    self.compression.send_finely(list(means.values()), vector, share, round_)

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
        self._masked_names = set(masked_names)
        if masked_names:
            self._fine_rounds = HABIT_PASSES
        if masked_names and is_coarse:
            self.is_complete = False
            self._restore_gradients(masked_names, copies)

    def _find_suspects(self, grads: Sequence[Tensor | None]) -> dict[str, Tensor]:
        """Returns the gradients that seem to be masked at this rank."""
        if isinstance(self.compression.settings, Uncompressed):
            return {}
        checks_weights = self._vector is None or self._fine_rounds > 0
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
        settings = self.compression.settings
        if isinstance(settings, Uncompressed):
            yield
            return
        counts = _find_nonzero(list(means.values()))
        round_.carry("nonzero", counts)
        residuals = {} if isinstance(settings, LowRankCodec) else self.residuals
        held = {}
        for name, count in zip(means, counts.tolist(), strict=True):
            if count == 0 and grads[name] is not None and name in residuals:
                held[name] = residuals[name].clone()
                residuals[name].zero_()
        try:
            yield
            for name, count in zip(means, counts.tolist(), strict=True):
                if count == 0:
                    means[name].zero_()
                if count == 0 and name in held:
                    residuals[name].zero_()  # the error of what was just discarded
        finally:
            for name, residual in held.items():
                residuals[name].add_(residual)

    def _count_idle_rounds(self) -> None:
        idle_rounds = {}
        for name in self.params:
            count = 0 if name in self.used_names else self._idle_rounds.get(name, _MAX_IDLE_ROUNDS) + 1
            if count <= _MAX_IDLE_ROUNDS:
                idle_rounds[name] = count
        self._idle_rounds = idle_rounds

    def _follow_active_params(self) -> None:
        """Makes a new vector if other parameters are active, and keeps their residuals."""
        old_names = () if self._vector is None else tuple(self._vector.shapes)
        if old_names == tuple(self._idle_rounds):
            return
        self.compression.settle()
        old_residuals = self.residuals
        self._vector = None
        if self._idle_rounds:
            self._vector = Vector.allocate(self.active_params, has_residual=self.compression.has_residual)
        self.load_residuals(old_residuals)

    def clear_residuals(self, names: set[str]) -> None:
        names = names & self.params.keys()
        self.compression.drop_late(names)
        for name in names & self.residuals.keys():
            self.residuals[name].zero_()

    def load_residuals(self, residuals: Mapping[str, Tensor]) -> None:
        """Sets the residuals of the active parameters; zeros for those that ``residuals`` lacks."""
        for name, residual in self.residuals.items():
            if name in residuals:
                residual.copy_(residuals[name])
            else:
                residual.zero_()

    def state_dict(self) -> AveragerState:
        return AveragerState(
            idle_rounds=dict(self._idle_rounds),
            total_weight=self._total_weight,
            loss_scale=self.loss_scale,
            fine_rounds=self._fine_rounds,
            compression=self.compression.state_dict(),
        )

    def load_state_dict(self, state: AveragerState) -> None:
        """Loads the shared state, and clears the residuals."""
        state = convert_averager(state)
        self._idle_rounds = {
            name: state["idle_rounds"][name] for name in self.params if name in state["idle_rounds"]
        }
        self._total_weight = state["total_weight"]
        self.loss_scale = state["loss_scale"]
        self._fine_rounds = state["fine_rounds"]
        self.compression.load_state_dict(state["compression"])
        self._vector = None
        self.used_names = set()
        self._follow_active_params()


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
