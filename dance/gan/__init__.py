"""Training GANs over edge nodes: on folders with `fit`, in your own script with `attach`, or with `run`.

    fitting    `fit` and `dance fit`: a program on `attach`, with the networks of `styled`
    learning   `learn` and `dance learn`: a site's own network, from the samples of `fit`
    clearing   `check` and `clear`: the tests of drawn samples before their publication
    attached   `attach`: AC-GAN and other methods in your own script
    builtin    `run` and `dance train`: an engine of its own, with further algorithms; it gets only repairs

The last two do not load each other. All share `common`, `noise` and `skew`.
`loading` opens the generator of a saved run, and `sampling` writes its images.
The *skew* says how much of the differences between the nodes' updates
persists, which is a sign of non-IID data. A *count sketch* is the short random projection of a vector from
which the skew is computed.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from dance.errors import needed_by

if TYPE_CHECKING:
    from dance.gan import styled as styled
    from dance.gan.attached import AttachedGan as AttachedGan
    from dance.gan.attached import attach as attach
    from dance.gan.attached.evaluation.scores import Scores as Scores
    from dance.gan.attached.evaluation.scores import SiteScores as SiteScores
    from dance.gan.builtin import by_hand as by_hand
    from dance.gan.builtin import compare as compare
    from dance.gan.builtin import config as config
    from dance.gan.builtin import metrics as metrics
    from dance.gan.builtin import models as models
    from dance.gan.builtin import output as output
    from dance.gan.builtin.config import RunConfig as RunConfig
    from dance.gan.builtin.config.settings import AcganConfig as AcganConfig
    from dance.gan.builtin.config.settings import ExpertsConfig as ExpertsConfig
    from dance.gan.builtin.config.settings import FlganConfig as FlganConfig
    from dance.gan.builtin.config.settings import GossipganConfig as GossipganConfig
    from dance.gan.builtin.config.settings import MdganConfig as MdganConfig
    from dance.gan.builtin.output.judging import evaluate as evaluate
    from dance.gan.builtin.runner.engine import Result as Result
    from dance.gan.builtin.runner.engine import run as run
    from dance.gan.clearing.applying import clear as clear
    from dance.gan.clearing.checking import check as check
    from dance.gan.clearing.config import CheckConfig as CheckConfig
    from dance.gan.clearing.verdict import Verdict as Verdict
    from dance.gan.common.trained import TrainedGenerator as TrainedGenerator
    from dance.gan.fitting.config import FitConfig as FitConfig
    from dance.gan.fitting.history import read_scores as read_scores
    from dance.gan.fitting.launching import fit as fit
    from dance.gan.learning.batches import MixedBatches as MixedBatches
    from dance.gan.learning.command import Learned as Learned
    from dance.gan.learning.command import learn as learn
    from dance.gan.learning.config import LearnConfig as LearnConfig
    from dance.gan.loading import load_generator as load_generator

__all__ = [
    "AcganConfig",
    "AttachedGan",
    "CheckConfig",
    "ExpertsConfig",
    "FitConfig",
    "FlganConfig",
    "GossipganConfig",
    "LearnConfig",
    "Learned",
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
_BUILTIN_PACKAGES = (
    "algorithms",
    "by_hand",
    "compare",
    "config",
    "metrics",
    "models",
    "nodes",
    "output",
    "runner",
)
# The module below `dance.gan` of each name that is imported on first access.
_LAZY_MODULES = {
    "AcganConfig": "builtin.config.settings",
    "AttachedGan": "attached",
    "CheckConfig": "clearing.config",
    "ExpertsConfig": "builtin.config.settings",
    "FitConfig": "fitting.config",
    "FlganConfig": "builtin.config.settings",
    "GossipganConfig": "builtin.config.settings",
    "LearnConfig": "learning.config",
    "Learned": "learning.command",
    "MdganConfig": "builtin.config.settings",
    "MixedBatches": "learning.batches",
    "Result": "builtin.runner.engine",
    "RunConfig": "builtin.config",
    "Scores": "attached.evaluation.scores",
    "SiteScores": "attached.evaluation.scores",
    "TrainedGenerator": "common.trained",
    "Verdict": "clearing.verdict",
    "attach": "attached",
    "check": "clearing.checking",
    "clear": "clearing.applying",
    "evaluate": "builtin.output.judging",
    "fit": "fitting.launching",
    "learn": "learning.command",
    "load_generator": "loading",
    "read_scores": "fitting.history",
    "run": "builtin.runner.engine",
}


if not TYPE_CHECKING:  # a type checker that saw this would accept any attribute name

    def __getattr__(name: str) -> object:
        """Imports a name on first access: `attach` and `run` stay apart, and configs need no torch."""
        if name in _BUILTIN_PACKAGES:  # programs use `dance.gan.config` after `import dance.gan`
            return import_module(f"dance.gan.builtin.{name}")
        if name == "styled":
            return import_module("dance.gan.styled")
        if name in _LAZY_MODULES:
            with needed_by(f"dance.gan.{name}"):
                return getattr(import_module(f"dance.gan.{_LAZY_MODULES[name]}"), name)
        raise AttributeError(f"module 'dance.gan' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)
