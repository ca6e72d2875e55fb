"""Differentially private moments: every node sends noisy sums, and the hub fits a generator to them.

    node:  images -> a sum for each stage (sums.py), with noise, packed (noise.py)                     -> hub
    hub:   all sums -> means, directions, centres (fit.py)                                            -> nodes
    hub:   after the last stage a Gaussian mixture for each class (generator.py)

stages.py has the order of the messages and budget.py their privacy cost; node.py and hub.py are the
two sides, and moments.py sends their messages. account.py adds up runs, which ledger.py records. Related:
noisy means of random features (DP-MERF, Harder et al. 2021) and noisy covariances (Dwork et al. 2014).
"""

from dance.gan.algorithms.moments.moments import Moments

__all__ = ["Moments"]
