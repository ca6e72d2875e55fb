"""What keeps one site from spoiling the hub's generator."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor
from torch.optim import Optimizer

from dance.distributed.devices.streams import upload
from dance.gan.styled import Generator
from dance.gan.styled.generator import FusedGenerator
from dance.gan.styled.runs import RunInfo

_MAX_RATIO = 30.0  # of a sample's feedback to its site's usual norm
_FIRST_NORM = 1.0  # more than sound feedback has
_MEMORY_STEPS = 20
_LEAST_NORM = 1e-4
_MAX_NOISE = 10.0  # in standard deviations


def keep_hyperparameters(optimizer: Optimizer) -> None:
    """`gan.attach` gives the hub's optimizer the settings of a site's, for scripts with schedulers."""
    own_groups = [{key: x for key, x in group.items() if key != "params"} for group in optimizer.param_groups]

    def restore(*_: object) -> None:
        for group, own_group in zip(optimizer.param_groups, own_groups, strict=True):
            group.update(own_group)

    optimizer.register_step_pre_hook(restore)


def check_order(info: RunInfo, count: int, rank: int, noise: Tensor, sites: Tensor, labels: Tensor) -> None:
    """Raises ValueError unless a site orders ``count`` samples in its own style."""
    shapes = (noise.shape, sites.shape, labels.shape)
    if shapes == ((count, Generator.noise_size), (count,), (count,)):
        are_classes = (labels >= 0) & (labels < max(1, len(info.class_names)))
        if (are_classes & (sites == rank - 1) & (noise.abs().amax(1) < _MAX_NOISE)).all():
            return
    raise ValueError(
        f"{info.sites[rank - 1].name} has ordered other samples than {count} of its own style; "
        "install the same version at all sites"
    )


def clamp_sites(generator: Generator, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    """Is a pre hook of the generator that sites score, since a wrong index would end a GPU's context."""
    noise, sites, labels = inputs
    return noise, sites.clamp(0, generator.num_sites - 1), labels


class FeedbackLimit:
    """Clips each sample's feedback by its site's history, since one huge gradient would stall Adam."""

    def __init__(self, num_sites: int, device: torch.device) -> None:
        self.device = device
        self._usual_norms = torch.full((num_sites,), _FIRST_NORM, device=device)
        self._counts = torch.zeros(num_sites, device=device)

    def __deepcopy__(self, memo: object) -> FeedbackLimit:
        return self  # the hub draws its samples from copies of the generator

    def take_clipped_sites(self) -> list[int]:
        """Returns the sites whose feedback was clipped since the last call."""
        sites: list[int] = self._counts.nonzero().flatten().tolist()
        self._counts.zero_()
        return sites

    def clip(self, sites: Tensor, grad: Tensor) -> Tensor:
        norms = grad.flatten(1).norm(dim=1)
        limits = _MAX_RATIO * self._usual_norms[sites]
        self._counts.index_add_(0, sites, (norms > limits).float())
        # A site that has not sent feedback in this step has norms of 0, and keeps its history.
        peaks = torch.zeros_like(self._usual_norms).scatter_reduce_(0, sites, norms.minimum(limits), "amax")
        new_norms = self._usual_norms.lerp(peaks.clamp(min=_LEAST_NORM), 1 / _MEMORY_STEPS)
        self._usual_norms = torch.where(peaks > 0, new_norms, self._usual_norms)
        return torch.mul(grad, (limits / norms).clamp(max=1)[:, None, None, None])


class LimitedGenerator(FusedGenerator):
    """A generator whose samples' gradients pass through a limit. Its state is that of a plain one."""

    def __init__(self, info: RunInfo, limit: FeedbackLimit) -> None:
        sizes = (info.channels, info.image_size, len(info.sites), len(info.class_names))
        super().__init__(*sizes, fixed_noise=info.keeps_variety)
        self._limit = limit

    def forward(self, noise: Tensor, sites: Tensor, labels: Tensor | None = None) -> Tensor:
        # Orders arrive on the host, where they are checked without a wait for the GPU.
        if noise.is_cpu:
            noise, sites = upload(noise, self._limit.device), upload(sites, self._limit.device)
            labels = None if labels is None else upload(labels, self._limit.device)
        images = super().forward(noise, sites, labels)
        if images.requires_grad:
            images.register_hook(partial(self._limit.clip, sites))  # type: ignore[no-untyped-call]
        return images
