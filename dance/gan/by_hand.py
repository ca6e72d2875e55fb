"""Offline runs: nodes and hub exchange files, and open no ports (docs/privacy.md).

Each node calls `summary`, the hub `plan`, each node `train`, and the hub `join`. `gaussians`, or with
differential privacy `private`, at each node replaces the first three steps.
"""

from dance.gan.one_shot.offline.gaussians import gaussians
from dance.gan.one_shot.offline.hub import Joined, join
from dance.gan.one_shot.offline.node import summary, train
from dance.gan.one_shot.offline.planning import plan
from dance.gan.one_shot.offline.private import private
from dance.gan.one_shot.offline.show import show

__all__ = ["Joined", "gaussians", "join", "plan", "private", "show", "summary", "train"]
__path__: list[str] = []  # Old pickles name modules below this one (dance/base/moved.py).
