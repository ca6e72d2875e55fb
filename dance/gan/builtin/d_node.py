"""`DNode`: a discriminator, its optimizer and its private images.

Noise, labels, batches and dropout are functions of the run's seed, the node and the round. So they are the
same in a process of its own, in a simulation, and after a resume.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import NamedTuple

import torch
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.distributed.devices.pcie import upload_tensor
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.augment import augment_images, mirror_images
from dance.gan.builtin.data.batches import Batches
from dance.gan.builtin.data.labels import draw_labels
from dance.gan.builtin.models.build import build_discriminator, is_custom
from dance.gan.builtin.models.checks import couples_samples
from dance.gan.builtin.models.copies import batch_norms
from dance.gan.builtin.models.growing import grow
from dance.gan.builtin.models.losses import choose_loss, gradient_penalty, r1_of_logits
from dance.gan.builtin.optimizers import make_optimizer, set_rate
from dance.gan.builtin.process import node_device
from dance.gan.common.torch_defaults import rng, seeded
from dance.gan.noise.sectors import Sectors

Inputs = tuple[Tensor, ...]  # the arguments of a generator; in a conditional run the labels are the last
Match = Callable[[Tensor], Tensor]  # `AttachedGan.match`


def draw_inputs(
    config: RunConfig, round_index: int, node: int, size: int, randn: Callable[..., Tensor] = torch.randn
) -> Inputs:
    """Returns noise and labels on the CPU. Under weighted feedback all nodes draw the same."""
    node = node if config.acgan.feedback_weights == "mean" else 0
    noise = randn(size, config.latent, generator=rng(config.seed, round_index, node, "noise", "image"))
    noise = noise.half().float()  # it travels exactly in fp16
    return (noise, draw_labels(config, round_index, size)) if config.drawn_shares else (noise,)


def choose_randn(config: RunConfig, node: int, *, is_halved: bool) -> Callable[..., Tensor]:
    """Returns the function that draws a D-Node's noise, from its sector if the run has any."""
    if not (config.sectors or config.acgan.sectors):
        return torch.randn
    return Sectors(node, dict.fromkeys(range(1, config.d_nodes + 1), 1.0), is_halved=is_halved).randn


def read_orders(config: RunConfig, orders: Tensor, *, is_halved: bool = False) -> Inputs:
    """Returns the inputs for one `DNode.write_order`, or for several that a hub has joined."""
    batches = []
    for (round_index, node), _ in groupby(orders.tolist()):
        randn = choose_randn(config, node, is_halved=is_halved)
        batches.append(draw_inputs(config, round_index, node, config.batch_size * config.g_nodes, randn))
    device = node_device(config)
    return tuple(upload_tensor(torch.cat(parts), device) for parts in zip(*batches, strict=True))


class _Batch(NamedTuple):
    images: Tensor
    labels: Sequence[Tensor]  # the further arguments of the discriminator: one, or none

    def join(self, other: _Batch) -> _Batch:
        labels = [torch.cat(pair) for pair in zip(self.labels, other.labels, strict=True)]
        return _Batch(torch.cat([self.images, other.images]), labels)


