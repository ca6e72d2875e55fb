"""Differentially private moments: every node sends noisy sums, and the hub fits a generator to them.

    node:  images -> a sum for each stage (sums.py), with noise, packed (noise.py)                     -> hub
    hub:   all sums -> means, directions, centres (fit.py)                                            -> nodes
    hub:   after the last stage a Gaussian mixture for each class (`builtin.models.normals`)

stages.py has the order of the messages and budget.py their privacy cost; node.py and hub.py are the
two sides, and method.py sends their messages. masks.py has the secure sums, and terms.py the settings and
the stated guarantee. account.py adds up runs, which ledger.py records. Related:
noisy means of random features (DP-MERF, Harder et al. 2021) and noisy covariances (Dwork et al. 2014).

A few sums need less noise, traffic and computing than DP-SGD, which is no more accurate.

Terms:

- A *stage* is one of the few sums that each node sends in a run, with the hub's answer.
- The generator is a Gaussian mixture per class, whose components the code calls ``parts``.
- A *slot* is the class, or the component of a class, to whose sum an image is added.
- The *radius* is the norm to which nodes clip their vectors.
- With *secure sums* the nodes add masks that cancel, so that the hub learns only the total.
- A *place* is the real path of a folder of images or of a file of arrays, which can have a ledger.
"""
