"""Bounds the automatic rate of "lowrank" by the free memory of the GPU."""

from __future__ import annotations

import math

import torch

# What a round needs per weight beyond one at the lowest rate (`tests/synchronous/test_devices.py`).
_NBYTES_PER_BIT = 10.0
_MAX_NBYTES = 24.0


def find_affordable_bits(device: torch.device, numel: int) -> float:
    """Returns the highest rate whose rounds for ``numel`` weights fit beside the script's peak so far."""
    if device.type != "cuda":
        return math.inf
    free_nbytes, _ = torch.cuda.mem_get_info(device)
    spare_nbytes = free_nbytes + torch.cuda.memory_reserved(device) - torch.cuda.max_memory_allocated(device)
    return math.inf if spare_nbytes >= _MAX_NBYTES * numel else spare_nbytes / (_NBYTES_PER_BIT * numel)
