"""Compressed gradients for DistributedDataParallel, with state by parameter name (docs/other_methods.md).

state = dance.ddp.attach(ddp_model, codec="lowrank", optimizer=optimizer)

The modules:

    hook, algorithm, parameters        `attach`, its ``codec`` argument, and each parameter's codec
    buckets, layout, reduction         the parts of buckets, their parameters, and their mean
    overlap, futures                   buckets that travel together, and callbacks
    state, snapshot                    the subclass of `GradientMean`, and its saved form
    powersgd, powersgd_settings        PowerSGD; `orthonormal` has its Gram-Schmidt
    low_rank, all_ranks_norm           the messages of "lowrank", and the rounds of `AllSitesNorm`
    migration                          the pickles of earlier releases
    masks                              the exact mean of gradients that turn out to be masked
"""

from dance.errors import needed_by

with needed_by(__name__):  # adds an install hint to the error if a package is missing
    from dance.ddp.hook import attach
    from dance.ddp.powersgd_settings import PowerSGD
    from dance.ddp.snapshot import reshard
    from dance.ddp.state import CompressionState

__all__ = ["CompressionState", "PowerSGD", "attach", "reshard"]
