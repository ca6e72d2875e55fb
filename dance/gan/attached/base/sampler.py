"""`Sampler`: how `AttachedGan.samples` gets generated samples for a batch."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import nn

from dance.gan.attached.base.generator_turn import GeneratorTurn
from dance.gan.common.trees import split_arguments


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
