"""The mean of the workers' gradients, through the hub, as thin factors (PowerSGD, Vogels et al. 2019).

For every matrix V_i (gradient plus residual), with the directions Q of the last average:
    worker:  P_i = Q V_i';  send C(P_i) to the hub, which sends back P = C(mean of C(P_i))
    all:     make the rows of P orthonormal
    worker:  Q_i = P V_i;  send C(Q_i) and unfactored tensors; get back Q = C(mean of C(Q_i)), likewise
    all:     take P' Q for the mean; worker: keep V_i - P' C(Q_i)
A worker's residual is the error of its own message, not that of the mean: otherwise residuals of workers
whose data differ would always grow, and the rounding errors of their factors too. The error of the hub's
second rounding of Q is lost. Values that must agree on all nodes are computed elementwise from packets.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.ddp.powersgd import PowerSGD, make_orthonormal
from dance.gan.algorithms.acgan.average import FeedbackAverage
from dance.gan.models import FlatModule
from dance.gan.nodes.network import HUB, Network, content

LEFT, RIGHT = "d-factor-p", "d-factor-q"


class LowRankAverage:
    """Averages gradients of `start`'s shapes as `mean` of `FeedbackAverage` does, by two messages each way.

    A tensor is sent unfactored if factors of this `rank` would exceed half of its size.
    """

    def __init__(self, network: Network, start: FlatModule, rank: int) -> None:
        self.network = network
        settings = PowerSGD(rank=rank)
        tensors = start.parts(start.theta).values()
        # (rows, columns, rank) of each tensor; rank 0: unfactored.
        self.shapes = [
            (len(each) if each.dim() else 1, math.prod(each.shape[1:]), settings.rank_of(each.shape))
            for each in tensors
        ]
        self.sizes = start.sizes
        self.residuals = {
            node: torch.zeros(sum(start.sizes), device=network.device)
            for node in network.d_ids
            if node in network.local_nodes
        }
        seed = derive_seed(network.seed, 0, 0, "directions", "init")
        generator = torch.Generator().manual_seed(seed >> 1)
        # Uniform, because `torch.rand` gives the same bits on every CPU.
        self._noise = [
            torch.rand(r, m, generator=generator).to(network.device) - 0.5 for _, m, r in self.shapes
        ]
        self.directions = [noise.clone() for noise in self._noise]
        # Elements of a message of either kind.
        self.numels = (
            sum(r * n for n, _, r in self.shapes),
            sum(r * m if r else n * m for n, m, r in self.shapes),
        )
        self._left = FeedbackAverage(network, self.numels[0], LEFT, feedback=False)
        self._right = FeedbackAverage(network, self.numels[1], RIGHT, feedback=False)

    def mean(self, vectors: Mapping[int, Tensor], turn: int) -> Tensor | None:
        """Returns the approximate mean of all workers' gradients, like `FeedbackAverage.mean`."""
        values: dict[int, list[Tensor]] = {}
        for node, vector in vectors.items():
            with self.network.computing(node):
                parts = torch.split(vector.to(self.network.device) + self.residuals[node], self.sizes)
                values[node] = [part.view(n, m) for part, (n, m, _) in zip(parts, self.shapes, strict=True)]
        left = self._bases(values, turn)
        if left is None:
            return None
        rights: dict[int, Tensor] = {}
        for node, matrices in values.items():
            with self.network.computing(node):
                rights[node] = _flat(p @ v if len(p) else v for p, v in zip(left, matrices, strict=True))
        reduced = self._right.mean(rights, turn)
        if reduced is None:
            return None
        right = self._split(reduced, whole=True)
        for node, matrices in values.items():
            with self.network.computing(node):
                sent_right = content(self._right.sent[node], self.network.device)
                sent = self._product(left, self._split(sent_right, whole=True))
                torch.sub(_flat(matrices), sent, out=self.residuals[node])
        for r, (q, noise, kept) in enumerate(zip(right, self._noise, self.directions, strict=True)):
            if len(kept):  # a direction of zeros would always stay zero
                self.directions[r] = torch.where(q.any(1, keepdim=True), q, noise)
        return self._product(left, right)

    def _bases(self, values: Mapping[int, list[Tensor]], turn: int) -> list[Tensor] | None:
        """Returns P of every matrix, with orthonormal rows, or None like `FeedbackAverage.mean`."""
        if not self.numels[0]:  # no tensor is factored
            return self._split(torch.empty(0), whole=False)
        lefts: dict[int, Tensor] = {}
        for node, matrices in values.items():
            with self.network.computing(node):
                lefts[node] = _flat(q @ v.T for q, v in zip(self.directions, matrices, strict=True) if len(q))
        reduced = self._left.mean(lefts, turn)
        if reduced is None:
            return None
        left = self._split(reduced, whole=False)
        make_orthonormal([p for p in left if len(p)])
        return left

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Returns a node's residual, and the directions, which hub and workers hold alike."""
        if not self._takes_part(node):
            return {}, {}
        tensors = {f"direction.{k}": q for k, q in enumerate(self.directions) if len(q)}
        if node in self.residuals:
            tensors["residual"] = self.residuals[node]
        return tensors, {}

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        if not self._takes_part(node):
            return
        for k, q in enumerate(self.directions):
            if len(q):
                self.directions[k] = tensors[f"direction.{k}"].to(self.network.device, copy=True)
        if node in self.residuals:
            self.residuals[node].copy_(tensors["residual"])

    def admit(self, nodes: Collection[int]) -> None:
        for node in nodes:
            if node in self.residuals:
                self.residuals[node].zero_()

    def _takes_part(self, node: int) -> bool:
        return node == HUB or node in self.network.d_ids

    def _split(self, message: Tensor, *, whole: bool) -> list[Tensor]:
        """Returns a message's factors. Tensors without factors are in right messages only, as they are."""
        shapes = [
            ((r, m) if whole else (r, n)) if r else (n, m) if whole else (0, n) for n, m, r in self.shapes
        ]
        parts = torch.split(message, [math.prod(shape) for shape in shapes])
        return [part.view(shape) for part, shape in zip(parts, shapes, strict=True)]

    def _product(self, left: Sequence[Tensor], right: Sequence[Tensor]) -> Tensor:
        """Returns P' Q of every matrix, computed elementwise, and the unfactored tensors, as one vector."""
        out = []
        for p, q in zip(left, right, strict=True):
            if not len(p):
                out.append(q)
                continue
            total = p[0][:, None] * q[0]
            for p_row, q_row in zip(p[1:], q[1:], strict=True):
                total += p_row[:, None] * q_row
            out.append(total)
        return _flat(out)


def _flat(tensors: Any) -> Tensor:
    return torch.cat([tensor.reshape(-1) for tensor in tensors])
