"""`GradientAverager`: replaces the gradients of a group of parameters by their weighted mean over the ranks.

Only the *active* parameters travel: those that have lately had a gradient at some rank. So frozen ones cost
nothing, even in an optimizer. Each round carries a *tally*: the sum of the ranks' weights, and for each
parameter the ranks that have a gradient.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TypedDict

import torch
from torch import Tensor

from dance.distributed.pieces import copy_each
from dance.lowrank.reducer import ReducerSnapshot
from dance.synchronous.compression import Compression, GradientCodec, Vector
from dance.synchronous.rounds import Round

_MAX_IDLE_ROUNDS = 64  # without any gradient, after which a parameter is no longer sent


class AveragerState(TypedDict):
    """The state that is equal at all ranks."""

    idle_rounds: dict[str, int]  # of the active parameters
    total_weight: float
    loss_scale: float | None  # states that were saved without it are read as None
    compression: ReducerSnapshot


class GradientAverager:
    """Averages the gradients of ``params``. A round that activates some of them must be repeated.

    Attributes:
        is_complete: Whether the last round has delivered all gradients.
        loss_scale: That of the residuals, if it is known.
    """

    def __init__(self, params: Mapping[str, Tensor], codec: GradientCodec) -> None:
        self.params = dict(params)
        self.compression = Compression(codec)
        self.is_complete = False
        self.loss_scale: float | None = None
        self._idle_rounds: dict[str, int] = {}
        self._total_weight = 1.0  # of the last round
        self._vector: Vector | None = None
        self._used_names: set[str] = set()  # in the last round, at any rank

    @property
    def active_params(self) -> dict[str, Tensor]:
        return {name: self.params[name] for name in self._idle_rounds}

    @property
    def mean(self) -> dict[str, Tensor]:
        """The result of the last round, by name."""
        if self._vector is None:
            return {}
        grads = zip(self._vector.gradients.names, self._vector.grads, strict=True)
        return {name: grad for name, grad in grads if name in self._used_names}

    @property
    def residuals(self) -> dict[str, Tensor]:
        return {} if self._vector is None else self._vector.list_residuals()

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
    def average(self, grads: Sequence[Tensor | None], weight: float, round_: Round) -> None:
        """Sends this rank's ``grads``, one for each parameter, and keeps the result as `mean`."""
        self._follow_active_params()
        tally = torch.tensor(
            [weight, *(grad is not None for grad in grads)], dtype=torch.float32, device="cpu"
        )
        round_.carry("tally", tally)
        vector = self._vector
        if vector is None:
            round_.send()
        else:
            _gather(dict(zip(self.params, grads, strict=True)), vector)
            self.compression.send(vector, weight / self._total_weight, round_)

        total_weight, *counts = tally.tolist()
        if vector is not None and total_weight != self._total_weight:  # a node was lost, or has come
            vector.gradients.values.mul_(self._total_weight / total_weight)
        self._total_weight = total_weight
        self._used_names = {name for name, count in zip(self.params, counts, strict=True) if count}
        self.is_complete = self._used_names <= self._idle_rounds.keys()
        self._count_idle_rounds()

    def _count_idle_rounds(self) -> None:
        idle_rounds = {}
        for name in self.params:
            count = 0 if name in self._used_names else self._idle_rounds.get(name, _MAX_IDLE_ROUNDS) + 1
            if count <= _MAX_IDLE_ROUNDS:
                idle_rounds[name] = count
        self._idle_rounds = idle_rounds

    def _follow_active_params(self) -> None:
        """Makes a new vector if other parameters are active, and keeps their residuals."""
        old_names = () if self._vector is None else self._vector.gradients.names
        if old_names == tuple(self._idle_rounds):
            return
        old_residuals = self.residuals
        self._vector = None
        if self._idle_rounds:
            self._vector = Vector.allocate(self.active_params, has_residual=self.compression.has_residual)
        self.load_residuals(old_residuals)

    @torch.no_grad()
    def write_gradients(self) -> None:
        """Gives the parameters the result of the last round. Those that no rank has used get None."""
        mean = self.mean
        grads = []
        for name, param in self.params.items():
            if name not in self._used_names:
                param.grad = None
            elif name in mean:
                if param.grad is None:
                    param.grad = torch.empty_like(param)
                grads.append(param.grad)
        copy_each(grads, list(mean.values()))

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
            compression=self.compression.state_dict(),
        )

    def load_state_dict(self, state: AveragerState) -> None:
        """Loads the shared state, and clears the residuals."""
        self._idle_rounds = {
            name: state["idle_rounds"][name] for name in self.params if name in state["idle_rounds"]
        }
        self._total_weight = state["total_weight"]
        self.loss_scale = state.get("loss_scale")
        self.compression.load_state_dict(state["compression"])
        self._vector = None
        self._used_names = set()
        self._follow_active_params()


def _gather(grads: Mapping[str, Tensor | None], vector: Vector) -> None:
    """Copies the gradients of the vector's parameters into it, with zeros for missing ones."""
    targets = []
    sources = []
    for name, target in zip(vector.gradients.names, vector.grads, strict=True):
        grad = grads[name]
        if grad is None:
            target.zero_()
        elif grad.is_sparse or grad.is_complex():
            raise ValueError(
                f"attach: the gradient of {name} is sparse or complex, but must be dense and real; "
                "build embeddings with sparse=False, and store complex weights as torch.view_as_real does"
            )
        else:
            targets.append(target)
            sources.append(grad)
    copy_each(targets, sources)
