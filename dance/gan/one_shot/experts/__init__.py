"""Planned experts: every node trains a generator on a few clusters of its images, and sends it.

    node:  means and sizes of its clusters (summary.py)                                    -> hub
    hub:   how often each node samples each of its clusters (plan.py)                      -> nodes
    node:  a standalone GAN (node.py); at the end its averaged generator, quantized
           (rounding.py), as a difference to the common initial weights                    -> hub
    hub:   a mixture of all generators, or one distilled from them (hub.py)

training.py has the nodes' loop, and method.py sends the messages over a network. That similar nodes
specialise by a plan is our own idea. Related: a generator for each part of the space (Armandpour et al.
2021), clusters in one message (k-FED, Dennis et al. 2021).

A node's *summary* has the centres and sizes of the clusters of its images. Shares are fractions of all
images.
"""
