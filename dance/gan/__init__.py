"""Training GANs over edge nodes: your own with `attach`, or the built-in algorithms with `run`."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from dance.errors import needed_by
from dance.gan.config import RunConfig
from dance.gan.config.settings import AcganConfig, ExpertsConfig, FlganConfig, GossipganConfig, MdganConfig

if TYPE_CHECKING:
    from dance.gan.attached import AttachedGan as AttachedGan
    from dance.gan.attached import attach as attach
    from dance.gan.output.judging import evaluate as evaluate
    from dance.gan.output.trained import TrainedGenerator as TrainedGenerator
    from dance.gan.output.trained import load_generator as load_generator
    from dance.gan.runner.engine import Result as Result
    from dance.gan.runner.engine import run as run

__all__ = [
    "AcganConfig",
    "AttachedGan",
    "ExpertsConfig",
    "FlganConfig",
    "GossipganConfig",
    "MdganConfig",
    "Result",
    "RunConfig",
    "TrainedGenerator",
    "attach",
    "evaluate",
    "load_generator",
    "run",
]
# The module below `dance.gan` of each name that is imported on first access.
_LAZY_MODULES = {
    "AttachedGan": "attached",
    "Result": "runner.engine",
    "TrainedGenerator": "output.trained",
    "attach": "attached",
    "evaluate": "output.judging",
    "load_generator": "output.trained",
    "run": "runner.engine",
}


if not TYPE_CHECKING:  # a type checker that saw this would accept any attribute name

    def __getattr__(name: str) -> object:
        """Imports the engine, and torch with it, on first access: configs need neither."""
        if name in _LAZY_MODULES:
            with needed_by(f"dance.gan.{name}"):
                return getattr(import_module(f"dance.gan.{_LAZY_MODULES[name]}"), name)
        raise AttributeError(f"module 'dance.gan' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)
