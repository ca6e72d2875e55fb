"""The flat vectors of gossip: checks, encoding, and two ways to store the neighbours' public copies."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch

from dance.codecs import Codec
from dance.codecs.coding import decode, encode_difference, mix
from dance.codecs.packet import Packet, derive_seed
from dance.distributed.device_packets import find_kernel_problem
from dance.distributed.pcie import move_packet, read_scalars
from dance.errors import NonFiniteError
from dance.gossip.step_size import GossipOptions
from dance.topology import Matrix

_CPU_CHUNK = 1 << 16  # elements mixed at a time, so that they stay in cache
_GPU_CHUNK = 1 << 23  # enough to hide the cost of a launch


def _chunk_size(vector: torch.Tensor) -> int:
    return _GPU_CHUNK if vector.is_cuda else _CPU_CHUNK


def list_chunks(vector: torch.Tensor) -> list[slice]:
    """Returns the pieces in which to work through ``vector`` on its device."""
    size = _chunk_size(vector)
    return [slice(start, start + size) for start in range(0, len(vector), size)]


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
        for position, packet in packets.items():
            add_packet(self.vectors[position], packet)

    def mix(
        self, theta: torch.Tensor, sent_copies: Mapping[int, torch.Tensor], row: Matrix, step_size: float
    ) -> None:
        """Adds step_size sum_j w_ij (theta_hat_j - theta_hat) to ``theta``, in place.

        ``sent_copies`` holds this node's copy at each neighbour j, and ``row`` the weights w_ij. The sum
        comes first: theta is rounded once per round.
        """
        force_buffer, zeros = theta.new_zeros(2, min(len(theta), _chunk_size(theta)))
        for chunk in list_chunks(theta):
            weights = theta[chunk]
            force = force_buffer[: len(weights)].zero_()
            for neighbor, sent_copy in sent_copies.items():
                mix(force, self.vectors[neighbor][chunk], sent_copy[chunk], float(row[neighbor]))
            mix(weights, force, zeros[: len(weights)], step_size)


class Sums:
    """The sum s = sum_j w_ij theta_hat_j of ``position`` on a fixed graph; ``row`` are its weights.

    A node keeps three vectors, whatever its degree. Rounding errors of s accumulate and bias theta, so s is
    computed again every ``rebuild_every`` rounds.
    """

    def __init__(self, start: torch.Tensor, position: int, row: Matrix) -> None:
        self.vectors = {position: start.clone()}
        self._sum = self.vectors[position]
        self._row = _fixed_point(row, position)

    def add(self, packets: Mapping[int, Packet], *, rebuild: bool) -> None:
        """Adds the packets of the neighbours and the node itself; for a ``rebuild`` they are whole copies."""
        if rebuild:
            self._sum.zero_()
        for position, packet in packets.items():
            add_packet(self._sum, packet, weight=float(self._row[position]))

    def mix(self, theta: torch.Tensor, reference: torch.Tensor, step_size: float) -> None:
        mix(theta, self._sum, reference, step_size)


def _fixed_point(row: Matrix, position: int) -> Matrix:
    """Returns the weights as multiples of 2^-24, which float32 holds exactly, with a sum of 1.

    1/3 in float32 is 3e-8 too large: three of them would make theta grow by that in every round.
    """
    weights = np.round(row * 2.0**24) / 2.0**24
    weights[position] = 0.0
    weights[position] = 1.0 - weights.sum()
    return weights


def packet_seed(options: GossipOptions, round_: int, sender: int, suffix: str = "") -> int:
    return derive_seed(options.run_seed, round_, sender, options.key + suffix, "gossip")


def encode_change(
    x: torch.Tensor,
    reference: torch.Tensor,
    codec: Codec,
    options: GossipOptions,
    *,
    round_: int,
    sender: int,
    suffix: str = "",
    out: Packet | None,
) -> Packet:
    """Encodes x - reference and adds the decoded packet to ``reference``, in place.

    The packet reuses the memory of ``out`` if it fits. ``suffix`` separates the seeds of several packets of
    one sender and round.
    """
    fits = out is not None and out.codec == codec and out.shape == tuple(x.shape)
    seed = packet_seed(options, round_, sender, suffix)
    packet = encode_difference(
        x, reference, codec, seed=seed, nonfinite=options.nonfinite, out=out if fits else None
    )
    packet.round = round_
    packet.sender = sender
    return packet


def start_copy(theta: torch.Tensor, reference: torch.Tensor | None = None) -> torch.Tensor:
    """Checks both vectors and returns the public copy to start from: ``reference``, or else ``theta``."""
    reference = theta if reference is None else reference
    for vector in (theta, reference):
        if vector.dtype != torch.float32 or vector.dim() != 1 or not vector.is_contiguous():
            got = f"{vector.dtype} of shape {tuple(vector.shape)}"
            raise ValueError(f"gossip: expected one flat contiguous float32 tensor, got {got}")
        if vector.device.type not in ("cpu", "cuda"):
            raise ValueError(
                f"gossip: expected a tensor on CUDA or on the CPU, got one on {vector.device}; move it first"
            )
    if theta.is_cuda and (problem := find_kernel_problem(theta.device)):
        raise ValueError(f"gossip: cannot encode on {theta.device} ({problem}); move theta to the CPU")
    if reference.shape != theta.shape:
        raise ValueError(
            f"gossip: expected a reference like theta {tuple(theta.shape)}, got {tuple(reference.shape)}"
        )
    return reference.detach().to(theta.device)


def check_finite(theta: torch.Tensor, node: int, nonfinite: str) -> None:
    """Raises NonFiniteError before anything is encoded, unless ``nonfinite`` is "zero".

    An encode that raises has already changed the public copy, and no other node would receive the change.
    """
    theta = theta.detach()
    if nonfinite != "raise" or theta.numel() == 0:
        return
    low, high = read_scalars(torch.aminmax(theta))  # NaN if any is
    if math.isfinite(low) and math.isfinite(high):
        return
    index = int(torch.isfinite(theta).logical_not().nonzero()[0])
    raise NonFiniteError(
        f"gossip: element {index} of node {node} is {float(theta[index])}; nothing was sent: correct it and "
        "call again, or pass nonfinite='zero'",
        index,
    )


def load_vectors(vectors: Mapping[str, torch.Tensor], state: Mapping[str, Any]) -> None:
    """Copies ``state`` into ``vectors``; raises ValueError if one is missing or has another shape."""
    for name, vector in vectors.items():
        if name not in state or state[name].shape != vector.shape:
            raise ValueError(
                f"gossip: the state has no {name} of {tuple(vector.shape)}; is it another graph or model?"
            )
    for name, vector in vectors.items():
        vector.copy_(state[name])
