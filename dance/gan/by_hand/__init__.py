"""Planned experts without a network between the nodes: their three messages as files that people send.

    node:  summary(DATA, NAME, FILE.summary)              what it says of its images
    hub:   plan([FILE.summary, ...], FOLDER, config)      a plan for each node, and the settings of the run
    node:  train(NAME.plan, DATA, FILE.generator)         its generator
    hub:   join([FILE.generator, ...], RUN)               the folder of a run

Private generators need one message, and no plan: private(DATA, NAME, FILE.private, config) at each node,
then join([FILE.private, ...], RUN) at the hub.

Nodes and hub run the code of `--algorithm experts`, with an exchange that reads and keeps messages (mail.py).
show.py prints and draws what a file says; docs/by_hand.md is the tutorial, docs/format.md has the bytes.
"""

from dance.gan.by_hand.hub import plan
from dance.gan.by_hand.merge import Joined, join, join_private
from dance.gan.by_hand.node import summary, train
from dance.gan.by_hand.private import private
from dance.gan.by_hand.show import show

__all__ = ["Joined", "join", "join_private", "plan", "private", "show", "summary", "train"]
