"""Momentum correction and warm-up of deep gradient compression (Lin et al. 2018), for error feedback.

The velocity u = momentum * u + x is added to the residual v instead of the input x.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from dance.codecs import Codec
from dance.codecs.arrays import Array, Kind
from dance.codecs.sparse import SPARSE


class MomentumCorrection:
    """Momentum correction of one encode; state changes only after everything that can fail."""

    def __init__(self, kind: Kind, residual: Array, velocity: Array, momentum: float, x: Array) -> None:
        self._kind = kind
        self._residual = residual
        self.velocity = velocity
        self._momentum = momentum
        self._input = x

    def prepare(self) -> Array:
        """Returns v + momentum * u as a new array, which the encode updates instead of the residual."""
        # v + u = (v + momentum * u) + x, so x is encoded in its own dtype.
        self._new_residual, self._new_velocity = self._kind.apply_momentum(
            self._residual, self.velocity, self._momentum, self._input
        )
        return self._new_residual

    def commit(self, sent_indices: Array) -> None:
        """Stores the new residual and velocity; the velocity is cleared at ``sent_indices``, if any."""
        if sent_indices is not None:
            self._kind.clear(self._new_velocity, sent_indices)
        # No memory is allocated from here on.
        self._kind.assign(self._residual, self._new_residual)
        self._kind.assign(self.velocity, self._new_velocity)


def check_momentum(codec: Codec, momentum: float) -> None:
    """Raises ValueError unless ``momentum`` is in [0, 1), and 0 for a dense codec."""
    try:
        in_range = 0.0 <= momentum < 1.0
    except TypeError:
        in_range = False
    if not in_range:
        raise ValueError(f"ErrorFeedback: expected a momentum in [0, 1), got {momentum!r}")
    if momentum and not isinstance(codec, SPARSE):
        raise ValueError(
            f"ErrorFeedback: {codec} sends every element, so it needs no momentum correction; "
            "pass momentum=0 or a sparse codec such as dgc"
        )


def make_warmup_codecs(codec: Codec, ratios: Sequence[float], steps: int) -> tuple[Codec, ...]:
    """Returns a copy of ``codec`` for each warm-up ratio; ValueError for invalid settings."""
    if not isinstance(ratios, Sequence) or isinstance(ratios, str):
        raise ValueError(f"ErrorFeedback: expected warmup ratios such as (0.25, 0.0625), got {ratios!r}")
    if not ratios:
        if steps:
            raise ValueError(f"ErrorFeedback: warmup_steps={steps} needs warmup, the ratios to begin with")
        return ()
    if not hasattr(codec, "ratio"):
        raise ValueError(f"ErrorFeedback: {codec} has no ratio to warm up; use topk, randk or dgc")
    if isinstance(steps, bool) or not isinstance(steps, int) or steps < 1:
        raise ValueError(f"ErrorFeedback: expected warmup_steps of at least 1 for each ratio, got {steps!r}")
    stages = tuple(replace(codec, ratio=ratio) for ratio in ratios)  # type: ignore[call-arg]
    for ratio in ratios:
        if ratio < codec.ratio:
            raise ValueError(
                f"ErrorFeedback: expected warmup ratios of at least the {codec.ratio} of {codec}, "
                f"got {ratio}; begin with larger ones"
            )
    return stages
