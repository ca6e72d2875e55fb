"""Training GANs over edge nodes: your own with `attach`, or the built-in algorithms with `run`.

G is a generator and D a discriminator. ``theta`` is the flat vector of a network's weights, and ``w`` that of
a generator.

Terms:

- *Worker* is another word for a D-Node, used in MD-GAN and where each one trains a whole GAN.
- The *skew* says how much of the differences between the nodes' updates persists, which is a sign of non-IID
  data.
- A *count sketch* is the short random projection of a vector from which the skew is computed.
- An *explicit* setting is one that the user has named, or that differs from its default. Nested settings have
  dotted names, such as "acgan.period".
- A *custom* network is one that the user has written.
- *Block Adam* is an Adam with one second moment per tensor, which nodes can share cheaply.
- Each evaluation adds a *line* to metrics.jsonl.
- A *session* is one launch of a run. All of its processes share its id.
- An *offline* run exchanges files instead of messages.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from dance.errors import needed_by

if TYPE_CHECKING:
    from dance.gan.attached import AttachedGan as AttachedGan
    from dance.gan.attached import attach as attach
    from dance.gan.config import RunConfig as RunConfig
    from dance.gan.config.settings import AcganConfig as AcganConfig
    from dance.gan.config.settings import ExpertsConfig as ExpertsConfig
    from dance.gan.config.settings import FlganConfig as FlganConfig
    from dance.gan.config.settings import GossipganConfig as GossipganConfig
    from dance.gan.config.settings import MdganConfig as MdganConfig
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
    "AcganConfig": "config.settings",
    "AttachedGan": "attached",
    "ExpertsConfig": "config.settings",
    "FlganConfig": "config.settings",
    "GossipganConfig": "config.settings",
    "MdganConfig": "config.settings",
    "Result": "runner.engine",
    "RunConfig": "config",
    "TrainedGenerator": "output.trained",
    "attach": "attached",
    "evaluate": "output.judging",
    "load_generator": "output.trained",
    "run": "runner.engine",
}


if not TYPE_CHECKING:  # a type checker that saw this would accept any attribute name

    def __getattr__(name: str) -> object:
        """Imports a name on first access: `attach` and `run` stay apart, and configs need no torch."""
        if name == "config":  # programs use `dance.gan.config` after `import dance.gan`
            return import_module("dance.gan.config")
        if name in _LAZY_MODULES:
            with needed_by(f"dance.gan.{name}"):
                return getattr(import_module(f"dance.gan.{_LAZY_MODULES[name]}"), name)
        raise AttributeError(f"module 'dance.gan' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)
