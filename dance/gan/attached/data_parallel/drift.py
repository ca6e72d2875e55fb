"""Keeps the sites of the data parallel layout from drifting apart between two rounds.

Each site's data pulls the networks its own way. Within a few steps they fit that site and stop learning, so
the mean of the sites moves slowly. As in SCAFFOLD (Karimireddy et al. 2020), a site therefore adds to every
step the amount by which its recent steps have differed from the mean step. It knows both, so nothing is sent.

The correction applies to weights instead of gradients, which suits any optimizer. It is taken out of the
change that a site sends, so an outdated one, as after the loss of a site, cannot shift the mean.
"""

from __future__ import annotations

from contextlib import ExitStack

import torch
from torch import Tensor
from torch.optim import Optimizer

from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.rules import AVERAGE_EVERY
from dance.step_hooks import register_inner_post_hook

_GAIN = 0.5  # the weight of the latest round in the correction


class DriftCorrection:
    """Corrects the steps of the optimizers of ``models``. ``shared_weights`` is their flat mean."""

    def __init__(self, models: ModelSet, shared_weights: Tensor) -> None:
        self.per_step = torch.zeros_like(shared_weights)
        """What is added to the weights after each step of their optimizer."""
        parameters = models.trained_parameters()
        self._shared_weights = shared_weights
        self._sizes = [parameter.numel() for parameter in parameters]
        self._indices = {id(parameter): index for index, parameter in enumerate(parameters)}
        self._corrections = torch.split(self.per_step, self._sizes)
        self._steps = [0] * len(parameters)  # of each parameter, since the last round
        self._sent_weights: Tensor | None = None  # during a round
        self._sent_steps: list[int] = []
        self._optimizers = models.optimizers

    def install(self, stack: ExitStack) -> None:
        """Corrects every step until ``stack`` closes."""
        for optimizer in self._optimizers:
            handle = register_inner_post_hook(optimizer, self._correct)
            stack.callback(handle.remove)

    def _correct(self, optimizer: Optimizer, *_: object) -> None:
        """Adds the correction to the parameters that ``optimizer`` has just moved."""
        for group in optimizer.param_groups:
            if group.get("lr") == 0:
                continue
            for parameter in group["params"]:
                index = self._indices.get(id(parameter))
                if index is not None and parameter.grad is not None:
                    correction = self._corrections[index].view(parameter.shape)
                    parameter.data.add_(correction.to(parameter.device))
                    self._steps[index] += 1

    def begin_round(self, change: Tensor) -> None:
        """Takes the corrections out of the ``change`` of the weights since the last round, in place."""
        parts = torch.split(change, self._sizes)
        for part, correction, steps in zip(parts, self._corrections, self._steps, strict=True):
            part.sub_(correction, alpha=steps)
        self._sent_weights = self._shared_weights.detach() + change
        self._sent_steps = self._steps
        self._steps = [0] * len(self._steps)

    def end_round(self, num_batches: int) -> None:
        """Learns from the distance between this site and the new mean, which arose in ``num_batches``."""
        if self._sent_weights is None:
            return
        gain = _GAIN * min(1.0, num_batches / AVERAGE_EVERY)  # an epoch's last round may be short, and noisy
        distances = torch.split(self._shared_weights.detach() - self._sent_weights, self._sizes)
        for distance, correction, steps in zip(distances, self._corrections, self._sent_steps, strict=True):
            if steps > 0:
                correction.lerp_(distance / steps, gain)
        self._sent_weights = None

    def reset(self) -> None:
        """Starts again without a correction, because the site's weights have been replaced."""
        self.per_step.zero_()
        self._steps = [0] * len(self._steps)
        self._sent_weights = None
