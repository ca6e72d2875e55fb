"""Offline runs: nodes and hub exchange files, and open no ports (docs/train/by_hand.md).

Each node calls `summary`, the hub `plan`, each node `train`, and the hub `join`. `gaussians`, or with
differential privacy `private`, at each node replaces the first three steps.
"""

from dance.gan.builtin.by_hand.gaussians import gaussians
from dance.gan.builtin.by_hand.hub import Joined, join
from dance.gan.builtin.by_hand.node import summary, train
from dance.gan.builtin.by_hand.planning import plan
from dance.gan.builtin.by_hand.private import private
from dance.gan.builtin.by_hand.show import show

__all__ = ["Joined", "gaussians", "join", "plan", "private", "show", "summary", "train"]
__path__: list[str] = []  # Old pickles name modules below this one (dance/base/moved.py).
