"""Local SGD (Stich 2019) and DiLoCo (Douillard et al. 2023): ranks train alone and average every H steps.

local         `LocalSGD`, the facade
rounds        `Rounds`: the loop over the next four
schedule      `Schedule`: what is due after a step
shared_model  `SharedModel`: the shared weights; sends an update and applies the mean
model         `TrackedModel`: the rank's own tensors, which may change at any time
placement     `Placement`: the process groups
auto          `TunedRounds`: extends the loop for ``every="auto"``, with the measurements of a `Tuner`
extra_steps   `ExtraStepRounds`: extends the loop for ``extra_steps``
replica       `LocalReplica`: wraps the loop for ``members``
learning_rate `RateScale`: hooks on the inner optimizers, for ``scale_lr``
stats         the figures of `LocalSGD.stats`
waiting       the warning about waiting, and its cause
"""

from importlib import import_module
from typing import TYPE_CHECKING

from dance.errors import needed_by

with needed_by(__name__):
    from dance.distributed.model_tensors import Parameters
    from dance.local_sgd.local import LocalSGD
    from dance.local_sgd.outer import OuterSGD, averaging, diloco

__all__ = ["LocalSGD", "OuterSGD", "Parameters", "averaging", "diloco", "fit_classifier", "reshard"]
_ON_USE = {"fit_classifier": "classifier", "reshard": "snapshot"}


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if TYPE_CHECKING:
    from dance.local_sgd.classifier import fit_classifier
    from dance.local_sgd.snapshot import reshard
else:

    def __getattr__(name: str) -> object:
        if name not in _ON_USE:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_ON_USE[name]}"), name)
