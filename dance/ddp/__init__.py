"""Compressed gradients for DistributedDataParallel, with state by parameter name (docs/training.md).

state = dance.ddp.attach(ddp_model, codec="lowrank", optimizer=optimizer)
"""

from dance.errors import needed_by

with needed_by(__name__):  # adds an install hint to the error if a package is missing
    from dance.ddp.hook import attach, compress_hook
    from dance.ddp.powersgd_settings import PowerSGD
    from dance.ddp.snapshot import reshard
    from dance.ddp.state import CompressionState

__all__ = ["CompressionState", "PowerSGD", "attach", "compress_hook", "reshard"]