class DNode:
    """In a round it orders samples by `draw_inputs`, learns from them in `train`, and gives its feedback.

    Real and generated images pass the discriminator in one batch. With BatchNorm so do those of every other
    pass, as other statistics would make it another function. A network that compares the images of a batch
    in another way gets each kind by itself.

    Attributes:
        d_loss: The discriminator's last loss, without penalties.
        g_loss: The generator's last loss.
    """

    def __init__(self, config: RunConfig, batches: Batches) -> None:
        self.config = config
        self.node = batches.node
        self.device = node_device(config)
        self.batches = replace(batches, device=self.device)
        shape = batches.data.shape[1:]
        self.discriminator = build_discriminator(config, shape, self.device)
        _, self._rate = config.learning_rates()
        self.optimizer = make_optimizer(config.d_optimizer, self.discriminator, self._rate, config)
        self.loss = choose_loss(config)
        self.d_loss = self.g_loss = torch.tensor(math.nan)
        self._is_custom = is_custom(config, "discriminator")
        self._has_norms = self._is_custom and bool(batch_norms(self.discriminator))
        may_compare = self._is_custom and not self._has_norms
        self._compares = may_compare and couples_samples(self.discriminator, "discriminator", config, shape)
        self._num_fakes = batches.size * config.g_nodes
        self._round = 0
        self._num_augmentations = 0  # in this round
        self._last_reals: _Batch | None = None

    def draw_inputs(self, round_index: int, randn: Callable[..., Tensor] = torch.randn) -> Inputs:
        """Returns the noise and the labels of a round."""
        inputs = draw_inputs(self.config, round_index, self.node, self._num_fakes, randn)
        return tuple(upload_tensor(tensor, self.device) for tensor in inputs)

    def write_order(self, round_index: int) -> Tensor:
        """Returns the round and this node, from which `read_orders` draws the same inputs.

        A custom generator may have BatchNorm, for which the hub joins orders, and so needs a row per image.
        """
        num_rows = self._num_fakes if is_custom(self.config, "generator") else 1
        return torch.tensor([round_index, self.node], dtype=torch.int32).repeat(num_rows, 1)

    def train(self, round_index: int, fakes: Tensor, inputs: Inputs, match: Match | None = None) -> None:
        """Takes the round's local steps, each with other real images and the same ``fakes``."""
        config = self.config
        self._round = round_index
        self._num_augmentations = 0
        set_rate(self.optimizer, self._rate, round_index, config.d_decay_rounds)
        grow(self.discriminator, config.grow_rounds, round_index)
        for step in range(round_index * config.local_steps, (round_index + 1) * config.local_steps):
            self.optimizer.zero_grad()
            with self._seed_layers(step, "step"):
                self._compute_own_loss(step, fakes.detach(), inputs, match).backward()  # type: ignore[no-untyped-call]
            self.optimizer.step()

    def compute_feedback(self, fakes: Tensor, inputs: Inputs) -> Tensor:
        """Returns the gradient of the generator's mean loss at the images of the last `train`.

        Early on, most of it asks all images to move alike. The mean image then overshoots and swings, above
        all under a lag, while little else is learned. ``centring`` weakens that part, which changes no zero
        of the gradient.
        """
        images = fakes.detach().requires_grad_()
        loss = self.loss.generator(self.score(images, inputs))
        [gradient] = torch.autograd.grad(loss, images)
        return gradient - self.config.centring * gradient.mean(0) if self.config.centring else gradient

    def score(self, fakes: Tensor, inputs: Inputs) -> Tensor:
        """Returns the logits of the images of the last `train`, with their graph."""
        with self._seed_layers(self._round, "feedback"):
            logits = self._compute_logits(_Batch(fakes, inputs[1:]), context=self._last_reals)
        self.g_loss = self.loss.generator(logits.detach())
        return logits

    def _compute_own_loss(self, step: int, images: Tensor, inputs: Inputs, match: Match | None) -> Tensor:
        config = self.config
        fakes = _Batch(images, inputs[1:])
        reals = self._last_reals = self._load_reals(step, match)
        takes_r1 = config.loss != "wgan-gp" and config.r1 > 0 and self._round % config.r1_every == 0
        if takes_r1:
            reals = reals._replace(images=reals.images.detach().requires_grad_())
        both = reals.join(fakes)
        if self._compares:
            logits = [self._compute_logits(reals), self._compute_logits(fakes)]
        else:
            logits = list(torch.split(self._compute_logits(both), [len(reals.images), len(images)]))
        loss: Tensor = self.loss.discriminator(*logits)
        self.d_loss = loss.detach()
        if config.loss == "wgan-gp" and config.gradient_penalty:
            paired_reals = reals.images.repeat(config.g_nodes, 1, 1, 1)
            mix = torch.rand(len(images), 1, 1, 1, generator=rng(config.seed, step, self.node, "mix", "data"))
            discriminate = partial(self._discriminate, fakes.labels, both)
            penalty = gradient_penalty(discriminate, paired_reals, images, upload_tensor(mix, self.device))
            return loss + config.gradient_penalty * penalty
        if takes_r1:
            penalty = r1_of_logits(self._select_penalized(logits[0]), reals.images)
            return loss + config.r1 * config.r1_every * penalty
        return loss

    def _load_reals(self, step: int, match: Match | None) -> _Batch:
        config = self.config
        images = self.batches.batch(step)
        if config.mirror:
            images = mirror_images(images, derive_seed(config.seed, step, self.node, "mirror", "data"))
        if match is not None:
            images = match(images)
        if config.mixture > 1:  # a label is the index of a generator, which the loss ignores for real images
            return _Batch(images, [torch.zeros(len(images), dtype=torch.int64, device=self.device)])
        return _Batch(images, [self.batches.labels(step)] if config.conditional else [])

    def _compute_logits(self, batch: _Batch, context: _Batch | None = None) -> Tensor:
        """With BatchNorm, ``context`` joins the batch for its statistics."""
        joined = batch.join(context) if self._has_norms and context is not None else batch
        logits: Tensor = self.discriminator(self._augment(joined.images), *joined.labels)
        return logits if joined is batch else logits[: len(batch.images)]

    def _discriminate(self, labels: Sequence[Tensor], context: _Batch, images: Tensor) -> Tensor:
        return self._select_penalized(self._compute_logits(_Batch(images, labels), context))

    def _select_penalized(self, logits: Tensor) -> Tensor:
        """Leaves out the logits of a mixture's classifier."""
        return logits[:, :-1] if self.config.mixture > 1 else logits

    def _augment(self, images: Tensor) -> Tensor:
        if not self.config.augment:
            return images
        self._num_augmentations += 1
        key = f"augment.{self._num_augmentations}"
        seed = derive_seed(self.config.seed, self._round, self.node, key, "data")
        return augment_images(images, self.config.augment, seed)

    def _seed_layers(self, step: int, key: str) -> AbstractContextManager[None]:
        """Seeds the dropout and the noise within a custom network."""
        if not self._is_custom:
            return nullcontext()
        return seeded(derive_seed(self.config.seed, step, self.node, key, "layers"), self.device)
