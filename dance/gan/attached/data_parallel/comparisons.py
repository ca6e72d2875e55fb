"""Refuses a discriminator that scores a sample by the others in its batch, if the sites' data differ.

A site's real batch has only its own data, but its generated batch has those of all sites. A discriminator
with minibatch deviation or packing tells the two apart by their variety, and the generator collapses.

The gradient of one score shows which samples it depends on, so the check calls no network itself. Only if
there are several do moments of the discriminator's inputs ride along with the gradients, for 200 steps.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NoReturn

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from dance.batch_norm.finding import is_batch_norm
from dance.gan.attached.data_parallel.sample_moments import SampleMoments, do_sites_differ
from dance.gan.common.trees import find_leaves
from dance.step_hooks import WeakHook

_CHECKED_STEPS = range(2, 20)  # before these, weights that start at zero may hide a comparison
_MEASURED_STEPS = 180  # after those


class _EagerHook(WeakHook):
    """Does nothing within `torch.compile`, whose graph it would break."""

    def __call__(self, *args: object) -> None:
        if not torch.compiler.is_compiling():
            super().__call__(*args)


class ComparisonCheck:
    """Checks one early call of each discriminator, the first whose samples need a gradient.

    It is a `Rider`, whose summary begins with 1 while this site measures the inputs of one that compares.
    """

    def __init__(self, discriminators: Sequence[nn.Module]) -> None:
        self.will_collapse = False
        """The verdict, which all sites reach in the same step."""
        self._discriminators = discriminators
        self._hooks: dict[nn.Module, RemovableHandle] = {}
        self._num_steps = 0
        self._comparer: nn.Module | None = None
        self._num_calls: int | None = None  # of that network in this step; None in the step that found it
        self._moments = SampleMoments()
        self._sends_moments = False  # equal at all sites

    def end_step(self) -> None:
        self._num_steps += 1
        self._num_calls = 0
        if self._num_steps == _CHECKED_STEPS.start:
            for network in filter(_can_be_checked, self._discriminators):
                self._hooks[network] = network.register_forward_hook(_EagerHook(self._after_call))
        elif self._num_steps == _CHECKED_STEPS.stop + (0 if self._comparer is None else _MEASURED_STEPS):
            self.close()

    def close(self) -> None:
        while self._hooks:
            self._hooks.popitem()[1].remove()

    def _after_call(self, network: nn.Module, args: object, output: object) -> None:
        if network is self._comparer:
            self._measure(args)
        elif self._comparer is None and network in self._hooks:
            self._check_call(network, args, output)

    def _check_call(self, network: nn.Module, args: object, output: object) -> None:
        samples = _find_differentiable(args)
        scores = _find_differentiable(output)
        if samples is None or scores is None:
            return
        if len(samples) % len(scores) == 0 and _depends_on_several(scores.flatten()[0], samples):
            self._comparer = network
            self._num_calls = None
        else:
            self._hooks.pop(network).remove()

    def _measure(self, args: object) -> None:
        samples = next((batch for batch in _find_batches(args) if batch.is_floating_point()), None)
        if samples is not None and self._num_calls is not None and torch.is_grad_enabled():
            self._moments.add(self._num_calls, samples.detach())
            self._num_calls += 1

    @property
    def numel(self) -> int:
        return 1 + self._sends_moments * SampleMoments.NUMEL

    def summarize(self) -> Tensor:
        flag = torch.tensor([self._comparer in self._hooks], dtype=torch.float32, device="cpu")
        return torch.cat([flag, self._moments.summarize()]) if self._sends_moments else flag

    def update(self, mean: Tensor) -> None:
        self.will_collapse |= self._sends_moments and do_sites_differ(mean[1:])
        self._sends_moments = bool(mean[0] > 0)

    def shared_state(self) -> bool:
        return self._sends_moments

    def load_shared_state(self, sends_moments: bool) -> None:
        self._sends_moments = sends_moments


def refuse_comparison() -> NoReturn:
    raise ValueError(
        "attach: the discriminator compares samples, as minibatch deviation and packing do, and the sites' "
        "data differ. A real batch has one site's data, so the generator would collapse to those of one "
        "site. Give each sample a group of its own, as mbstd_group_size=1 does in StyleGAN2 and StyleGAN3, "
        'and pac=1 in CTGAN. without=["probe"] turns this check off'
    )


def _can_be_checked(network: nn.Module) -> bool:
    """BatchNorm joins the samples too, but sees all sites. The hooks of Opacus allow one backward pass."""
    return not any(
        is_batch_norm(layer) or isinstance(layer, torch.jit.ScriptModule) or layer._backward_hooks
        for layer in network.modules()
    )


def _find_batches(value: object) -> Iterator[Tensor]:
    """Yields the tensors with several rows."""
    return (leaf for leaf in find_leaves(value) if isinstance(leaf, Tensor) and leaf.dim() and len(leaf) > 1)


def _find_differentiable(value: object) -> Tensor | None:
    return next((batch for batch in _find_batches(value) if batch.requires_grad), None)


def _depends_on_several(score: Tensor, samples: Tensor) -> bool:
    try:
        [gradient] = torch.autograd.grad(score, samples, retain_graph=True, materialize_grads=True)
    except RuntimeError:  # a compiled or a reentrant part allows no second pass
        return False
    places = (gradient.abs() > 0).nonzero()
    has_time_first = samples.dim() == 3 and samples.shape[1] > 1 and len(torch.unique(places[:, 1])) == 1
    return len(torch.unique(places[:, 0])) > 1 and not has_time_first
