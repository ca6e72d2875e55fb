"""FSDP2 with compressed collectives: gradients are reduce-scattered, and weights gathered, through a codec.

As in ZeRO++ (Wang et al. 2023) and QSDP (Markov et al. 2023), with error feedback for the gradients on top.

    hooks, compression, snapshot   `attach` and its collectives, their `GradientMean`, and its saved form
    message                        the layout of the gradients in one reduce-scatter
    replicas, sites                between the replicas of HSDP: gradients, and local SGD
"""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.fsdp.compression import Compression
    from dance.fsdp.hooks import attach

__all__ = ["Compression", "attach"]
