"""The mean of the workers' gradients, through the hub, as thin factors (PowerSGD, Vogels et al. 2019).

For every matrix V_i (gradient plus residual), with the directions Q of the last average:
    worker:  P_i = Q V_i';  send C(P_i) to the hub, which sends back P = C(mean of C(P_i))
    all:     make the rows of P orthonormal
    worker:  Q_i = P V_i;  send C(Q_i) and unfactored tensors; get back Q = C(mean of C(Q_i)), likewise
    all:     take P' Q for the mean; worker: keep V_i - P' C(Q_i)
A worker's residual is the error of its own message, not that of the mean: otherwise residuals of workers
whose data differ would always grow, and the rounding errors of their factors too. The error of the hub's
second rounding of Q is lost. Values that must agree on all nodes are computed elementwise from packets.

C is the codec. P, the left factor, has the shape (rank, rows), and Q, the right factor, (rank, columns). An
unfactored tensor has rank 0: its P is empty, and the tensor itself takes the place of Q.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.ddp.orthonormal import make_orthonormal
from dance.ddp.powersgd_settings import PowerSGD
from dance.gan.builtin.algorithms.acgan.average import FeedbackAverage
from dance.gan.builtin.algorithms.network import Network
from dance.gan.builtin.config import HUB
from dance.gan.builtin.models import FlatModule
from dance.gan.builtin.steps.packets import decode_packet

LEFT = "d-factor-p"
RIGHT = "d-factor-q"


class _MatrixShape(NamedTuple):
    """The shape of a parameter as a matrix, and those of its two factors."""

    rows: int
    columns: int
    rank: int

    @property
    def left(self) -> tuple[int, int]:
        return self.rank, self.rows

    @property
    def right(self) -> tuple[int, int]:
        if self.rank == 0:
            return self.rows, self.columns
        return self.rank, self.columns


class LowRankAverage:
    """Averages gradients of `net`'s shapes as `mean` of `FeedbackAverage` does, by two messages each way.

    A tensor is sent unfactored if factors of this `rank` would exceed half of its size.
    """

    def __init__(self, network: Network, net: FlatModule, rank: int) -> None:
        self.network = network
        settings = PowerSGD(rank=rank)
        self.shapes: list[_MatrixShape] = []
        for param in net.parts(net.theta).values():
            rows = len(param) if param.dim() else 1
            columns = math.prod(param.shape[1:])
            self.shapes.append(_MatrixShape(rows, columns, settings.rank_of(param.shape)))
        self._left_shapes = [shape.left for shape in self.shapes]
        self._right_shapes = [shape.right for shape in self.shapes]
        self.sizes = net.sizes
        self.residuals = {
            node: torch.zeros(sum(net.sizes), device=network.device)
            for node in network.d_ids
            if node in network.local_nodes
        }
        seed = derive_seed(network.seed, 0, 0, "directions", "init")
        generator = torch.Generator().manual_seed(seed >> 1)
        # Uniform, because `torch.rand` gives the same bits on every CPU.
        self._noise = [
            torch.rand(shape.rank, shape.columns, generator=generator).to(network.device) - 0.5
            for shape in self.shapes
        ]
        self.directions = [noise.clone() for noise in self._noise]
        left_numel = sum(math.prod(shape) for shape in self._left_shapes)
        right_numel = sum(math.prod(shape) for shape in self._right_shapes)
        self.numels = (left_numel, right_numel)
        self._left_average = FeedbackAverage(network, left_numel, LEFT, feedback=False)
        self._right_average = FeedbackAverage(network, right_numel, RIGHT, feedback=False)

    def mean(self, vectors: Mapping[int, Tensor], turn: int) -> Tensor | None:
        """Returns the approximate mean of all workers' gradients, like `FeedbackAverage.mean`."""
        node_matrices: dict[int, list[Tensor]] = {}
        matrix_shapes = [(shape.rows, shape.columns) for shape in self.shapes]
        for node, vector in vectors.items():
            with self.network.charge_time(node):
                grad = vector.to(self.network.device) + self.residuals[node]
                node_matrices[node] = _unflatten(grad, matrix_shapes)
        left_factors = self._average_left_factors(node_matrices, turn)
        if left_factors is None:
            return None
        right_factors = self._average_right_factors(node_matrices, left_factors, turn)
        if right_factors is None:
            return None

        for node, matrices in node_matrices.items():
            with self.network.charge_time(node):
                message = decode_packet(self._right_average.last_packets[node], self.network.device)
                sent_grad = self._multiply(left_factors, _unflatten(message, self._right_shapes))
                torch.sub(_flatten(matrices), sent_grad, out=self.residuals[node])
        for index, q in enumerate(right_factors):
            if self.shapes[index].rank > 0:
                # A direction of zeros would always stay zero, so it restarts from noise.
                self.directions[index] = torch.where(q.any(1, keepdim=True), q, self._noise[index])
        return self._multiply(left_factors, right_factors)

    def _average_left_factors(
        self, node_matrices: Mapping[int, list[Tensor]], turn: int
    ) -> list[Tensor] | None:
        """Returns P of every matrix, with orthonormal rows; None if no local node receives the mean."""
        if self._left_average.numel == 0:  # no tensor is factored
            return _unflatten(torch.empty(0), self._left_shapes)
        messages = {}
        for node, matrices in node_matrices.items():
            with self.network.charge_time(node):
                pairs = zip(self.directions, matrices, strict=True)
                messages[node] = _flatten(q @ matrix.T for q, matrix in pairs if len(q))
        mean = self._left_average.mean(messages, turn)
        if mean is None:
            return None
        left_factors = _unflatten(mean, self._left_shapes)
        make_orthonormal([p for p in left_factors if len(p)])
        return left_factors

    def _average_right_factors(
        self, node_matrices: Mapping[int, list[Tensor]], left_factors: Sequence[Tensor], turn: int
    ) -> list[Tensor] | None:
        """Returns Q of every matrix; None if no local node receives the mean."""
        messages = {}
        for node, matrices in node_matrices.items():
            with self.network.charge_time(node):
                factors = []
                for p, matrix in zip(left_factors, matrices, strict=True):
                    factors.append(p @ matrix if len(p) else matrix)
                messages[node] = _flatten(factors)
        mean = self._right_average.mean(messages, turn)
        if mean is None:
            return None
        return _unflatten(mean, self._right_shapes)

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Returns a node's residual, and the directions, which hub and workers hold alike."""
        if not self._takes_part(node):
            return {}, {}
        tensors = {f"direction.{index}": q for index, q in enumerate(self.directions) if len(q)}
        if node in self.residuals:
            tensors["residual"] = self.residuals[node]
        return tensors, {}

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        if not self._takes_part(node):
            return
        for index, q in enumerate(self.directions):
            if len(q):
                self.directions[index] = tensors[f"direction.{index}"].to(self.network.device, copy=True)
        if node in self.residuals:
            self.residuals[node].copy_(tensors["residual"])

    def admit(self, nodes: Collection[int]) -> None:
        """Clears the residuals of joining nodes, which have copied the state of a peer."""
        for node in nodes:
            if node in self.residuals:
                self.residuals[node].zero_()

    def _takes_part(self, node: int) -> bool:
        return node == HUB or node in self.network.d_ids

    def _multiply(self, left_factors: Sequence[Tensor], right_factors: Sequence[Tensor]) -> Tensor:
        """Returns P' Q of every matrix, computed elementwise, and the unfactored tensors, as one vector."""
        matrices = []
        for p, q in zip(left_factors, right_factors, strict=True):
            if not len(p):
                matrices.append(q)
                continue
            total = p[0][:, None] * q[0]
            for p_row, q_row in zip(p[1:], q[1:], strict=True):
                total += p_row[:, None] * q_row
            matrices.append(total)
        return _flatten(matrices)


def _flatten(tensors: Iterable[Tensor]) -> Tensor:
    return torch.cat([tensor.reshape(-1) for tensor in tensors])


def _unflatten(vector: Tensor, shapes: Sequence[tuple[int, int]]) -> list[Tensor]:
    chunks = torch.split(vector, [math.prod(shape) for shape in shapes])
    return [chunk.view(shape) for chunk, shape in zip(chunks, shapes, strict=True)]
