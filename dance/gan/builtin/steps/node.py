"""The training steps of generators and discriminators. The algorithms do the communication between them.

In a round the G-Node generates images, the D-Node takes its local steps against them and answers with
feedback, and the G-Node backpropagates that.

Simple networks have a manual backward pass that replaces autograd. `label_args` are the arguments of a
network after its first: `[labels]` in a conditional run, and an empty list otherwise.

Noise, batches, labels and dropout are functions of (run seed, round, node), so no random state is saved.
"""

from __future__ import annotations

import math
import pkgutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.distributed.pcie import upload_tensor
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.model_specs import CUSTOM, discriminator_of, generator_of, model_of
from dance.gan.builtin.config.process import node_device
from dance.gan.builtin.data.augment import augment_images, mirror_images
from dance.gan.builtin.data.batches import Batches
from dance.gan.builtin.data.labels import draw_labels
from dance.gan.builtin.models import FlatModule
from dance.gan.builtin.models.build import (
    build_discriminator_net,
    build_generator_net,
    d_learning_rate,
    g_learning_rate,
)
from dance.gan.builtin.models.checks import couples_samples
from dance.gan.builtin.models.copies import batch_norms
from dance.gan.builtin.models.growing import grow
from dance.gan.builtin.models.losses import (
    Discriminate,
    gradient_penalty,
    loss_named,
    r1_penalty,
    with_generator_classifier,
)
from dance.gan.builtin.models.manual_backward import manual_discriminator, manual_generator
from dance.gan.builtin.models.painter import Fit
from dance.gan.builtin.models.state import D_STATE, G_STATE, add_prefix, strip_prefix
from dance.gan.builtin.steps.optimizers import Ema, Muon, Optimizer, Rates, compute_lr_scale, make_optimizer
from dance.gan.common.torch_defaults import rng, seeded


class _Node:
    """A network with its optimizer. Its methods take tensors of any device, and return those of its own."""

    _is_custom: bool  # whether the user supplied the network

    def __init__(self, node: int, net: FlatModule, optimizer: Optimizer, config: RunConfig) -> None:
        self.node = node
        self.net = net
        self.optimizer = optimizer
        self.config = config
        self._round = 0  # the round of the last generated images, or of the last local step

    @property
    def device(self) -> torch.device:
        return self.net.theta.device

    def _begin_round(self, round_index: int) -> None:
        """Records the round. With progressive growing it also sets the network's size for that round."""
        self._round = round_index
        if not self.config.grow_rounds:
            return
        has_grown = grow(self.net.module, self.config.grow_rounds, round_index)
        if has_grown:
            # Adam's first steps for weights that had no gradients would be 30 times as long as others.
            self.optimizer.reset()

    def _seed_random_layers(self, step: int, key: str) -> AbstractContextManager[None]:
        """Seeds the dropout and the noise within a custom network, for the passes in the block."""
        if not self._is_custom:
            return nullcontext()
        return seeded(derive_seed(self.config.seed, step, self.node, key, "layers"), self.device)

    def _draw_label_args(self, num_images: int, batch_size: int | None = None) -> list[Tensor]:
        """Returns the `label_args` of this round's generated images. They repeat after `batch_size`."""
        if not self.config.drawn_shares:
            return []
        if batch_size is None:
            batch_size = num_images
        labels = draw_labels(self.config, self._round, batch_size, num_images)
        return [labels.to(self.device)]


