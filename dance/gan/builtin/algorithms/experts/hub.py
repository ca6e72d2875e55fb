"""The hub of experts: it plans, and merges the nodes' generators into a mixture or distills them into one.

An expert's image is a function of its noise, so distillation has one right answer for every noise and expert.
No mode is lost, as it may be with a discriminator.

The *student* is the distilled generator.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from dance.codecs.packet import derive_seed
from dance.errors import DanceError
from dance.gan.builtin.algorithms.experts.plan import make_plan
from dance.gan.builtin.algorithms.experts.summary import Summary
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.model_specs import CUSTOM, generator_of, model_of
from dance.gan.builtin.config.process import node_device
from dance.gan.builtin.config.settings import refusal
from dance.gan.builtin.models import FlatModule
from dance.gan.builtin.models.build import g_learning_rate, net_shape, seeded_generator
from dance.gan.builtin.models.copies import for_inference
from dance.gan.builtin.models.from_noise import Choice, FromNoise, by_expert
from dance.gan.builtin.models.manual_backward import manual_generator
from dance.gan.builtin.models.painter import Fit, Sketched
from dance.gan.builtin.nodes.labels import cycle_labels
from dance.gan.builtin.nodes.network import HUB
from dance.gan.builtin.nodes.node import build_generator
from dance.gan.builtin.nodes.optimizers import Rates, compute_lr_scale, make_optimizer
from dance.gan.builtin.nodes.state import G_STATE, add_prefix, flatten_fits, strip_prefix, unflatten_fits
from dance.gan.common.torch_defaults import rng, seeded

BATCH = 128
# Factor on the GAN's learning rate: unlike a discriminator, the distillation target is fixed.
_LEARNING_RATE_FACTOR = 3
_GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


class Hub:
    """Node 0, in a run over a network or offline. It has no images; the others are nodes 1 to N.

    `sizes` are their numbers of images. A generator arrives as its difference to `initial_theta`.
    `received_thetas` has the generators that arrived, and `thetas` those to sample from, which include a
    simulation's unsent previews.
    """

    def __init__(self, config: RunConfig, shape: Sequence[int], sizes: Sequence[int] = ()) -> None:
        self.config = config
        self.shape = shape
        self.sizes = sizes or [1] * config.d_nodes
        self.shares = [size / sum(self.sizes) for size in self.sizes]
        generator = build_generator(config, shape, HUB)
        self.initial_theta = generator.net.theta.cpu()
        self._sample_batch_size = generator.sample_batch_size
        # The initial buffers and the frozen parameters, which no node sends.
        self._fixed_state = {name: tensor.cpu() for name, tensor in generator.net.state().items()}
        self.fits: dict[int, Fit] = {}  # the sketches of painters
        self.received_thetas: dict[int, Tensor] = {}
        self.thetas: dict[int, Tensor] = {}
        self.student: FlatModule | None = None

    def plan(self, summaries: Mapping[int, Summary]) -> dict[int, Tensor]:
        """Returns the weights of each node's clusters, and sets its share; a lost node keeps its own."""
        sizes = [self.sizes[node - 1] for node in summaries]
        seed = derive_seed(self.config.seed, 0, HUB, "centre", "plan")
        min_images = self.config.experts.least_images
        plan = make_plan(list(summaries.values()), sizes, min_images=min_images, seed=seed)
        for node, share in zip(summaries, plan.shares, strict=True):
            self.shares[node - 1] = share * (sum(sizes) / sum(self.sizes))
        return dict(zip(summaries, plan.weights, strict=True))

    def receive(self, changes: Mapping[int, Tensor], *, keep: bool = True) -> None:
        """Adds these generators to those received earlier; without `keep` they serve only as a preview."""
        thetas = dict(self.received_thetas)
        for node, change in changes.items():
            thetas[node] = self.initial_theta + change
        self.thetas = dict(sorted(thetas.items()))
        if keep:
            self.received_thetas = self.thetas
            self.student = None

    def finish(self, print_line: Callable[[str], None]) -> bool:
        """Distills the mixture, if that is wanted and not done yet. Returns whether it did."""
        if not self.config.experts.distil or self.student is not None:
            return False
        print_line(f"distilling the experts into one generator, in {self.config.experts.distil:,} rounds")
        device = node_device(self.config)
        with seeded(self.config.seed, device):
            self.student = distill(self._build_mixture().to(device), self.config, self.shape)
        return True

    def _build_mixture(self) -> Mixture:
        shares = [self.shares[node - 1] for node in self.thetas]
        return Mixture(self._build_experts(), shares, self.config.latent)

    def _build_experts(self) -> list[nn.Module]:
        if not self.thetas:
            raise DanceError(
                "experts: node 0 has no generators before the end of a run; finish it with "
                "`dance train --resume FOLDER`, or train with --experts.previews"
            )
        nets = []
        for theta in self.thetas.values():
            net = seeded_generator(0, self.config, self.shape)
            net.load(theta, self._fixed_state)
            nets.append(self._for_inference(net))
        return nets

    def _for_inference(self, net: FlatModule, shares: Sequence[float] = ()) -> nn.Module:
        """Returns a module to sample from; only the user's own networks need to be prepared for that."""
        is_custom = generator_of(self.config) is CUSTOM
        return for_inference(net.module, self.config.latent, shares) if is_custom else net.module

    @property
    def has_raw(self) -> bool:
        return self.student is not None

    def module(self, *, raw: bool = False) -> nn.Module:
        """Returns the distilled generator; the mixture if there is none, or if `raw`."""
        config = self.config
        shares = [self.shares[node - 1] for node in self.thetas]
        if model_of(config).sketches:
            fits = [self.fits[node] for node in self.thetas]
            painters = Sketched(net_shape(config, self.shape), self._build_experts(), fits, shares)
            return FromNoise(painters, config.latent, config.drawn_shares)
        if self.student is None or raw:
            return self._build_mixture()
        return FromNoise(self._for_inference(self.student, shares), self.config.latent, shares).cpu()

    def sample(self, num_images: int, *, raw: bool = False) -> Tensor:
        """Returns images from the same noise each time, from every expert its exact share."""
        config = self.config
        device = node_device(self.config)
        noise = torch.randn(num_images, config.latent, generator=rng(config.seed, 0, HUB, "noise", "sample"))
        module = self.module(raw=raw).to(device)
        noise = torch.cat([noise, even_column(num_images).unsqueeze(1)], 1)
        inputs = [noise[:, : module.noise_size]]  # not every module takes the column that chooses the expert
        if config.conditional:
            inputs.append(cycle_labels(num_images, config.num_classes))
        with torch.no_grad(), seeded(config.seed, device):
            splits = [torch.split(tensor.to(device), self._sample_batch_size) for tensor in inputs]
            images = [module(*batch) for batch in zip(*splits, strict=True)]
            return torch.cat(images).cpu()

    def state_dict(self) -> dict[str, Tensor]:
        state = {"shares": torch.tensor(self.shares, dtype=torch.float64), **flatten_fits(self.fits)}
        if self.received_thetas:
            state["received"] = torch.stack([*self.received_thetas.values()])
            if len(self.received_thetas) < len(self.sizes):
                state["received.nodes"] = torch.tensor([*self.received_thetas])
        if self.student is not None:
            state |= {"student": self.student.theta, **add_prefix(f"student.{G_STATE}", self.student.state())}
        return state | add_prefix(G_STATE, self._fixed_state)

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Loads a state, also one of more or fewer nodes; new nodes are weighted by their images."""
        saved_shares = state["shares"].tolist()
        num_nodes = len(self.shares)
        scale = 1.0
        if len(saved_shares) != num_nodes:
            # The nodes that remain divide their present total share in the saved proportions.
            scale = sum(self.shares[: len(saved_shares)]) / sum(saved_shares[:num_nodes])
        for index, share in enumerate(saved_shares[:num_nodes]):
            self.shares[index] = scale * share
        self.fits = unflatten_fits(state)
        self._fixed_state = {name: tensor.clone() for name, tensor in strip_prefix(G_STATE, state).items()}
        if "received" in state:
            all_nodes = torch.arange(len(saved_shares)) + 1
            nodes = state.get("received.nodes", all_nodes).tolist()
            pairs = zip(nodes, state["received"].clone(), strict=True)
            self.received_thetas = {node: theta for node, theta in pairs if node <= num_nodes}
            self.thetas = self.received_thetas
        if "student" in state and len(saved_shares) == num_nodes:
            self.student = new_student(self.config, self.shape, len(self.received_thetas))
            self.student.load(state["student"], strip_prefix(f"student.{G_STATE}", state))


def new_student(config: RunConfig, image_shape: Sequence[int], num_experts: int) -> FlatModule:
    """Returns an untrained generator that takes an expert's number as its label.

    Its first layer has weights for each expert, and all others are shared. Custom networks get a class.
    """
    seed = derive_seed(config.seed, 0, 0, "w", "init")
    device = node_device(config)
    if generator_of(config) is not CUSTOM:
        return seeded_generator(seed, dataclasses.replace(config, mixture=num_experts), image_shape, device)
    config = dataclasses.replace(config, conditional=True, num_classes=num_experts)
    try:
        return seeded_generator(seed, config, image_shape, device)
    except ValueError as error:
        text = f"the generator must take an expert's number as a label if shape.classes is {num_experts}"
        raise refusal("experts.distil", f"{text}; drop it") from error


def distill(mixture: Mixture, config: RunConfig, image_shape: Sequence[int]) -> FlatModule:
    """Returns the generator after `config.experts.distil` rounds; the same for the same mixture and seed."""
    net = new_student(config, image_shape, len(mixture.experts))
    rounds = config.experts.distil
    rates = Rates(learning_rate=_LEARNING_RATE_FACTOR * g_learning_rate(config), beta1=0.9, beta2=0.99)
    optimizer = make_optimizer("adam", net.sizes, rates, net.theta.device)
    manual_net = manual_generator(net)  # a faster backward pass without autograd, if the network has one
    for round_index in range(rounds):
        noise_rng = rng(config.seed, round_index, 0, "noise", "student")
        noise = torch.randn(BATCH, mixture.noise_size, generator=noise_rng).to(net.theta.device)
        with torch.no_grad():
            targets = mixture(noise)
        latents = noise[:, : mixture.latent]
        expert_ids = mixture.choice(noise[:, mixture.latent])
        # The gradient of the L1 loss: the squared loss tolerates small errors, which blurs images.
        if manual_net is not None:
            images = manual_net(latents, expert_ids)
            manual_net.backward((images - targets).sign_() / BATCH)
        else:
            images = net.module(latents, expert_ids)
            net.backward(images, (images.detach() - targets).sign_() / BATCH)
        optimizer.step(net.theta, net.gradient, compute_lr_scale(round_index, rounds))
    return net


class Mixture(nn.Module):
    """Noise (n, noise_size), float32, standard normal -> images (n, c, h, w) in [-1, 1].

    experts: generators of noise (n, latent), with the shares of all images that they represent. The last
    column of noise chooses the expert of an image.
    """

    fading: Tensor | None

    def __init__(self, experts: Sequence[nn.Module], shares: Sequence[float], latent: int) -> None:
        super().__init__()
        self.experts = nn.ModuleList(experts).requires_grad_(False).eval()
        self.choice = Choice(shares)
        self.latent = latent
        self.noise_size = latent + 1
        self.register_buffer("fading", None, persistent=False)

    def __setstate__(self, state: dict[str, Any]) -> None:
        state["_buffers"].setdefault("fading", None)  # Early pickles of version 0.2 lack it.
        super().__setstate__(state)  # type: ignore[no-untyped-call]

    def keep_means(self) -> None:
        """Makes truncated noise give images near each expert's mean; an mlp's would fade to a common grey.

        `fading` records how much each expert's mean image loses when the noise is halved, and `forward` adds
        that back.
        """
        noise = torch.randn(BATCH, self.latent, generator=torch.Generator().manual_seed(0))
        self.fading = torch.stack([(expert(noise) - expert(noise / 2)).mean(0) for expert in self.experts])

    def forward(self, noise: Tensor) -> Tensor:
        latents = noise[:, : self.latent]
        expert_ids = self.choice(noise[:, self.latent], latents)
        images = self.generate(latents, expert_ids)
        if self.fading is None:
            return images
        # 1 for halved noise; 0 from 0.7 on, below which standard noise of 32 columns or more hardly falls.
        noise_rms = latents.square().mean(1).sqrt()
        weight = ((0.7 - noise_rms) / 0.2).clamp(0, 2).view(-1, 1, 1, 1)
        return (images + weight * self.fading[expert_ids]).clamp(-1, 1)

    def generate(self, noise: Tensor, expert_ids: Tensor) -> Tensor:
        """Returns images of noise (n, latent), each by the expert with its number, (n,), int64."""
        return by_expert(self.experts, expert_ids, noise)


def even_column(num_images: int) -> Tensor:
    """Returns a last column of noise, (n,), in which every prefix has nearly the experts' exact shares."""
    # Multiples of the golden ratio cover [0, 1) evenly; the inverse normal CDF turns them into noise.
    quantiles = (torch.arange(num_images, dtype=torch.float64) + 0.5) * _GOLDEN_RATIO % 1.0
    column: Tensor = torch.special.ndtri(quantiles).float()
    return column
