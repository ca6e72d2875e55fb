"""Watches and corrects the steps between two rounds, so that they add up to those of central training."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.batch_norm import AllSitesNorm
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.rules import AVERAGE_EVERY, Method
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.common.trees import find_leaves
from dance.local_sgd.learning_rate import RateScale
from dance.state.scaled_rates import restore_rates
from dance.step_hooks import register_inner_post_hook

_MAX_NOISE_WIDTH = 1024
_GAIN = 0.5  # the weight of the latest round in the correction
_MAX_LEARNERS = 9.0  # a site must stay stable by itself, so its learning rates are at most tripled


class DriftCorrection:
    """Corrects the steps of the optimizers of ``models``. ``shared_weights`` is their flat mean.

    Each site's data pulls the networks its own way. Within a few steps they fit that site and stop learning,
    so the mean of the sites moves slowly. As in SCAFFOLD (Karimireddy et al. 2020), a site therefore adds to
    every step the amount by which its recent steps have differed from the mean step. It knows both, so
    nothing is sent.

    The correction applies to weights instead of gradients, which suits any optimizer. It is taken out of the
    change that a site sends, so an outdated one, as after the loss of a site, cannot shift the mean.
    """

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


class LocalTraining:
    """Applies ``norm``, `DriftCorrection` and `RateScale` during an epoch, as far as the method has them."""

    def __init__(self, setup: RankSetup, shared_weights: Tensor, norm: AllSitesNorm) -> None:
        models = setup.models
        method = setup.options.method
        self.drift = DriftCorrection(models, shared_weights) if method.drift else None
        self.shares_norms = False
        """Whether the rounds carry the summaries of BatchNorm now; it is equal at all ranks."""
        self._discriminators = setup.discriminators
        self._norm = norm
        self._overrides = ExitStack()
        self._corrects_drift = False
        self._learners = 1.0
        self._rate_scale = RateScale(lambda: self._learners, models.optimizers if method.scaled_rates else ())
        norm.set_active(False)

    def follow_sites(self, site_weights: Collection[float], method: Method) -> None:
        """Begins or continues to train beside the sites of the latest round."""
        if len(site_weights) < 2:
            self.pause()
            return
        if method.scaled_rates:
            effective_sites = sum(site_weights) ** 2 / sum(weight**2 for weight in site_weights)
            self._learners = min(effective_sites, _MAX_LEARNERS)
        # A site that has no offsets learns from the summaries whether the others' discriminators have.
        may_have_offsets = method.batch_norm == "all-sites" or method.spares_discriminators
        self.shares_norms = may_have_offsets and bool(self._norm.layers)
        spared = self._discriminators.modules if method.spares_discriminators else ()
        self._norm.set_active(self.shares_norms, spared=spared)
        if method.drift and self.drift is not None and not self._corrects_drift:
            self._corrects_drift = True
            self.drift.install(self._overrides)

    def forget_drift(self) -> None:
        """Is called when the site's weights have been replaced."""
        if self.drift is not None:
            self.drift.reset()

    def pause(self) -> None:
        """Gives the script its plain networks and optimizers back."""
        self._corrects_drift = False
        self._learners = 1.0
        self.shares_norms = False
        self._norm.set_active(False)
        restore_rates(self._rate_scale.optimizers)
        self._overrides.close()

    def close(self) -> None:
        """Pauses for good, and removes the hooks of the learning rates."""
        self.pause()
        self._rate_scale.close()

    def state_dict(self) -> dict[str, object]:
        return {
            "drift": None if self.drift is None else self.drift.per_step.clone(),
            "batch_norm": self._norm.state_dict() if self._norm.layers else None,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self.drift is not None and state["drift"] is not None:
            self.drift.per_step.copy_(state["drift"])
        norm_state = state["batch_norm"]
        if norm_state is not None and self._norm.layers:
            self._norm.load_state_dict(norm_state)


class ConditionWatch:
    """Until it is closed, follows whether the ``generators`` take labels or images instead of only noise."""

    def __init__(self, generators: ModelSet) -> None:
        self._generators = generators.modules
        self._last_inputs: list[Tensor] = []
        self._is_conditional = False
        # A hook on the generator itself would be copied and pickled with it.
        self._hook = nn.modules.module.register_module_forward_hook(self._record_call, with_kwargs=True)

    def has_seen_conditions(self) -> bool:
        """Checks the last call. Once a call has had conditions, the answer stays True."""
        self._is_conditional = self._is_conditional or not all(map(_may_be_noise, self._last_inputs))
        return self._is_conditional

    def close(self) -> None:
        self.has_seen_conditions()
        self._last_inputs = []
        self._hook.remove()
        # torch's handle leaves this entry behind, and `torch.compile` would take it for a global hook.
        nn.modules.module._global_forward_hooks_with_kwargs.pop(self._hook.id, None)

    def _record_call(self, module: nn.Module, args: object, kwargs: object, _output: object) -> None:
        if module in self._generators:
            self._last_inputs = [leaf for leaf in find_leaves((args, kwargs)) if isinstance(leaf, Tensor)]


def _may_be_noise(batch: Tensor) -> bool:
    """Returns whether the samples are short vectors, as in the shape (n, 100, 1, 1), without labels."""
    if batch.dim() == 0 or batch.numel() == 0 or batch.layout != torch.strided:
        return False
    is_vector = batch.shape[1:].numel() == max(batch.shape[1:], default=1) <= _MAX_NOISE_WIDTH
    has_binary_column = ((batch == 0) | (batch == 1)).all(0).any()
    return is_vector and batch.is_floating_point() and not has_binary_column
