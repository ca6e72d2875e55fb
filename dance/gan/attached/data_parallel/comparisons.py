"""Refuses a discriminator that scores a sample by the others in its batch, if the sites' data differ.

A site's real batch has only its own data, but its generated batch has those of all sites. A discriminator
with minibatch deviation or packing tells the two apart by their variety, and the generator collapses.

The gradient of one score shows which samples it depends on, so the check calls no network itself. Only if
there are several do moments of the discriminator's inputs ride along with the gradients, for 200 steps.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.hooks import RemovableHandle

from dance.batch_norm.finding import is_batch_norm
from dance.gan.common.trees import find_leaves
from dance.step_hooks import WeakHook

_CHECKED_STEPS = range(2, 20)  # before these, weights that start at zero may hide a comparison
_MEASURED_STEPS = 180  # after those
_NUM_PROJECTIONS = 16
_NUM_FEATURES = 2 * _NUM_PROJECTIONS
_NUM_SOURCES = 5
_MIN_SAMPLES = 32
# The variance between the sites' means must exceed all of these:
_MIN_SQUARED_ERRORS = 12.0  # at two sites about five standard errors of their difference
_MIN_SHARE_OF_VARIANCE = 0.01  # within a site; random parts of one data set differ by less
_MIN_SHARE_OF_SQUARE = 1e-5  # of the mean, for the rounding of float32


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


class SampleMoments:
    """The means of a few random projections and their squares, which tell whether the sites' samples differ.

    It keeps a few sources of samples apart, so that generated ones do not hide how real ones differ.
    """

    NUMEL = 5 * _NUM_SOURCES * _NUM_FEATURES

    def __init__(self) -> None:
        # The sums of the features to the powers of 0, 1 and 2.
        self._sums = torch.zeros(3, _NUM_SOURCES, _NUM_FEATURES, dtype=torch.float64, device="cpu")

    def add(self, source: int, samples: Tensor) -> None:
        rows = samples.reshape(len(samples), -1).float()
        factors = torch.randn(rows.shape[1], generator=torch.Generator("cpu").manual_seed(0), device="cpu")
        terms = functional.pad(rows * factors.to(rows), (0, -rows.shape[1] % _NUM_PROJECTIONS))
        projections = terms.view(len(rows), -1, _NUM_PROJECTIONS).sum(1).cpu().double().nan_to_num(0, 0, 0)
        features = torch.cat([projections, projections.square()], 1)
        for power in range(3):
            self._sums[power, source % _NUM_SOURCES] += features.pow(power).sum(0)

    def summarize(self) -> Tensor:
        """Returns the vector whose mean over the sites `do_sites_differ` takes."""
        counts = self._sums[0].clamp(min=1)
        means = self._sums[1] / counts
        variances = self._sums[2] / counts - means.square()
        is_scarce = (counts < _MIN_SAMPLES).double()
        return (
            torch.stack([is_scarce, means, means.square(), variances, variances / counts]).flatten().float()
        )


def do_sites_differ(mean_summary: Tensor) -> bool:
    is_scarce, means, squares, variances, squared_errors = mean_summary.double().view(5, -1)
    spread = squares - means.square()
    limits = [
        _MIN_SQUARED_ERRORS * squared_errors,
        _MIN_SHARE_OF_VARIANCE * variances,
        _MIN_SHARE_OF_SQUARE * squares,
    ]
    return bool(((spread > torch.stack(limits).amax(0)) & (is_scarce == 0)).any())
