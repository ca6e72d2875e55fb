"""torch's global settings for a block of code, and random generators that do not depend on them."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import numpy as np
import torch
from torch import nn

from dance.codecs.packet import derive_seed


@contextmanager
def plain_torch() -> Iterator[None]:
    """Sets float32, the CPU and gradients as defaults in the block, or in a function that it decorates.

    Otherwise the calling program's settings would change the results of training and evaluation.
    """
    previous_dtype = torch.get_default_dtype()
    torch.set_default_dtype(torch.float32)
    try:
        with (
            # A device context sends every operation through Python, so it is entered only if needed.
            nullcontext() if torch.empty(0).is_cpu else torch.device("cpu"),
            torch.inference_mode(False),
            torch.enable_grad(),
            torch.autocast("cpu", enabled=False),
        ):
            yield
    finally:
        torch.set_default_dtype(previous_dtype)


@contextmanager
def seeded(seed: int, device: torch.device | None = None) -> Iterator[None]:
    """Seeds the global generators of torch, NumPy and Python in the block, and then restores them.

    A user's modules and Datasets draw from these. If `device` is a GPU, its generator is seeded too.
    """
    generators = [torch.default_generator]
    if device is not None and device.type == "cuda":
        torch.empty(0, device=device)  # torch makes the generators of GPUs at their first use
        index = device.index or 0
        if index < len(torch.cuda.default_generators):  # a GPU of fake tensors has none
            generators.append(torch.cuda.default_generators[index])
    states = [generator.get_state() for generator in generators]
    python_state = random.getstate()
    numpy_state = np.random.get_state()  # noqa: NPY002
    try:
        for generator in generators:
            generator.manual_seed(seed)
        random.seed(seed)
        np.random.seed(seed % 2**32)  # noqa: NPY002
        yield
    finally:
        for generator, state in zip(generators, states, strict=True):
            generator.set_state(state)
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002


@contextmanager
def use_eval_mode(network: nn.Module) -> Iterator[None]:
    """Restores the modes after the block through ``train``, which layers such as adapters override."""
    modes = {module: module.training for module in network.modules()}
    try:
        network.eval()
        yield
    finally:
        for module, is_training in modes.items():  # parents come before their children
            if module.training != is_training:
                module.train(is_training)
                module.training = is_training


def rng(seed: int, step: int, node: int, key: str, phase: str) -> torch.Generator:
    """Returns a CPU generator for one node and step of a run; `key` and `phase` name what it is used for."""
    return torch.Generator().manual_seed(derive_seed(seed, step, node, key, phase))
