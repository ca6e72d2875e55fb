"""Makes the steps that sites take between two rounds add up to those of central training."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import ExitStack
from typing import Any

from torch import Tensor

from dance.batch_norm import AllSitesNorm
from dance.gan.attached.base.rules import Method
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.data_parallel.drift import DriftCorrection
from dance.local_sgd.learning_rate import RateScale
from dance.state.scaled_rates import restore_rates

_MAX_LEARNERS = 9.0  # a site must stay stable by itself, so its learning rates are at most tripled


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
