"""The generator of a run of any algorithm, as node 0 evaluates it, keeps the best one, and loads it again.

It has one form: the settings, the shape of the images, and these tensors, which are part of node 0's
checkpoints. `migration.py` completes the checkpoints of earlier releases.

    one network   w, ema.average, ema.rounds   its flat weights, and their moving average
    experts       received, shares             the weights of each expert, and each node's share of the images
                  received.nodes               the nodes of these rows, unless they are all
                  student                      the weights of the distilled generator, if there is one
    both          g_state.*, sketch.NODE.*     buffers and frozen parameters, and the Gaussians of a painter
    gaussians     fit.NODE.*                   the Gaussians of each node
    moments       shares, centres, ...         the fields of `Fitted`
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from dance.errors import DanceError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.data.labels import cycle_labels
from dance.gan.builtin.models.build import build_generator, build_student, is_custom, net_shape
from dance.gan.builtin.models.copies import for_inference
from dance.gan.builtin.models.from_noise import FromNoise
from dance.gan.builtin.models.gaussians import Layout
from dance.gan.builtin.models.growing import grow
from dance.gan.builtin.models.mixture import Mixture, even_column
from dance.gan.builtin.models.normals import Fitted, MixtureOfNormals
from dance.gan.builtin.models.painter import Sketched
from dance.gan.builtin.models.smoothed import Smoothed
from dance.gan.builtin.models.weights import (
    FITS,
    G_STATE,
    SKETCHES,
    load_weights,
    strip_prefix,
    unflatten_fits,
)
from dance.gan.builtin.process import node_device
from dance.gan.common.torch_defaults import rng, seeded

_CPU = torch.device("cpu")
_BATCH_SIZE = 1000  # images that are sampled together
_SMALL_BATCH_SIZE = 100  # likewise for painters and Gaussians, whose batches should stay in the CPU's cache


@dataclass(frozen=True)
class FinishedGenerator:
    """A generator as data. Its *raw* version has no moving average, and is not distilled."""

    config: RunConfig
    shape: Sequence[int]
    tensors: Mapping[str, Tensor]

    @property
    def has_raw(self) -> bool:
        """Whether the raw version is another generator."""
        return "student" in self.tensors or ("w" in self.tensors and self.config.ema > 0)

    def module(self, *, raw: bool = False, device: torch.device = _CPU) -> nn.Module:
        """Returns a new module that maps noise to images, as `TrainedGenerator` describes."""
        build = _BUILDERS.get(self.config.algorithm, _build_network)
        return build(self, raw, device).to(device)

    def sample(self, num_images: int, *, raw: bool = False) -> Tensor:
        """Returns images on the CPU, from the same noise in each call; labels cycle through 0, 1, ...."""
        config = self.config
        has_networks = config.algorithm not in ("gaussians", "moments")
        device = node_device(config) if has_networks else _CPU
        module = self.module(raw=raw, device=device)
        noise_size = int(module.noise_size)  # type: ignore[arg-type]
        noise_rng = rng(config.seed, 0, HUB, "noise", "sample")
        noise = torch.randn(num_images, config.latent if has_networks else noise_size, generator=noise_rng)
        if noise.shape[1] < noise_size:  # this column gives each expert its exact share
            noise = torch.cat([noise, even_column(num_images).unsqueeze(1)], 1)
        inputs = [noise]
        if config.drawn_shares:
            inputs.append(cycle_labels(num_images, len(config.drawn_shares)))
        is_large = config.paints or isinstance(module, Smoothed)
        batch_size = _SMALL_BATCH_SIZE if is_large else _BATCH_SIZE
        with torch.no_grad(), seeded(config.seed, device):
            splits = [torch.split(tensor.to(device), batch_size) for tensor in inputs]
            return torch.cat([module(*batch) for batch in zip(*splits, strict=True)]).cpu()


def _load_network(generator: FinishedGenerator, weights: Tensor, device: torch.device) -> nn.Module:
    module = build_generator(generator.config, generator.shape, device)
    load_weights(module, weights, strip_prefix(G_STATE, generator.tensors))
    return module


def _for_inference(module: nn.Module, config: RunConfig, shares: Sequence[float] = ()) -> nn.Module:
    """Returns a module to sample from; only the user's own networks need to be prepared for that."""
    return for_inference(module, config.latent, shares) if is_custom(config, "generator") else module


def _build_network(generator: FinishedGenerator, raw: bool, device: torch.device) -> nn.Module:
    config = generator.config
    tensors = generator.tensors
    module = _load_network(generator, tensors["w" if raw or not config.ema else "ema.average"], device)
    if config.grow_rounds:
        grow(module, config.grow_rounds, int(tensors["ema.rounds"]))
    if config.paints:  # BatchNorm gets the statistics of batches like those of its training
        fits = list(unflatten_fits(SKETCHES, tensors).values())
        num_painters = 1 if config.algorithm == "md-gan" else len(fits)
        module = Sketched(net_shape(config, generator.shape), [module] * num_painters, fits)
    return FromNoise(_for_inference(module, config, config.drawn_shares), config.latent, config.drawn_shares)


def read_experts(tensors: Mapping[str, Tensor]) -> dict[int, Tensor]:
    """Returns the weights of each expert that has arrived, by its node."""
    weights = tensors.get("received", torch.zeros(0))
    nodes = tensors.get("received.nodes", torch.arange(len(weights)) + 1)
    return dict(zip(nodes.tolist(), weights, strict=True))


def _build_experts(generator: FinishedGenerator, raw: bool, device: torch.device) -> nn.Module:
    config = generator.config
    tensors = generator.tensors
    weights = read_experts(tensors)
    if not weights:
        raise DanceError(
            "experts: node 0 has no generators before the end of a run; finish it with "
            "`dance train --resume FOLDER`, or train with --experts.previews"
        )
    shares = [float(tensors["shares"][node - 1]) for node in weights]
    if "student" in tensors and not raw:
        student = build_student(config, generator.shape, len(weights), device)
        load_weights(student, tensors["student"], strip_prefix(f"student.{G_STATE}", tensors))
        return FromNoise(_for_inference(student, config, shares), config.latent, shares)
    experts = [_for_inference(_load_network(generator, theta, device), config) for theta in weights.values()]
    if not config.paints:
        return Mixture(experts, shares, config.latent)
    sketches = unflatten_fits(SKETCHES, tensors)
    fits = [sketches[node] for node in weights]
    painters = Sketched(net_shape(config, generator.shape), experts, fits, shares)
    return FromNoise(painters, config.latent, config.drawn_shares)


def _build_gaussians(generator: FinishedGenerator, raw: bool, device: torch.device) -> nn.Module:
    fits = list(unflatten_fits(FITS, generator.tensors).values())
    if not fits:
        raise DanceError("gaussians: no node has sent its clusters; resume the run when one is back")
    rank = max(fit["directions"].shape[1] for fit in fits)
    layout = Layout(shape=tuple(generator.shape), clusters=0, rank=rank)
    return Smoothed(layout, fits, len(generator.config.drawn_shares))


def _build_normals(generator: FinishedGenerator, raw: bool, device: torch.device) -> nn.Module:
    fitted = Fitted(*(generator.tensors[name] for name in Fitted._fields))
    net = MixtureOfNormals(fitted, generator.shape)
    return FromNoise(net, net.latent, generator.config.drawn_shares)


# By algorithm; all others train one network.
_BUILDERS: Mapping[str, Callable[[FinishedGenerator, bool, torch.device], nn.Module]] = {
    "experts": _build_experts,
    "gaussians": _build_gaussians,
    "moments": _build_normals,
}
