"""torch's global settings for a block of code, and random generators that do not depend on them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from dance.codecs.packet import derive_seed


@contextmanager
def plain_torch() -> Iterator[None]:
    """Sets float32, the CPU and gradients as defaults in the block, or in a function that it decorates.

    Otherwise the calling program's settings would change the results of training and evaluation.
    """
    dtype = torch.get_default_dtype()
    torch.set_default_dtype(torch.float32)
    try:
        with (
            torch.device("cpu"),
            torch.inference_mode(False),
            torch.enable_grad(),
            torch.autocast("cpu", enabled=False),
        ):
            yield
    finally:
        torch.set_default_dtype(dtype)


def rng(seed: int, step: int, node: int, key: str, phase: str) -> torch.Generator:
    return torch.Generator().manual_seed(derive_seed(seed, step, node, key, phase))
