"""`--simulate`: all nodes of an adversarial run in one process, over simulated links and clocks.

It has the steps and recipes of `training.py`, and the engine's codecs, policies and gossip, but neither its
threads and recovery nor its lag. Without compression and lag the two train the same weights, up to rounding.

    rounds    one round of each layout; begin here
    sharing   what the sites exchange of their weights
    network   compressed messages on virtual clocks
    nodes     the networks of a node
    loop      the loop over the rounds, with its reports and checkpoints
"""

from dance.gan.builtin.simulate.loop import simulate

__all__ = ["simulate"]
