"""Raises an error if weights keep changing in steps without a round. A replayed CUDA graph runs no hook."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise

from torch import Tensor

from dance.lowrank.rollback import sample_weights
from dance.synchronous.training_state import TrainingState

_COMPARED_SAMPLES = 3  # a single change may be a load


@dataclass
class _Pause:
    """The steps since the last round of a group of parameters."""

    num_rounds: int
    num_steps: int = 0
    params: list[Tensor] = field(default_factory=list)
    samples: list[Tensor] = field(default_factory=list)


class UnseenSteps:
    """Samples the weights of a group after 2, 4, 8 and so on steps without a round of its gradients."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._pauses: dict[str, _Pause] = {}

    def forget_weights(self) -> None:
        """Is called when this site has taken the weights of another."""
        self._pauses.clear()

    def end_step(self, num_rounds: Mapping[str, int]) -> None:
        """Takes the number of rounds so far, by group."""
        for name in self._state.means:
            pause = self._pauses.get(name)
            if pause is None or pause.num_rounds != num_rounds[name]:
                self._pauses[name] = _Pause(num_rounds[name])
                continue
            pause.num_steps += 1
            if pause.num_steps > 1 and pause.num_steps.bit_count() == 1:
                self._check(name, pause)

    def _check(self, name: str, pause: _Pause) -> None:
        pause.params = pause.params or self._list_trained(name)
        if not pause.params:
            return
        pause.samples.append(sample_weights(pause.params).nan_to_num())
        del pause.samples[:-_COMPARED_SAMPLES]
        if len(pause.samples) < _COMPARED_SAMPLES:
            return
        if any(old.to(new).equal(new) for old, new in pairwise(pause.samples)):
            return
        raise ValueError(
            f"attach: the weights of {name} have changed during {pause.num_steps} steps in which no "
            "gradients were averaged, so this site trains alone. The replay of a CUDA graph and an update "
            "without optimizer.step() run no hooks. Keep the update out of the graph of the backward pass, "
            "and call gan.average_gradients(optimizer) between the two"
        )

    def _list_trained(self, name: str) -> list[Tensor]:
        """Leaves out what only the forward pass changes, such as a codebook."""
        stepped = {param for optimizer in self._state.optimizers for param in optimizer.state}
        params = self._state.means[name].params.values()
        return [param for param in params if param.requires_grad or param in stepped]