class GNode(_Node):
    """One generator, its optimizer and the moving average of its weights.

    Attributes:
        fits: The Gaussians of each D-Node. Only the subclass for `--model painter` uses them.
        noise_sources: Functions that replace `torch.randn` for some keys of `generate`.
    """

    def __init__(self, node: int, net: FlatModule, optimizer: Optimizer, config: RunConfig) -> None:
        super().__init__(node, net, optimizer, config)
        self.ema = Ema(net.theta, config.ema)
        self.batch_size = config.batch_size
        self.fits: dict[int, Fit] = {}
        self.noise_sources: Mapping[int, Callable[..., Tensor]] = {}
        # The keys and the images, with their graph, of the last call of `generate`.
        self._keys: list[int] = []
        self._output: Tensor | None = None
        self._manual_net = manual_generator(net)
        self._is_custom = generator_of(config) is CUSTOM

    def generate(self, round_index: int, keys: Sequence[int]) -> dict[int, Tensor]:
        """Returns a batch of images for each key (a D-Node, or a batch's number), ready for feedback."""
        noise = torch.cat([self._draw_noise(round_index, key, self.batch_size) for key in keys])
        self._begin_round(round_index)
        self._keys = list(keys)
        network = self.net.module if self._manual_net is None else self._manual_net
        with self._seed_random_layers(round_index, "generate"):
            self._output = network(noise, *self._draw_label_args(len(noise), self.batch_size))
        return dict(zip(keys, torch.split(self._output.detach(), self.batch_size), strict=True))

    def generate_for(self, d_node: DNode, round_index: int) -> Tensor:
        """Returns a batch of images for a discriminator on the same node."""
        batches = self.generate(round_index, [d_node.node])
        return batches[d_node.node]

    def step_from_feedback(self, feedback: Mapping[int, Tensor], num_images: int) -> None:
        """Backpropagates each key's feedback and takes one step; `num_images` is the total over all keys."""
        self.differentiate(feedback, num_images)
        self.step(self._round)

    def differentiate(self, feedback: Mapping[int, Tensor], num_images: int) -> None:
        """Sets `net.gradient` as `step_from_feedback` does, without taking the step."""
        assert self._output is not None
        assert set(feedback) == set(self._keys)
        image_grads = torch.cat([feedback[key] for key in self._keys]).to(self.device).div_(num_images)
        if self._manual_net is None:
            self.net.backward(self._output, image_grads)
        else:
            self._manual_net.backward(image_grads)
        self._output = None

    def step(self, round_index: int) -> None:
        """Takes one step along `net.gradient`, which ends the round."""
        scale = compute_lr_scale(round_index, self.config.g_decay_rounds)
        self.optimizer.step(self.net.theta, self.net.gradient, scale)
        self.optimizer.end_round()
        self.ema.update(self.net.theta)

    def state_dict(self) -> dict[str, Tensor]:
        return {
            "w": self.net.theta,
            **add_prefix(G_STATE, self.net.state()),
            **add_prefix("ema.", self.ema.state_dict()),
            **add_prefix("g_solver.", self.optimizer.state_dict()),
        }

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        self.net.load(state["w"], strip_prefix(G_STATE, state))
        self.ema.load_state_dict(strip_prefix("ema.", state))
        self.optimizer.load_state_dict(strip_prefix("g_solver.", state))

    def _draw_noise(self, round_index: int, key: int, size: int) -> Tensor:
        """Returns the latent vectors, (size, latent), of the batch that has this key in this round."""
        generator = rng(self.config.seed, round_index, self.node, f"noise.{key}", "image")
        randn = self.noise_sources.get(key, torch.randn)
        return upload_tensor(randn(size, self.config.latent, generator=generator), self.device)


@dataclass
class _Inputs:
    """A batch for the discriminator."""

    images: Tensor
    label_args: Sequence[Tensor]

    def concatenate(self, other: _Inputs) -> _Inputs:
        images = torch.cat([self.images, other.images])
        label_args = [torch.cat(pair) for pair in zip(self.label_args, other.label_args, strict=True)]
        return _Inputs(images, label_args)


