"""The step size of gossip: options, defaults by codec and graph, and the guard that asks to halve it."""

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
from dance.distributed.pcie import read_scalars
from dance.topology import Topology

AGREE_EVERY = 8  # rounds between two exchanges of divergence alarms: one byte each way

_ORDERS = ("fresh", "overlap")
_MEMORIES = ("auto", "copies", "sum")

# Known to work on a ring of 8 with weights 1/3 (d = 2000 and the authors' code); top-k in between by ratio.
_RING_OF_8 = {"none": 1.0, "fp16": 0.9, "bf16": 0.9, "int8": 0.9, "sign": 0.5}
_PER_CONTRACTION = 3.0  # top-k: 0.3 at 10 %, 0.03 at 1 %; a codec without an entry as top-k
_CAP = 0.9
_HUB = {"sign": 0.95}  # through a hub, for codecs that are coarser than _FINE
_RING_PULL = 2.0 / 3.0  # 1 - w_ii on that ring
_FINE = 0.7  # codecs of at least this contraction are stable at their step size on any graph

_ROUNDS = 3  # in which the distance must have grown
_LAG = 32  # a round is compared with those that are at least this much older
_HISTORY = 64
_GROWTH = 1.25
_FLOOR = 1e-5  # relative to the norm of theta: smaller distances are float32 rounding
_DOMINANCE = 2.0  # of the gossip update over the node's own updates
_STRETCHES = 16  # contiguous runs of a sample: strided elements would load nearly all cache lines
_STRETCH = 1 << 10


@dataclass(frozen=True, kw_only=True)
class GossipOptions:
    """Options of gossip. All nodes need the same, except for ``codec``.

    Args:
        codec: The codec of this node's packets.
        step_size: In (0, 1], or "auto" for `default_step_size`. Unequal step sizes do not preserve the mean,
            so nodes with different codecs need a number: the smallest default among their codecs.
        order: "fresh" exchanges packets and then moves the weights. "overlap" moves them with the copies of
            the previous round, so that nodes can compute during the exchange.
        memory: "copies" of each neighbour, their weighted "sum" (fixed graphs), or "auto": copies to 1 GiB.
        rebuild_every: Rounds after which sums are recomputed from uncompressed packets; 0: never.
        guard: Detect divergence. Every `AGREE_EVERY` rounds nodes share their alarms and halve the step size.
        nonfinite: "raise", or "zero" to send no change for NaN and infinity.
        run_seed: Seeds stochastic codecs, together with ``key``.
        key: Names the tensor in seeds and log lines.
        outlier: Where `ChocoGossip` can lose nodes, it drops one whose change exceeds this multiple of the
            median of its neighbours; that node then copies a model. It costs a pass over each packet.

    Raises:
        ValueError: ``step_size``, ``order``, ``memory``, ``rebuild_every`` or ``outlier`` is invalid.

    Example:
        >>> options = dance.gossip.GossipOptions(codec="int8", order="overlap")
    """

    codec: Like = "sign"
    step_size: float | str = "auto"
    order: str = "fresh"
    memory: str = "auto"
    rebuild_every: int = 1000
    guard: bool = True
    nonfinite: str = "raise"
    run_seed: int = 0
    key: str = "gossip"
    outlier: float | None = None

    def __post_init__(self) -> None:
        if self.order not in _ORDERS:
            raise ValueError(f"gossip: expected order {' or '.join(_ORDERS)}, got {self.order!r}")
        if self.memory not in _MEMORIES:
            raise ValueError(f"gossip: expected memory {', '.join(_MEMORIES)}, got {self.memory!r}")
        if self.rebuild_every < 0:
            raise ValueError(f"gossip: expected rebuild_every of at least 0, got {self.rebuild_every}")
        if self.outlier is not None and not self.outlier > 1.0:
            raise ValueError(f"gossip: expected an outlier above 1 or None, got {self.outlier}")
        if self.step_size != "auto" and (isinstance(self.step_size, str) or not 0.0 < self.step_size <= 1.0):
            raise ValueError(f"gossip: expected a step size in (0, 1] or 'auto', got {self.step_size!r}")


