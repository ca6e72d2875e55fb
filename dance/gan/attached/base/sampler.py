"""`Sampler`: how `AttachedGan.samples` gets generated samples for a batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from dance.gan.common import trees
from dance.gan.common.trees import split_arguments


class GeneratorTurn:
    """The state in which a script trains its generator. ``optimized`` are the parameters of the optimizers.

    A script may freeze the generator, or set it to eval mode, for the discriminator's turn, and undo that
    only in its next step. `AttachedGan.samples` calls the generator before that. Thawing too much does no
    harm, since a parameter gets a gradient only if it is also thawed during the backward pass.
    """

    def __init__(self, generator: nn.Module, optimized: Sequence[Tensor]) -> None:
        own_parameters = set(generator.parameters())
        self._parameters = [
            param for param in optimized if param in own_parameters and param.is_floating_point()
        ]
        self._layers = list(generator.modules())
        self._trained = self._list_thawed() or self._parameters  # in the last backward pass
        self._training_layers: list[nn.Module] = []  # that the script has taken out of eval mode for it
        self._num_draws = 0

    def _list_thawed(self) -> list[Tensor]:
        return [parameter for parameter in self._parameters if parameter.requires_grad]

    @contextmanager
    def enter(self) -> Iterator[None]:
        """Gives the generator the state of its last turn within a block."""
        with ExitStack() as stack:
            for parameter in self._trained:
                if not parameter.requires_grad:
                    parameter.requires_grad_(True)
                    stack.callback(parameter.requires_grad_, False)
            for layer in self._training_layers:
                if not layer.training:
                    layer.training = True
                    stack.callback(setattr, layer, "training", False)
            yield

    def watch(self, fake: object) -> None:
        """Learns the state from the backward pass through ``fake``, which was drawn just now."""
        resting_layers = [layer for layer in self._layers if not layer.training]
        self._num_draws += 1
        if self._num_draws == 1:  # no layer has had a chance to rest yet
            resting_layers = self._layers
        elif self._num_draws == 2:
            self._training_layers = [layer for layer in self._training_layers if not layer.training]
        with suppress(ValueError):  # a local generator may return any object
            for output in trees.list_tensors(fake):
                if output.grad_fn is not None:
                    output.grad_fn.register_prehook(partial(self._record, resting_layers))

    def _record(self, resting_layers: list[nn.Module], _: object) -> None:
        thawed = self._list_thawed()
        if thawed:  # otherwise this is the discriminator's turn
            self._trained = thawed
            if resting_layers:
                self._training_layers = [layer for layer in resting_layers if layer.training]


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

    def draw(self, batch: object) -> tuple[object, object]:
        """Returns the result of the script's function ``inputs``, and the generator's output for that."""
        inputs = self.make_inputs(batch)
        args, kwargs = split_arguments(inputs)
        with self.autocast():
            return inputs, self.generator(*args, **kwargs)
