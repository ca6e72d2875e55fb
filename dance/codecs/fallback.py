"""The warning for CUDA tensors that dance's kernels cannot encode, which a process logs once."""

from __future__ import annotations

import logging

_LOG = logging.getLogger("dance.distributed")
_has_warned = False


def warn_of_unusable_kernels(problem: str) -> None:
    """``problem`` names the cause and the remedy."""
    global _has_warned
    if not _has_warned:
        _has_warned = True
        _LOG.warning(
            "dance: the CPU encodes, which is slow, because the CUDA kernels are unusable: %s", problem
        )
