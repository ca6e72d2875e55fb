"""`Sampler`: how `AttachedGan.samples` gets generated samples for a batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import nn

from dance.gan.attached.base.generator_turn import GeneratorTurn


class Draw(NamedTuple):
    """What the script's function ``inputs`` has returned for a batch, and the generator's output for that."""

    inputs: object
    fake: object


@dataclass(frozen=True)
class Sampler:
    generator: nn.Module
    make_inputs: Callable[[Any], object]  # it takes whatever the loader yields
    autocast_dtype: torch.dtype | None
    turn: GeneratorTurn

    def __post_init__(self) -> None:
        if not callable(self.make_inputs):
            raise ValueError(
                f"attach: expected inputs to be a function of the batch, got a "
                f"{type(self.make_inputs).__name__}; pass one such as "
                "`lambda real: gan.randn(len(real), 64)`"
            )
        if self.autocast_dtype not in (None, torch.float16, torch.bfloat16):
            raise ValueError(
                f"attach: expected autocast to be torch.float16, torch.bfloat16 or None, got "
                f"{self.autocast_dtype!r}"
            )

    def autocast(self) -> AbstractContextManager[object]:
        if self.autocast_dtype is None:
            return nullcontext()
        return torch.autocast(next(self.generator.parameters()).device.type, self.autocast_dtype)

    def draw(self, batch: object) -> Draw:
        inputs = self.make_inputs(batch)
        args, kwargs = split_arguments(inputs)
        with self.autocast():
            return Draw(inputs, self.generator(*args, **kwargs))


def split_arguments(inputs: object) -> tuple[list[object], dict[str, object]]:
    """Returns the positional and the keyword arguments that a result of ``inputs`` stands for."""
    if inputs is None:
        raise ValueError("attach: the function `inputs` has returned None; return the generator's arguments")
    if isinstance(inputs, Mapping):
        return [], dict(inputs)
    if isinstance(inputs, (tuple, list)):
        return list(inputs), {}
    return [inputs], {}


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
