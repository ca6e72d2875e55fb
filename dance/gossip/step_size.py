"""The step size of gossip: options, defaults by codec and graph, and the guard that asks to halve it.

The step size scales how far a node moves when it mixes. A codec's contraction bounds the share of the squared
norm that one packet conveys. The smaller it is, the more the copies lag, and the smaller the step must be.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
import torch

from dance.codecs import Like
from dance.codecs import codec as to_codec
from dance.distributed.devices.pcie import read_scalars
from dance.topology import Topology

AGREE_EVERY = 8  # rounds between two exchanges of divergence alarms: one byte each way

_MEMORIES = ("auto", "copies", "sum")

# Known to work on a ring of 8 with weights 1/3 (d = 2000 and the authors' code); top-k in between by ratio.
_RING_STEP_SIZES = {"none": 1.0, "fp16": 0.9, "bf16": 0.9, "int8": 0.9, "sign": 0.5}
_STEP_PER_CONTRACTION = 3.0  # top-k: 0.3 at 10 %, 0.03 at 1 %; a codec without an entry as top-k
_MAX_DERIVED_STEP = 0.9
_RING_NEIGHBOR_WEIGHT = 2.0 / 3.0  # 1 - w_ii on that ring
_FINE_CONTRACTION = 0.7  # codecs of at least this contraction are stable at their step size on any graph

_GROWTH_ROUNDS = 3  # in which the distance must have grown
_LAG_ROUNDS = 32  # a round is compared with those that are at least this much older
_HISTORY_ROUNDS = 64
_GROWTH_FACTOR = 1.25
_NOISE_FLOOR = 1e-5  # relative to the norm of theta: smaller distances are float32 rounding
_DOMINANCE_FACTOR = 2.0  # of the gossip update over the node's own updates
_SAMPLE_RUNS = 16  # contiguous runs of a sample: strided elements would load nearly all cache lines
_RUN_LENGTH = 1 << 10


@dataclass(frozen=True, kw_only=True)
class GossipOptions:
    """Options of gossip. All nodes need the same, except for ``codec``.

    Args:
        codec: The codec of this node's packets.
        step_size: In (0, 1], or "auto" for `default_step_size`. Unequal step sizes do not preserve the mean,
            so nodes with different codecs need a number: the smallest default among their codecs.
        memory: "copies" of each neighbour, their weighted "sum" (fixed graphs), or "auto": copies to 1 GiB.
        rebuild_every: Rounds after which sums are recomputed from uncompressed packets; 0: never.
        guard: Detect divergence. Every `AGREE_EVERY` rounds nodes share their alarms and halve the step size.
        nonfinite: "raise", or "zero" to send no change for NaN and infinity.
        run_seed: Seeds stochastic codecs, together with ``key``.
        key: Names the tensor in seeds and log lines.
        outlier: Where `ChocoGossip` can lose nodes, it drops one whose change exceeds this multiple of the
            median of its neighbours; that node then copies a model. It costs a pass over each packet.

    Raises:
        ValueError: ``step_size``, ``memory``, ``rebuild_every`` or ``outlier`` is invalid.

    Example:
        >>> options = dance.gossip.GossipOptions(codec="int8", memory="sum")
    """

    codec: Like = "sign"
    step_size: float | str = "auto"
    memory: str = "auto"
    rebuild_every: int = 1000
    guard: bool = True
    nonfinite: str = "raise"
    run_seed: int = 0
    key: str = "gossip"
    outlier: float | None = None

    def __post_init__(self) -> None:
        if self.memory not in _MEMORIES:
            raise ValueError(f"gossip: expected memory {', '.join(_MEMORIES)}, got {self.memory!r}")
        if self.rebuild_every < 0:
            raise ValueError(f"gossip: expected rebuild_every of at least 0, got {self.rebuild_every}")
        if self.outlier is not None and not self.outlier > 1.0:
            raise ValueError(f"gossip: expected an outlier above 1 or None, got {self.outlier}")
        is_in_range = not isinstance(self.step_size, str) and 0.0 < self.step_size <= 1.0
        if self.step_size != "auto" and not is_in_range:
            raise ValueError(f"gossip: expected a step size in (0, 1] or 'auto', got {self.step_size!r}")


def default_step_size(codec: Like, topology: Topology) -> float:
    """Computes the step size that "auto" selects.

    The limit is a node's total mixing weight on its neighbours, not the spectral gap: top-10 % diverges at
    0.3 on the complete graph of 8 (gap 1), but not on a ring of 32 (gap 1/78).

    Args:
        codec: The codec of the packets.
        topology: The graph.

    Returns:
        The value for a ring of 8, on other graphs times ((2/3) / max_i (1 - w_ii))^2 if that is below 1.

    Raises:
        ValueError: The graph is not connected, or the codec has no known contraction.

    Example:
        >>> default_step_size("sign", dance.topology.ring(8))
        0.5
    """
    codec = to_codec(codec)
    contraction = codec.contraction
    if contraction is None:
        raise ValueError(
            f"{codec}: gossip needs a codec of known contraction; use a smaller block or another codec, "
            "such as rice with an error below 1. A codec in Python may set it in its class: contraction = 0.5"
        )
    if topology.num_nodes > 1 and topology.spectral_gap() == 0.0:
        raise ValueError(
            f"{topology}: its nodes never agree (spectral gap 0); connect them or lengthen the sequence"
        )
    derived_step = min(_MAX_DERIVED_STEP, _STEP_PER_CONTRACTION * contraction)
    ring_step = _RING_STEP_SIZES.get(codec.name, derived_step)
    if contraction >= _FINE_CONTRACTION:
        return ring_step
    neighbor_weight = _find_max_neighbor_weight(topology)
    if neighbor_weight <= _RING_NEIGHBOR_WEIGHT:
        return ring_step
    return ring_step * (_RING_NEIGHBOR_WEIGHT / neighbor_weight) ** 2


def _find_max_neighbor_weight(topology: Topology) -> float:
    """Returns the largest total weight, 1 - w_ii, that any node gives its neighbours in any round."""
    max_weight = 0.0
    for round_index in range(topology.period):
        self_weights = np.diag(topology.weights(round_index))
        max_weight = max(max_weight, float(1.0 - self_weights.min()))
    return max_weight


def theory_step_size(codec: Like, topology: Topology) -> float:
    """Computes the step size that is proved to converge (Koloskova et al. 2019), far below those that work.

    Args:
        codec: A codec of contraction w.
        topology: A matrix W of spectral gap delta, with beta = ||I - W||_2.

    Returns:
        delta^2 w / (16 delta + delta^2 + 4 beta^2 + 2 delta beta^2 - 8 delta w).

    Raises:
        ValueError: ``topology`` is not one symmetric matrix W, or ``codec`` has no known contraction.

    Example:
        >>> step = dance.gossip.theory_step_size("sign", dance.topology.ring(8))
    """
    contraction = to_codec(codec).contraction
    if contraction is None or topology.period != 1 or not topology.symmetric:
        raise ValueError(
            f"theory needs a codec of known contraction and one symmetric matrix, got {codec}, {topology}"
        )
    delta = topology.spectral_gap()
    beta = float(np.linalg.norm(np.eye(topology.num_nodes) - topology.weights(), 2))
    divisor = 16 * delta + delta**2 + 4 * beta**2 + 2 * delta * beta**2 - 8 * delta * contraction
    return delta**2 * contraction / divisor


class DivergenceGuard:
    """Detects a step size that is too large: the distance of theta to its public copy keeps growing.

    It fires when the distance has grown for three rounds, both the distance and the gossip update exceed
    their maxima of 32 to 64 rounds ago by a quarter, and the gossip update is twice the node's own updates.
    Growth alone proves nothing: the distance starts at zero and grows for a while in every training run and
    after a change to a coarser codec; with sign it oscillates and doubles while the gossip updates shrink. A
    guard samples at most 16 evenly spaced runs of 1,024 elements, at negligible cost.

    Per round call `probe` before the encode, `sample` before the mix and `mixed` after it.
    """

    def __init__(self) -> None:
        # Per round: distance to the public copy, move by gossip, move by the node's own updates.
        self._rows: deque[tuple[float, float, float]] = deque(maxlen=_HISTORY_ROUNDS)
        self._distance: torch.Tensor | float | None = None  # of this round; `mixed` reads it from a GPU
        self._last: torch.Tensor | None = None  # the sample after the last mix

    @staticmethod
    def sample(theta: torch.Tensor) -> torch.Tensor:
        """Returns a copy of the elements that guards measure."""
        return _view_sample(theta).clone()

    def probe(self, theta: torch.Tensor, reference: torch.Tensor) -> None:
        """Measures the distance of this round, after the node's own update and before the encode."""
        self._distance = _compute_norm(_view_sample(theta) - _view_sample(reference))

    def mixed(self, before: torch.Tensor, theta: torch.Tensor) -> bool:
        """Measures the move from the sample ``before`` the mix; returns whether the step is too large.

        The node's own update is the change of theta between the last mix and ``before``.
        """
        previous_sample = self._last
        self._last = self.sample(theta)
        if self._distance is None:
            return False
        if previous_sample is None:
            local_update = torch.zeros_like(before)
        else:
            local_update = before - previous_sample.to(before.device)
        norms = [
            torch.as_tensor(self._distance, dtype=torch.float64, device=theta.device),
            _compute_norm(self._last - before),
            _compute_norm(local_update),
            _compute_norm(self._last),
        ]
        distance, gossip_norm, local_norm, theta_norm = read_scalars(norms)  # waits once for a GPU
        self._distance = None
        if math.isfinite(distance + gossip_norm + local_norm):
            self._rows.append((distance, gossip_norm, local_norm))
        if not self._diverges(floor=_NOISE_FLOOR * theta_norm):
            return False
        self.reset()
        return True

    def reset(self) -> None:
        """Drops the history, as rounds before and after a change of codec or step size are not comparable."""
        self._rows.clear()
        self._distance = None

    def _diverges(self, floor: float) -> bool:
        """Returns whether the history meets all conditions in the docstring of the class.

        Distances up to ``floor`` are rounding noise.
        """
        if len(self._rows) <= _LAG_ROUNDS + _GROWTH_ROUNDS:
            return False
        distances = [distance for distance, _, _ in self._rows]
        gossip_norms = [gossip_norm for _, gossip_norm, _ in self._rows]
        local_norms = [local_norm for _, _, local_norm in self._rows]
        recent_distances = distances[-(_GROWTH_ROUNDS + 1) :]
        keeps_growing = all(
            new_distance > old_distance for old_distance, new_distance in pairwise(recent_distances)
        )
        if not keeps_growing:
            return False
        distance = distances[-1]
        gossip_norm = gossip_norms[-1]
        max_old_distance = max(distances[:-_LAG_ROUNDS])
        max_old_gossip_norm = max(gossip_norms[:-_LAG_ROUNDS])
        max_recent_local_norm = max(local_norms[-_GROWTH_ROUNDS:])
        return (
            distance > floor
            and distance > _GROWTH_FACTOR * max_old_distance
            and gossip_norm > _GROWTH_FACTOR * max_old_gossip_norm
            and gossip_norm > _DOMINANCE_FACTOR * max_recent_local_norm
        )

    def state_dict(self) -> dict[str, Any]:
        """Returns the history, the distance of this round and, if there is one, the last sample."""
        distance = None if self._distance is None else float(self._distance)
        state: dict[str, Any] = {"rows": [list(row) for row in self._rows], "distance": distance}
        if self._last is not None:
            state["last"] = self._last.clone()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Replaces the history by that of a `state_dict`."""
        self.reset()
        for distance, gossip_norm, local_norm in state["rows"]:
            self._rows.append((float(distance), float(gossip_norm), float(local_norm)))
        if state["distance"] is not None:
            self._distance = float(state["distance"])
        last_sample = state.get("last")
        self._last = None if last_sample is None else last_sample.to("cpu", copy=True)


def _view_sample(theta: torch.Tensor) -> torch.Tensor:
    """Returns a view of evenly spaced runs of ``theta``, or all of a short one."""
    stride = theta.numel() // _SAMPLE_RUNS
    if stride <= _RUN_LENGTH:
        return theta
    segments = theta[: _SAMPLE_RUNS * stride].view(_SAMPLE_RUNS, stride)
    return segments[:, :_RUN_LENGTH]


def _compute_norm(vector: torch.Tensor) -> torch.Tensor:
    """Returns the Euclidean norm as a float64 scalar on the device of ``vector``."""
    norm: torch.Tensor = torch.linalg.vector_norm(vector.detach(), dtype=torch.float64)
    return norm
