"""Offline runs: nodes and hub exchange files, and open no ports (docs/by_hand.md, docs/format.md).

Example::

    summary("photos", "clinic-a", "clinic-a.summary")                # at each node
    plan(["clinic-a.summary", "clinic-b.summary"], "plans")          # at the hub
    train("plans/clinic-a.plan", "photos", "clinic-a.generator")     # at each node
    join(["clinic-a.generator", "clinic-b.generator"], "runs/all")   # at the hub

With differential privacy, `private` at each node replaces the first three steps.
"""

from dance.gan.by_hand.hub import Joined, join, join_private, plan
from dance.gan.by_hand.node import summary, train
from dance.gan.by_hand.private import private
from dance.gan.by_hand.show import show

__all__ = ["Joined", "join", "join_private", "plan", "private", "show", "summary", "train"]
