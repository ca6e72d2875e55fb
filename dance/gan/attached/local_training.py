"""Makes the steps that sites take between two rounds add up to those of central training."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack
from typing import TypedDict

from torch import Tensor

from dance.gan.attached.drift import DriftCorrection
from dance.gan.attached.model_set import ModelSet
from dance.gan.attached.padding import Padding, RecordingSectors, list_batch_norms
from dance.gan.attached.role import LOG
from dance.gan.attached.shared_state import SharedState
from dance.local_sgd.learning_rate import RateScale, restore_rates

_MAX_LEARNERS = 9.0  # a site must stay stable by itself, so its learning rates are at most tripled


class LocalTrainingState(TypedDict):
    """The saved state of `LocalTraining`."""

    drift: Tensor | None
    label_counts: list[Tensor]
    failed_paddings: list[bool]


class LocalTraining:
    """Applies `Padding` during an epoch, and with ``corrects_steps`` `DriftCorrection` and `RateScale`."""

    def __init__(
        self, generators: ModelSet, models: ModelSet, shared_state: SharedState, *, corrects_steps: bool
    ) -> None:
        self.sectors = RecordingSectors()
        self.drift = DriftCorrection(models, shared_state.weights) if corrects_steps else None
        self._paddings = []
        for generator, table in zip(generators.modules, shared_state.labels, strict=False):
            if list_batch_norms(generator):
                self._paddings.append(Padding(generator, self.sectors, table, generators.device))
        self._overrides = ExitStack()
        self._is_active = False
        self._learners = 1.0
        self._rate_scale = RateScale(lambda: self._learners, models.optimizers if corrects_steps else ())

    @property
    def lacks_padding(self) -> bool:
        return any(padding.is_bypassed for padding in self._paddings)

    def follow_sites(self, site_weights: Collection[float]) -> None:
        """Begins or continues to train beside the sites of the latest round."""
        if len(site_weights) < 2 or self.sectors.is_halved:  # a run of version 0.5 continues as it began
            self.pause()
            return
        effective_sites = sum(site_weights) ** 2 / sum(weight**2 for weight in site_weights)
        self._learners = min(effective_sites, _MAX_LEARNERS)
        for padding in self._paddings:
            padding.labels.read_table()
            padding.warn_about_changed_noise()
        if not self._is_active:
            self._is_active = True
            for padding in self._paddings:
                padding.install(self._overrides)
            if self.drift is not None:
                self.drift.install(self._overrides)

    def pause(self) -> None:
        """Gives the script its plain networks and optimizers back."""
        self._is_active = False
        self._learners = 1.0
        restore_rates(self._rate_scale.optimizers)
        self._overrides.close()
        self.sectors.draws.clear()

    def write_labels(self, round_number: int, scale: float) -> None:
        """Shares the frequencies of the labels in rounds 2, 4, 8 and so on, as they soon settle."""
        if round_number > 1 and round_number.bit_count() == 1:  # round 1 measures the usual traffic
            for padding in self._paddings:
                padding.labels.write_table(scale)

    def state_dict(self) -> LocalTrainingState:
        return {
            "drift": None if self.drift is None else self.drift.per_step.clone(),
            "label_counts": [padding.labels.counts.clone() for padding in self._paddings],
            "failed_paddings": [padding.has_failed for padding in self._paddings],
        }

    def load_state_dict(self, state: LocalTrainingState) -> None:
        if self.drift is not None and state["drift"] is not None:
            self.drift.per_step.copy_(state["drift"])
        for padding, counts in zip(self._paddings, state["label_counts"], strict=True):
            padding.labels.counts.copy_(counts)
        for padding, has_failed in zip(self._paddings, state["failed_paddings"], strict=True):
            padding.has_failed = has_failed
        if any(state["failed_paddings"]):
            LOG.warning(
                "dance.gan: the generator could not be padded in the saved run, so its BatchNorm still sees "
                "only this site's inputs; start a new run once it takes any batch size and keeps no tensor"
            )
