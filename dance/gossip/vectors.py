"""The flat vectors of gossip: their checks, and two ways to store the neighbours' public copies."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

import numpy as np
import torch

from dance.codecs.coding import decode, mix
from dance.codecs.packet import Packet
from dance.distributed.devices.device_packets import find_kernel_problem
from dance.distributed.devices.pcie import move_packet, read_scalars
from dance.errors import NonFiniteError
from dance.topology import Matrix

_CPU_CHUNK = 1 << 16  # elements mixed at a time, so that they stay in cache
_GPU_CHUNK = 1 << 23  # enough to hide the cost of a launch
_FIXED_POINT_SCALE = 2.0**24  # float32 has 24 significant bits


def add_packet(vector: torch.Tensor, packet: Packet, weight: float = 1.0) -> None:
    """Adds a packet of any device to ``vector``, decoding it where ``vector`` is."""
    decode(move_packet(packet, vector.device), out=vector, add=True, weight=weight)


class Copies:
    """The public copy of each neighbour in ``positions``.

    The two ends of an edge get exactly opposite updates, so only the rounding of theta moves the mean.
    """

    def __init__(self, start: torch.Tensor, positions: Iterable[int]) -> None:
        self.vectors = {position: start.clone() for position in positions}

    def add(self, packets: Mapping[int, Packet]) -> None:
        """Adds each neighbour's packet to its copy; ``packets`` is by position."""
        for position, packet in packets.items():
            add_packet(self.vectors[position], packet)

    def mix(
        self, theta: torch.Tensor, sent_copies: Mapping[int, torch.Tensor], row: Matrix, step_size: float
    ) -> None:
        """Adds step_size sum_j w_ij (theta_hat_j - theta_hat) to ``theta``, in place.

        ``sent_copies`` holds this node's copy at each neighbour j, and ``row`` the weights w_ij. The sum
        comes first: theta is rounded once per round.
        """
        chunk_size = _GPU_CHUNK if theta.is_cuda else _CPU_CHUNK
        update_buffer, zeros = theta.new_zeros(2, min(len(theta), chunk_size))  # one allocation for both
        for start in range(0, len(theta), chunk_size):
            chunk = slice(start, start + chunk_size)
            theta_chunk = theta[chunk]
            numel = len(theta_chunk)
            update = update_buffer[:numel].zero_()
            for neighbor, sent_copy in sent_copies.items():
                mix(update, self.vectors[neighbor][chunk], sent_copy[chunk], float(row[neighbor]))
            mix(theta_chunk, update, zeros[:numel], step_size)


class Sums:
    """The sum s = sum_j w_ij theta_hat_j of ``position`` on a fixed graph; ``row`` are its weights.

    A node keeps three vectors, whatever its degree. Rounding errors of s accumulate and bias theta, so s is
    computed again every ``rebuild_every`` rounds.
    """

    def __init__(self, start: torch.Tensor, position: int, row: Matrix) -> None:
        self.vectors = {position: start.clone()}
        self._sum = self.vectors[position]
        self._row = _round_to_fixed_point(row, position)

    def add(self, packets: Mapping[int, Packet], *, rebuild: bool) -> None:
        """Adds the packets of the neighbours and the node itself; for a ``rebuild`` they are whole copies."""
        if rebuild:
            self._sum.zero_()
        for position, packet in packets.items():
            add_packet(self._sum, packet, weight=float(self._row[position]))

    def mix(self, theta: torch.Tensor, reference: torch.Tensor, step_size: float) -> None:
        """Adds step_size (s - theta_hat) to ``theta``, in place; ``reference`` is this node's theta_hat."""
        mix(theta, self._sum, reference, step_size)


def _round_to_fixed_point(row: Matrix, position: int) -> Matrix:
    """Returns the weights as multiples of 2^-24, which float32 holds exactly, with a sum of 1.

    1/3 in float32 is 3e-8 too large: three of them would make theta grow by that in every round.

    The node's own weight, at ``position``, takes up the rounding of the others.
    """
    weights = np.round(row * _FIXED_POINT_SCALE) / _FIXED_POINT_SCALE
    weights[position] = 0.0
    weights[position] = 1.0 - weights.sum()
    return weights


def choose_initial_copy(theta: torch.Tensor, reference: torch.Tensor | None = None) -> torch.Tensor:
    """Checks both vectors and returns the public copy to start from: ``reference``, or else ``theta``."""
    reference = theta if reference is None else reference
    _check_vector(theta)
    _check_vector(reference)
    if theta.is_cuda:
        problem = find_kernel_problem(theta.device)
        if problem:
            raise ValueError(f"gossip: cannot encode on {theta.device} ({problem}); move theta to the CPU")
    if reference.shape != theta.shape:
        raise ValueError(
            f"gossip: expected a reference like theta {tuple(theta.shape)}, got {tuple(reference.shape)}"
        )
    return reference.detach().to(theta.device)


def _check_vector(vector: torch.Tensor) -> None:
    """Raises ValueError unless the kernels can work on ``vector`` in place."""
    if vector.dtype != torch.float32 or vector.dim() != 1 or not vector.is_contiguous():
        description = f"{vector.dtype} of shape {tuple(vector.shape)}"
        raise ValueError(f"gossip: expected one flat contiguous float32 tensor, got {description}")
    if vector.device.type not in ("cpu", "cuda"):
        raise ValueError(
            f"gossip: expected a tensor on CUDA or on the CPU, got one on {vector.device}; move it first"
        )


def check_finite(theta: torch.Tensor, node: int, nonfinite: str) -> None:
    """Raises NonFiniteError if theta has NaN or infinity, unless ``nonfinite`` is "zero".

    This must be checked first. An encode that raises has already changed the public copy, and no other node
    would receive the change.
    """
    theta = theta.detach()
    if nonfinite != "raise" or theta.numel() == 0:
        return
    minimum, maximum = read_scalars(torch.aminmax(theta))  # both are NaN if any element is
    if math.isfinite(minimum) and math.isfinite(maximum):
        return
    nonfinite_indices = torch.nonzero(~theta.isfinite())
    index = int(nonfinite_indices[0])
    raise NonFiniteError(
        f"gossip: element {index} of node {node} is {float(theta[index])}; nothing was sent: correct it and "
        "call again, or pass nonfinite='zero'",
        index,
    )


def load_vectors(vectors: Mapping[str, torch.Tensor], state: Mapping[str, torch.Tensor]) -> None:
    """Copies ``state`` into ``vectors``; raises ValueError if one is missing or has another shape."""
    for name, vector in vectors.items():
        if name not in state or state[name].shape != vector.shape:
            raise ValueError(
                f"gossip: the state has no {name} of {tuple(vector.shape)}; is it another graph or model?"
            )
    for name, vector in vectors.items():
        vector.copy_(state[name])
