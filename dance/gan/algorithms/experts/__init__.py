"""Planned experts: every node trains a generator on a few alike kinds of its images, and sends it.

    node:  images, as a small network sees them (features.py) -> means of their kinds
           (summary.py)                                                                    -> hub
    hub:   all means -> how often each node is to draw each of its kinds (plan.py)         -> nodes
    node:  a standalone GAN of its own, all from the same first weights; in the end the
           running average of its generator, with more varied images (spread.py) and in
           the steps of its codec (rounding.py), as a difference to them                   -> hub
    hub:   all generators as one, each drawing its share of the images (mixture.py), or
           one ordinary generator made of them (student.py)

The steps are functions of messages; experts.py lets them travel. That alike nodes specialise by a plan is our
own. Near to it: a generator for each part of the space (Partition-Guided GANs, Armandpour et al. 2021),
clusters in one message (k-FED, Dennis et al. 2021).
"""

from dance.gan.algorithms.experts.experts import Experts

__all__ = ["Experts"]
