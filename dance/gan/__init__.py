"""Training GANs over edge nodes: on folders with `fit`, in your own script with `attach`, or with `run`.

    fitting    `fit` and `dance fit`: a program on `attach`, with the networks of `styled`
    learning   `learn` and `dance learn`: a site's own network, from the samples of `fit`
    clearing   `check` and `clear`: the tests of drawn samples before their publication
    attached   `attach`: AC-GAN and other methods in your own script
    builtin    `run` and `dance train`: a program on `attach`, with published algorithms and networks
    one_shot   its methods that send a few messages once: experts, Gaussians, private sums, offline runs

All share `scores`, `common`, `noise` and `skew`.
`loading` opens the generator of a saved run, `sampling` writes its images, and `evaluating` scores it.
`by_hand` and `models` have the public names for offline runs, and for your own networks in `run`.
The *skew* says how much of the differences between the nodes' updates
persists, which is a sign of non-IID data. A *count sketch* is the short random projection of a vector from
which the skew is computed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dance.base.lazy import offer_lazily

# `attach` does not load `run`, and settings need no torch.
if TYPE_CHECKING:
    from dance.gan import by_hand as by_hand
    from dance.gan import models as models
    from dance.gan import styled as styled
    from dance.gan.attached import AttachedGan, attach
    from dance.gan.attached.links.policy import Adaptive
    from dance.gan.builtin.config import RunConfig
    from dance.gan.builtin.config.settings import (
        AcganConfig,
        ExpertsConfig,
        FlganConfig,
        GossipganConfig,
        Loss,
        MdganConfig,
    )
    from dance.gan.builtin.output.reports import Result
    from dance.gan.builtin.run import run
    from dance.gan.clearing.applying import clear
    from dance.gan.clearing.checking import check
    from dance.gan.clearing.config import CheckConfig
    from dance.gan.clearing.verdict import Verdict
    from dance.gan.common.trained import TrainedGenerator
    from dance.gan.evaluating import evaluate
    from dance.gan.fitting.config import FitConfig
    from dance.gan.fitting.history import read_scores
    from dance.gan.fitting.launching import fit
    from dance.gan.learning.batches import MixedBatches
    from dance.gan.learning.command import Learned, learn
    from dance.gan.learning.config import LearnConfig
    from dance.gan.loading import load_generator
    from dance.gan.scores.at_sites.table import Scores, SiteScores
else:
    __getattr__, __dir__ = offer_lazily(
        __name__,
        {
            "attached": ["AttachedGan", "attach"],
            "attached.links.policy": ["Adaptive"],
            "scores.at_sites.table": ["Scores", "SiteScores"],
            "builtin.config": ["RunConfig"],
            "builtin.config.settings": [
                "AcganConfig",
                "ExpertsConfig",
                "FlganConfig",
                "GossipganConfig",
                "Loss",
                "MdganConfig",
            ],
            "evaluating": ["evaluate"],
            "builtin.run": ["run"],
            "builtin.output.reports": ["Result"],
            "clearing.applying": ["clear"],
            "clearing.checking": ["check"],
            "clearing.config": ["CheckConfig"],
            "clearing.verdict": ["Verdict"],
            "common.trained": ["TrainedGenerator"],
            "fitting.config": ["FitConfig"],
            "fitting.history": ["read_scores"],
            "fitting.launching": ["fit"],
            "learning.batches": ["MixedBatches"],
            "learning.command": ["Learned", "learn"],
            "learning.config": ["LearnConfig"],
            "loading": ["load_generator"],
        },
        submodules=("by_hand", "models", "styled"),
    )

__all__ = [
    "AcganConfig",
    "Adaptive",
    "AttachedGan",
    "CheckConfig",
    "ExpertsConfig",
    "FitConfig",
    "FlganConfig",
    "GossipganConfig",
    "LearnConfig",
    "Learned",
    "Loss",
    "MdganConfig",
    "MixedBatches",
    "Result",
    "RunConfig",
    "Scores",
    "SiteScores",
    "TrainedGenerator",
    "Verdict",
    "attach",
    "check",
    "clear",
    "evaluate",
    "fit",
    "learn",
    "load_generator",
    "read_scores",
    "run",
]