def default_step_size(codec: Like, topology: Topology | None = None) -> float:
    """Computes the step size that "auto" selects.

    The limit is a node's total mixing weight on its neighbours, not the spectral gap: top-10 % diverges at
    0.3 on the complete graph of 8 (gap 1), but not on a ring of 32 (gap 1/78). Through a hub that weight is
    1; sign is an exception there, because steps below 0.9 end in a limit cycle.

    Args:
        codec: The codec of the packets.
        topology: The graph; None for gossip through a hub.

    Returns:
        The value for a ring of 8, on other graphs times ((2/3) / max_i (1 - w_ii))^2 if that is below 1.

    Raises:
        ValueError: The graph is not connected, or the codec has no known contraction.

    Example:
        >>> dance.gossip.default_step_size("sign", dance.topology.ring(8))
        0.5
    """
    codec = to_codec(codec)
    contraction = codec.contraction
    if contraction is None:
        raise ValueError(
            f"{codec}: gossip needs a codec of known contraction; use a smaller block or another codec"
        )
    if topology is not None and topology.num_nodes > 1 and topology.spectral_gap() == 0.0:
        raise ValueError(
            f"{topology}: its nodes never agree (spectral gap 0); connect them or lengthen the sequence"
        )
    ring_step = _RING_OF_8.get(codec.name, min(_CAP, _PER_CONTRACTION * contraction))
    if contraction >= _FINE:
        return ring_step
    if topology is None:
        return _HUB.get(codec.name, ring_step * _RING_PULL**2)
    pull = 0.0  # the largest total weight of a node's neighbours
    for step in range(topology.period):
        self_weights = np.diag(topology.weights(step))
        pull = max(pull, float(1.0 - self_weights.min()))
    if pull <= _RING_PULL:
        return ring_step
    return ring_step * (_RING_PULL / pull) ** 2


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
        self._rows: deque[tuple[float, float, float]] = deque(maxlen=_HISTORY)
        self._distance: torch.Tensor | float | None = None  # of this round; `mixed` reads it from a GPU
        self._last: torch.Tensor | None = None  # the sample after the last mix

    @staticmethod
    def sample(theta: torch.Tensor) -> torch.Tensor:
        """Returns a copy of the elements that guards measure."""
        return _view_sample(theta).clone()

    def probe(self, theta: torch.Tensor, reference: torch.Tensor) -> None:
        """Measures the distance of this round, after the node's own update and before the encode."""
        self._distance = _norm(_view_sample(theta) - _view_sample(reference))

    def mixed(self, before: torch.Tensor, theta: torch.Tensor) -> bool:
        """Measures the move from the sample ``before`` the mix; returns whether the step is too large.

        The node's own update is the change of theta between the last mix and ``before``, also with order
        "overlap".
        """
        previous = self._last
        self._last = self.sample(theta)
        if self._distance is None:
            return False
        own_update = torch.zeros_like(before) if previous is None else before - previous.to(before.device)
        norms = [
            torch.as_tensor(self._distance, dtype=torch.float64, device=theta.device),
            _norm(self._last - before),
            _norm(own_update),
            _norm(self._last),
        ]
        distance, move, update, magnitude = read_scalars(norms)
        self._distance = None
        if math.isfinite(distance + move + update):
            self._rows.append((distance, move, update))
        if not self._diverges(floor=_FLOOR * magnitude):
            return False
        self.reset()
        return True

    def reset(self) -> None:
        """Drops the history, as rounds before and after a change of codec or step size are not comparable."""
        self._rows.clear()
        self._distance = None

    def _diverges(self, floor: float) -> bool:
        if len(self._rows) <= _LAG + _ROUNDS:
            return False
        distances, moves, updates = zip(*self._rows, strict=True)
        return (
            all(later > earlier for earlier, later in pairwise(distances[-_ROUNDS - 1 :]))
            and distances[-1] > floor
            and distances[-1] > _GROWTH * max(distances[:-_LAG])
            and moves[-1] > _GROWTH * max(moves[:-_LAG])
            and moves[-1] > _DOMINANCE * max(updates[-_ROUNDS:])
        )

    def state_dict(self) -> dict[str, Any]:
        """Returns the history, the distance of this round and, if there is one, the last sample."""
        distance = None if self._distance is None else float(self._distance)
        state: dict[str, Any] = {"rows": [list(row) for row in self._rows], "distance": distance}
        if self._last is not None:
            state["last"] = self._last.clone()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.reset()
        for distance, move, update in state["rows"]:
            self._rows.append((float(distance), float(move), float(update)))
        self._distance = None if state["distance"] is None else float(state["distance"])
        last = state.get("last")
        self._last = None if last is None else last.to("cpu", copy=True)


def _view_sample(theta: torch.Tensor) -> torch.Tensor:
    """Returns a view of evenly spaced runs of ``theta``, or all of a short one."""
    stride = theta.numel() // _STRETCHES
    if stride <= _STRETCH:
        return theta
    return theta[: _STRETCHES * stride].view(_STRETCHES, stride)[:, :_STRETCH]


def _norm(vector: torch.Tensor) -> torch.Tensor:
    norm: torch.Tensor = torch.linalg.vector_norm(vector.detach(), dtype=torch.float64)
    return norm
