"""Refuses a discriminator that scores a sample by the others in its batch.

A site's real batch has only its own data, but its generated batch has those of all sites. A discriminator
with minibatch deviation or packing tells the two apart by their variety, and the generator collapses.

The gradient of one score shows which samples it depends on, so the check calls no network itself.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from dance.batch_norm.finding import is_batch_norm
from dance.gan.common.trees import find_leaves
from dance.step_hooks import WeakHook

_CHECKED_STEPS = range(2, 20)  # before these, weights that start at zero may hide a comparison


class _EagerHook(WeakHook):
    """Does nothing within `torch.compile`, whose graph it would break."""

    def __call__(self, *args: object) -> None:
        if not torch.compiler.is_compiling():
            super().__call__(*args)


class ComparisonCheck:
    """Checks one early call of each discriminator, the first whose samples need a gradient."""

    def __init__(self, discriminators: Sequence[nn.Module]) -> None:
        self._discriminators = discriminators
        self._hooks: dict[nn.Module, RemovableHandle] = {}
        self._num_steps = 0

    def end_step(self) -> None:
        self._num_steps += 1
        if self._num_steps == _CHECKED_STEPS.start:
            for network in filter(_can_be_checked, self._discriminators):
                self._hooks[network] = network.register_forward_hook(_EagerHook(self._check_call))
        elif self._num_steps == _CHECKED_STEPS.stop:
            self.close()

    def close(self) -> None:
        while self._hooks:
            self._hooks.popitem()[1].remove()

    def _check_call(self, network: nn.Module, args: object, output: object) -> None:
        samples = _find_differentiable(args)
        scores = _find_differentiable(output)
        if samples is None or scores is None or network not in self._hooks:
            return
        self._hooks.pop(network).remove()
        if len(samples) % len(scores) == 0 and _depends_on_several(scores.flatten()[0], samples):
            raise ValueError(
                f"attach: the discriminator {type(network).__name__} compares samples, as minibatch "
                "deviation and packing do. A real batch has one site's data, so if the sites' data differ, "
                "the generator would collapse to those of one site. Give each sample a group of its own, as "
                "mbstd_group_size=1 does in StyleGAN2 and StyleGAN3, and pac=1 in CTGAN; if the data are "
                'alike, pass without=["probe"]'
            )


def _can_be_checked(network: nn.Module) -> bool:
    """BatchNorm joins the samples too, but sees all sites. The hooks of Opacus allow one backward pass."""
    return not any(
        is_batch_norm(layer) or isinstance(layer, torch.jit.ScriptModule) or layer._backward_hooks
        for layer in network.modules()
    )


def _find_differentiable(value: object) -> Tensor | None:
    """Returns the first tensor with several rows that needs a gradient."""
    tensors = (leaf for leaf in find_leaves(value) if isinstance(leaf, Tensor) and leaf.requires_grad)
    return next((tensor for tensor in tensors if tensor.dim() > 0 and len(tensor) > 1), None)


def _depends_on_several(score: Tensor, samples: Tensor) -> bool:
    try:
        [gradient] = torch.autograd.grad(score, samples, retain_graph=True, materialize_grads=True)
    except RuntimeError:  # a compiled or a reentrant part allows no second pass
        return False
    places = (gradient.abs() > 0).nonzero()
    has_time_first = samples.dim() == 3 and samples.shape[1] > 1 and len(torch.unique(places[:, 1])) == 1
    return len(torch.unique(places[:, 0])) > 1 and not has_time_first
