"""Offline runs: nodes and hub exchange files, and open no ports (docs/train/by_hand.md, docs/format.md).

Each node calls `summary`, the hub `plan`, each node `train`, and the hub `join`. `gaussians`, or with
differential privacy `private`, at each node replaces the first three steps.

    node, planning, hub            the steps of a node, and the hub's first and last
    container, fields, node_plan   the format of the files, their shared metadata, and a node's plan
    show                           describes a file, so that a site can inspect what it sends
"""

from dance.gan.builtin.by_hand.gaussians import gaussians
from dance.gan.builtin.by_hand.hub import Joined, join, join_private
from dance.gan.builtin.by_hand.node import summary, train
from dance.gan.builtin.by_hand.planning import plan
from dance.gan.builtin.by_hand.private import private
from dance.gan.builtin.by_hand.show import show

__all__ = ["Joined", "gaussians", "join", "join_private", "plan", "private", "show", "summary", "train"]
