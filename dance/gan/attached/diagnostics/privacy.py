"""Tells of ways in which other libraries reveal more under `attach` than in the plain script."""

from __future__ import annotations

import sys
import warnings
from functools import cache

from dance.gan.attached.base.model_set import ModelSet


def check_private_optimizers(models: ModelSet) -> None:
    """Warns once if Opacus trains a network. Its optimizer marks the parameters, also after `attach`."""
    if "opacus" in sys.modules and any(hasattr(each, "summed_grad") for each in models.trained_parameters()):
        _warn_about_opacus()


@cache
def _warn_about_opacus() -> None:
    warnings.warn(
        "attach: the epsilon of Opacus does not hold as the guide's script stands. Its "
        "torch.manual_seed(gan.rank) makes the privacy noise public, and a resume repeats noise: use "
        "secure_mode=True, or give make_private a noise_generator, and the loader a generator, both seeded "
        "from os.urandom at each start. Call gan.register_for_checkpointing(accountant=engine.accountant), "
        "and add the steps that a crash has lost. Short loaders start again, so budget by steps. Leave out "
        "gan.match, and request a fixed number of samples (docs/own_gan.md, What others see)",
        stacklevel=4,
    )