class DNode(_Node):
    """One discriminator, its optimizer and its private images.

    It is trained on real and generated images in one batch. With BatchNorm every other pass has both kinds
    too, as their statistics alone would make it another function. A network that compares the images of a
    batch in another way, such as by their standard deviation, gets each kind by itself.
    """

    def __init__(
        self, node: int, net: FlatModule, optimizer: Optimizer, batches: Batches, config: RunConfig
    ) -> None:
        super().__init__(node, net, optimizer, config)
        self.batches = batches
        self.local_steps = config.local_steps
        self.loss = loss_named(config.loss)
        if config.mixture > 1:  # The discriminator also classifies which generator made an image.
            self.loss = with_generator_classifier(self.loss, config.mixture_weight)
        # The weights of the penalties. A loss with a gradient penalty of its own (WGAN-GP) gets no R1.
        self.r1 = 0.0 if self.loss.penalised else config.r1
        self.r1_every = config.r1_every
        self.gradient_penalty = config.gradient_penalty if self.loss.penalised else 0.0
        needs_autograd = bool(config.augment) or self.loss.penalised
        self._manual_net = None if needs_autograd else manual_discriminator(net)
        # The number of images per G-Node and round, after which labels repeat. None means one G-Node.
        self.fakes_per_g_node: int | None = None
        self._num_augmentations = 0  # in this round
        # The losses of the last step.
        self.d_loss = math.nan
        self.g_loss = math.nan
        self._is_custom = discriminator_of(config) is CUSTOM
        self._needs_mixed_batches = self._is_custom and bool(batch_norms(net.module))
        self._needs_separate_batches = (
            self._is_custom
            and not self._needs_mixed_batches
            and couples_samples(net.module, "discriminator", config, batches.images.shape[1:])
        )
        self._last_reals: _Inputs | None = None

    def local_update(self, round_index: int, fakes: Tensor) -> None:
        """Takes the round's local steps: own real batches against the same `fakes` (n, c, h, w)."""
        for step in range(self.local_steps):
            self.differentiate(round_index, step, fakes)
            self.step(round_index)

    def differentiate(self, round_index: int, step: int, fakes: Tensor) -> None:
        """Sets `net.gradient` for local step number `step` of the round."""
        fakes = fakes.to(self.device)
        if step == 0:
            self._begin_round(round_index)
            self._num_augmentations = 0
        global_step = round_index * self.local_steps + step
        real_inputs = self._load_reals(global_step)
        fake_inputs = _Inputs(fakes, self._draw_label_args(len(fakes), self.fakes_per_g_node))
        # Lazy regularization: R1 is applied every few rounds, with a proportionally larger weight.
        r1_weight = 0.0
        if self.r1 and round_index % self.r1_every == 0:
            r1_weight = self.r1 * self.r1_every
        if self._manual_net is not None:
            self._backward_manually(real_inputs, fake_inputs, r1_weight)
            return
        self._last_reals = real_inputs
        with self._seed_random_layers(global_step, "step"):
            loss = self._compute_loss(real_inputs, fake_inputs, r1_weight, global_step)
        self.net.backward(loss)

    def _load_reals(self, global_step: int) -> _Inputs:
        """Returns the batch of real images for a step, which counts from the start of the run."""
        images = self.batches.batch(global_step)
        if self.config.mirror:
            seed = derive_seed(self.config.seed, global_step, self.node, "mirror", "data")
            images = mirror_images(images, seed)
        if self.config.mixture > 1:
            # Here a label is the index of a generator. The loss ignores it for real images.
            return _Inputs(images, [torch.zeros(len(images), dtype=torch.int64, device=self.device)])
        if self.config.conditional:
            return _Inputs(images, [self.batches.labels(global_step)])
        return _Inputs(images, [])

    def _backward_manually(self, reals: _Inputs, fakes: _Inputs, r1_weight: float) -> None:
        """Sets `net.gradient` and `d_loss` without autograd."""
        assert self._manual_net is not None
        num_reals = len(reals.images)
        batch = reals.concatenate(fakes)
        logits = self._manual_net(batch.images, *batch.label_args)
        self.d_loss, logit_grads = self.loss.slopes_of_d(logits, num_reals)
        self._manual_net.backward(logit_grads)
        if r1_weight:
            self._manual_net.add_r1(r1_weight, num_reals)

    def _compute_loss(self, reals: _Inputs, fakes: _Inputs, r1_weight: float, global_step: int) -> Tensor:
        """Returns the discriminator's loss with its penalties, and sets `d_loss` to the loss without them."""
        num_reals = len(reals.images)
        num_fakes = len(fakes.images)
        batch = reals.concatenate(fakes)
        if self._needs_separate_batches:
            real_logits = self._compute_logits(reals)
            fake_logits = self._compute_logits(fakes)
        else:
            real_logits, fake_logits = torch.split(self._compute_logits(batch), [num_reals, num_fakes])
        loss = self.loss.real(real_logits) + self.loss.fake(fake_logits)
        self.d_loss = loss.item()
        if r1_weight:
            discriminate = self._bind_labels(reals.label_args, context=fakes)
            loss = loss + r1_weight * r1_penalty(discriminate, reals.images)
        if self.gradient_penalty:
            paired_reals = reals.images[torch.arange(num_fakes) % num_reals]
            mix_weights = self.draw_mix_weights(global_step, num_fakes)
            discriminate = self._bind_labels(fakes.label_args, context=batch)
            penalty = gradient_penalty(discriminate, paired_reals, fakes.images, mix_weights)
            loss = loss + self.gradient_penalty * penalty
        return loss

    def step(self, round_index: int) -> None:
        """Takes one optimizer step along `net.gradient`."""
        scale = compute_lr_scale(round_index, self.config.d_decay_rounds)
        self.optimizer.step(self.net.theta, self.net.gradient, scale)

    def feedback(self, images: Tensor) -> Tensor:
        """Returns the gradient of the generator's loss at each image; not averaged over them.

        The images must belong to the round of the last local step.
        """
        label_args = self._draw_label_args(len(images))
        if self._manual_net is not None:
            logits = self._manual_net(images.to(self.device), *label_args)
            loss_sum, logit_grads = self.loss.slopes_of_g(logits)
            self.g_loss = loss_sum / len(images)
            return self._manual_net.image_gradient(logit_grads).view(images.shape)
        images = images.detach().to(self.device).requires_grad_(True)
        with self._seed_random_layers(self._round, "feedback"):
            logits = self._compute_logits(_Inputs(images, label_args), context=self._last_reals)
            loss = self.loss.generator(logits)
        self.g_loss = loss.item() / len(images)
        (gradient,) = torch.autograd.grad(loss, images)
        return gradient

    def logit_gradients(self, images: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the gradient of the logit at each image, and the logits, (n,)."""
        images = images.detach().to(self.device).requires_grad_(True)
        label_args = self._draw_label_args(len(images))
        with self._seed_random_layers(self._round, "feedback"):
            logits = self._compute_logits(_Inputs(images, label_args), context=self._last_reals)
        self.g_loss = self.loss.generator(logits).item() / len(images)
        (gradient,) = torch.autograd.grad(logits.sum(), images)
        return gradient, logits.detach().view(-1)

    def _compute_logits(self, inputs: _Inputs, context: _Inputs | None = None) -> Tensor:
        """Returns the logits of `inputs`. With BatchNorm, `context` joins the batch for its statistics."""
        logits: Tensor
        if self._needs_mixed_batches and context is not None:
            batch = inputs.concatenate(context)
            logits = self.net.module(self._augment(batch.images), *batch.label_args)
            return logits[: len(inputs.images)]
        logits = self.net.module(self._augment(inputs.images), *inputs.label_args)
        return logits

    def _bind_labels(self, label_args: Sequence[Tensor], context: _Inputs) -> Discriminate:
        """Returns the discriminator as a function of images alone, as the penalties need it."""

        def discriminate(images: Tensor) -> Tensor:
            logits = self._compute_logits(_Inputs(images, label_args), context)
            # Any further columns classify the generator of a mixture, and are not penalised.
            return logits[:, : self.loss.discriminators]

        return discriminate

    def _augment(self, images: Tensor) -> Tensor:
        """Applies the configured augmentations, with another seed in each call of a round."""
        if not self.config.augment:
            return images
        self._num_augmentations += 1
        key = f"augment.{self._num_augmentations}"
        seed = derive_seed(self.config.seed, self._round, self.node, key, "data")
        return augment_images(images, self.config.augment, seed)

    def draw_mix_weights(self, step: int, num_pairs: int) -> Tensor:
        """Returns the interpolation weights between real and generated images for WGAN-GP's penalty."""
        generator = rng(self.config.seed, step, self.node, "mix", "data")
        return torch.rand(num_pairs, 1, 1, 1, generator=generator).to(self.device)

    def state_dict(self) -> dict[str, Tensor]:
        return {
            "theta": self.net.theta,
            **add_prefix(D_STATE, self.net.state()),
            **add_prefix("d_solver.", self.optimizer.state_dict()),
        }

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        self.net.load(state["theta"], strip_prefix(D_STATE, state))
        self.optimizer.load_state_dict(strip_prefix("d_solver.", state))


def build_generator(config: RunConfig, image_shape: Sequence[int], node: int) -> GNode:
    """Returns a G-Node; all G-Nodes of a run start from the same weights."""
    net = build_generator_net(config, image_shape, node_device(config))
    rates = Rates(learning_rate=g_learning_rate(config), beta1=config.beta1, beta2=config.beta2)
    optimizer: Optimizer
    if config.g_optimizer == "muon":
        shapes = [parameter.shape for parameter in net.parts(net.theta).values()]
        optimizer = Muon(shapes, rates, net.theta.device)
    else:
        optimizer = make_optimizer(config.g_optimizer, net.sizes, rates, net.theta.device)
    # The model names its class as text, because the module of a subclass imports this one.
    node_class: type[GNode] = pkgutil.resolve_name(f"{__package__}.{model_of(config).g_node}")
    return node_class(node, net, optimizer, config)


def build_discriminator(config: RunConfig, optimizer: str, batches: Batches) -> DNode:
    """Returns a D-Node that trains on `batches`, with the optimizer of that name."""
    batches = replace(batches, device=node_device(config))
    net = build_discriminator_net(config, tuple(batches.images.shape[1:]), batches.device)
    # The model names its class as text, because the module of a subclass imports this one.
    node_class: type[DNode] = pkgutil.resolve_name(f"{__package__}.{model_of(config).d_node}")
    return node_class(
        batches.node, net, build_discriminator_optimizer(config, optimizer, net), batches, config
    )


def build_discriminator_optimizer(config: RunConfig, optimizer: str, net: FlatModule) -> Optimizer:
    rates = Rates(learning_rate=d_learning_rate(config), beta1=config.beta1, beta2=config.beta2)
    return make_optimizer(optimizer, net.sizes, rates, net.theta.device)


def local_round(generator: GNode, discriminator: DNode, round_index: int) -> None:
    """Trains a GAN on one node for a round: the discriminator's local steps, then one generator step.

    The feedback is the gradient of the generator's loss with respect to the fake images.
    """
    fakes = generator.generate_for(discriminator, round_index)
    discriminator.local_update(round_index, fakes)
    discriminator.optimizer.end_round()
    generator.step_from_feedback({discriminator.node: discriminator.feedback(fakes)}, len(fakes))
