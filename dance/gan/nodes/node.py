"""G-Nodes and D-Nodes: pure steps on tensors, no messages; the algorithms do the communication.

Noise, batches and dropout are functions of (run seed, round, node), so a node has no random state to save. So
are the labels of generated images in a conditional run: G-Nodes and D-Nodes derive them alike, and they need
not travel. They reveal nothing about any node's data: their shares are those of the config, or equal.
"""

from __future__ import annotations

import math
import pkgutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn

from dance.codecs.packet import derive_seed
from dance.distributed.pcie import upload_tensor
from dance.gan.config import RunConfig
from dance.gan.config.model_specs import CUSTOM, discriminator_of, generator_of, model_of
from dance.gan.config.process import node_device
from dance.gan.models import FlatModule
from dance.gan.models.build import d_learning_rate, g_learning_rate, seeded_discriminator, seeded_generator
from dance.gan.models.checks import couples_samples
from dance.gan.models.copies import batch_norms, for_inference
from dance.gan.models.from_noise import FromNoise
from dance.gan.models.growing import grow
from dance.gan.models.losses import Discriminate, gradient_penalty, loss_named, r1_penalty, told_apart
from dance.gan.models.manual_backward import manual_discriminator, manual_generator
from dance.gan.models.painter import Fit
from dance.gan.models.torch_defaults import rng, seeded
from dance.gan.nodes.augment import augmented, mirrored
from dance.gan.nodes.node_data import NodeData
from dance.gan.nodes.optimizers import Ema, Muon, Optimizer, Rates, decayed, make_optimizer

# The prefixes, in a node's state, of the buffers and frozen parameters of its networks.
G_STATE, D_STATE = "g_state.", "d_state."


@dataclass(frozen=True, kw_only=True)
class Batches:
    """Private images in batches: an epoch is one seeded permutation, without its last incomplete batch.

    weights: each image's expected count per epoch, (n,), float64, with mean 1; None: once.
    device: of the batches, where a copy of all images stays; None: the CPU.
    """

    images: Tensor | NodeData
    size: int
    seed: int
    node: int
    weights: Tensor | None = None
    device: torch.device | None = None
    _placed: dict[str, Tensor] = field(default_factory=dict, init=False, repr=False, compare=False)
    # Caches the current epoch's permutation by epoch number: an epoch has hundreds of batches.
    _order: dict[int, Tensor] = field(default_factory=dict, init=False, repr=False, compare=False)

    @property
    def per_epoch(self) -> int:
        return len(self.images) // self.size

    @property
    def data(self) -> NodeData:
        return self.images if isinstance(self.images, NodeData) else NodeData(images=self.images)

    def batch(self, step: int) -> Tensor:
        """Returns batch number `step` since the run began; equal for equal seeds in any order of calls."""
        return self._there("images")[self.chosen(step)]

    def labels(self, step: int) -> Tensor:
        return self._there("labels")[self.chosen(step)]

    def _there(self, name: str) -> Tensor:
        """Returns the images, or their labels, on the device."""
        if name not in self._placed:
            self._placed[name] = getattr(self.data, name).to(self.device)
        return self._placed[name]

    def chosen(self, step: int) -> Tensor:
        epoch, place = divmod(step, self.per_epoch)
        if epoch not in self._order:
            generator = rng(self.seed, epoch, self.node, "epoch", "data")
            order = torch.randperm(len(self.images), generator=generator)
            if self.weights is not None:
                order = _repeated(self.weights, generator)[order]
            self._order.clear()
            self._order[epoch] = order.to(self.device)
        return self._order[epoch][place * self.size : (place + 1) * self.size]


def _repeated(weights: Tensor, generator: torch.Generator) -> Tensor:
    """Returns n indices below n, in order, each repeated by its weight with stochastic rounding."""
    ends = weights.cumsum(0).clamp_(max=len(weights))
    ends[-1] = len(weights)  # removes the rounding error of the sum
    offset = torch.rand(1, generator=generator, dtype=torch.float64)
    counts = (ends + offset).floor().diff(prepend=torch.zeros(1, dtype=torch.float64)).long()
    return torch.repeat_interleave(torch.arange(len(weights)), counts)


class _Node:
    """A network with its optimizer. Its methods take tensors of any device, and return those of its own."""

    _is_custom: bool

    def __init__(self, node: int, net: FlatModule, optimizer: Optimizer, config: RunConfig) -> None:
        self.node, self.net, self.optimizer, self.config = node, net, optimizer, config
        self._round = 0  # of the last images, or of the last local step

    @property
    def device(self) -> torch.device:
        return self.net.theta.device

    def _begin(self, round_index: int) -> None:
        """Records the round, and sets growing networks to its size."""
        self._round = round_index
        if self.config.grow_rounds and grow(self.net.module, self.config.grow_rounds, round_index):
            # Adam's first steps for weights that had no gradients would be 30 times as long as others.
            self.optimizer.reset()

    def _random_layers(self, step: int, key: str) -> AbstractContextManager[None]:
        """Seeds the dropout and the noise within a custom network, for the passes in the block."""
        if not self._is_custom:
            return nullcontext()
        return seeded(derive_seed(self.config.seed, step, self.node, key, "layers"), self.device)

    def _labels(self, num_images: int, batch: int | None = None) -> list[Tensor]:
        """Returns the labels of generated images, in batches of `batch`; none in a run without labels."""
        if not self.config.drawn_shares:
            return []
        labels = drawn_labels(self.config, self._round, batch or num_images, num_images)
        return [labels.to(self.device)]


class GNode(_Node):
    """One generator, its optimizer and its moving average. fits: the sketches of a painter, by node."""

    at_once = 1000  # images that are sampled together

    def __init__(self, node: int, net: FlatModule, optimizer: Optimizer, config: RunConfig) -> None:
        super().__init__(node, net, optimizer, config)
        self.ema = Ema(net.theta, config.ema)
        self.batch_size = config.batch_size
        self.fits: dict[int, Fit] = {}
        self.noise_sources: Mapping[int, Callable[..., Tensor]] = {}
        """What replaces `torch.randn` for the batches of some keys."""
        self._keys: list[int] = []
        self._output: Tensor | None = None
        self._manual = manual_generator(net)
        self._is_custom = generator_of(config) is CUSTOM

    def generate(self, round_index: int, keys: Sequence[int]) -> dict[int, Tensor]:
        """Returns a batch of images for each key (a D-Node, or a batch's number), ready for feedback."""
        noise = torch.cat([self._noise(round_index, key, self.batch_size) for key in keys])
        self._begin(round_index)
        self._keys = list(keys)
        network = self._manual or self.net.module
        with self._random_layers(round_index, "generate"):
            self._output = network(noise, *self._labels(len(noise), self.batch_size))
        return dict(zip(keys, torch.split(self._output.detach(), self.batch_size), strict=True))

    def generate_for(self, d: DNode, round_index: int) -> Tensor:
        """Returns a batch of images for a discriminator on the same node."""
        return self.generate(round_index, [d.node])[d.node]

    def step_from_feedback(self, feedback: Mapping[int, Tensor], num_images: int) -> None:
        """Backpropagates each key's feedback and takes one step; `num_images` is the total over all keys."""
        self.differentiate(feedback, num_images)
        self.step(self._round)

    def differentiate(self, feedback: Mapping[int, Tensor], num_images: int) -> None:
        """Sets `net.gradient` as `step_from_feedback` does, without taking the step."""
        assert self._output is not None
        assert set(feedback) == set(self._keys)
        weight = torch.cat([feedback[key] for key in self._keys]).to(self.device).div_(num_images)
        if self._manual is None:
            self.net.backward(self._output, weight)
        else:
            self._manual.backward(weight)
        self._output = None

    def step(self, round_index: int) -> None:
        """Takes one step along `net.gradient`, which ends the round."""
        scale = decayed(round_index, self.config.g_decay_rounds)
        self.optimizer.step(self.net.theta, self.net.gradient, scale)
        self.optimizer.end_round()
        self.ema.update(self.net.theta)

    @property
    def has_raw(self) -> bool:
        return self.ema.decay > 0

    def sample(self, num_images: int, *, raw: bool = False) -> Tensor:
        random = rng(self.config.seed, 0, self.node, "noise", "sample")
        given = [torch.randn(num_images, self.config.latent, generator=random).to(self.device)]
        if shares := self.config.drawn_shares:
            given.append(shown_labels(num_images, len(shares)).to(self.device))
        with self._evaluated(raw=raw), torch.no_grad(), self._random_layers(0, "sample"):
            network = self.network()
            parts = zip(*(torch.split(each, self.at_once) for each in given), strict=True)
            return torch.cat([network(*part) for part in parts]).cpu()

    def network(self) -> nn.Module:
        """Returns the module that maps noise, and labels if there are any, to images."""
        if self._is_custom:
            return for_inference(self.net.module, self.config.latent, self.config.drawn_shares)
        return self.net.module

    def module(self, *, raw: bool = False) -> FromNoise:
        with self._evaluated(raw=raw):
            return FromNoise(self.network(), self.config.latent, self.config.drawn_shares).cpu()

    @contextmanager
    def _evaluated(self, *, raw: bool) -> Iterator[None]:
        """Loads the moving average of the weights, unless `raw`, for the duration of the block."""
        kept = self.net.theta.clone()
        if self.config.grow_rounds:
            grow(self.net.module, self.config.grow_rounds, self.ema.rounds)
        if not raw and self.ema.decay:
            self.net.theta.copy_(self.ema.average)
        try:
            yield
        finally:
            self.net.theta.copy_(kept)

    def state_dict(self) -> dict[str, Tensor]:
        state = prefixed("ema.", self.ema.state_dict()) | prefixed("g_solver.", self.optimizer.state_dict())
        return {"w": self.net.theta, **prefixed(G_STATE, self.net.state()), **state}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        self.net.load(state["w"], under(G_STATE, state))
        self.ema.load_state_dict(under("ema.", state))
        self.optimizer.load_state_dict(under("g_solver.", state))

    def _noise(self, round_index: int, key: int, size: int) -> Tensor:
        random = rng(self.config.seed, round_index, self.node, f"noise.{key}", "image")
        randn = self.noise_sources.get(key, torch.randn)
        return upload_tensor(randn(size, self.config.latent, generator=random), self.device)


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
        if config.mixture > 1:
            self.loss = told_apart(self.loss, config.mixture_weight)
        self.r1 = 0.0 if self.loss.penalised else config.r1
        self.r1_every = config.r1_every
        self.gradient_penalty = config.gradient_penalty if self.loss.penalised else 0.0
        suits = not config.augment and not self.loss.penalised
        self._manual = manual_discriminator(net) if suits else None
        # Generated images per round of one G-Node, as all G-Nodes draw the same labels; None: all.
        self.fakes_of_one: int | None = None
        self._changes = 0  # batches augmented so far in this round
        self.d_loss = self.g_loss = math.nan  # of the last step
        self._is_custom = discriminator_of(config) is CUSTOM
        self._mixes = self._is_custom and bool(batch_norms(net.module))
        self._separates = (
            self._is_custom
            and not self._mixes
            and couples_samples(net.module, "discriminator", config, batches.images.shape[1:])
        )
        self._reals: list[Tensor] = []  # the last batch, and its labels if there are any

    def local_update(self, round_index: int, fakes: Tensor) -> None:
        """Takes the round's local steps: own real batches against the same `fakes` (n, c, h, w)."""
        for step in range(self.local_steps):
            self.differentiate(round_index, step, fakes)
            self.step(round_index)

    def differentiate(self, round_index: int, step: int, fakes: Tensor) -> None:
        """Sets `net.gradient` for local step number `step` of the round."""
        fakes = fakes.to(self.device)
        if step == 0:
            self._begin(round_index)
            self._changes = 0
        number = round_index * self.local_steps + step
        reals = self.batches.batch(number)
        if self.config.mirror:
            reals = mirrored(reals, derive_seed(self.config.seed, number, self.node, "mirror", "data"))
        real_labels = [self.batches.labels(number)] if self.config.conditional else []
        if self.config.mixture > 1:  # placeholders: the loss ignores the generator index of real images
            real_labels = [torch.zeros(len(reals), dtype=torch.int64, device=self.device)]
        fake_labels = self._labels(len(fakes), self.fakes_of_one)
        both = [torch.cat(pair) for pair in zip([reals, *real_labels], [fakes, *fake_labels], strict=True)]
        with_r1 = self.r1 and round_index % self.r1_every == 0
        if self._manual is not None:
            self.d_loss, slopes = self.loss.slopes_of_d(self._manual(*both), len(reals))
            self._manual.backward(slopes)
            if with_r1:
                self._manual.add_r1(self.r1 * self.r1_every, len(reals))
            return
        self._reals = [reals, *real_labels]
        with self._random_layers(number, "step"):
            if self._separates:
                real_logits, fake_logits = self._logits(reals, real_labels), self._logits(fakes, fake_labels)
            else:
                real_logits, fake_logits = torch.split(
                    self._logits(both[0], both[1:]), [len(reals), len(fakes)]
                )
            loss = self.loss.real(real_logits) + self.loss.fake(fake_logits)
            self.d_loss = loss.item()
            if with_r1:
                penalty = r1_penalty(self._given(real_labels, [fakes, *fake_labels]), reals)
                loss = loss + self.r1 * self.r1_every * penalty
            if self.gradient_penalty:
                pairs = reals[torch.arange(len(fakes)) % len(reals)]
                mix = self.mix(number, len(fakes))
                penalty = gradient_penalty(self._given(fake_labels, both), pairs, fakes, mix)
                loss = loss + self.gradient_penalty * penalty
        self.net.backward(loss)

    def step(self, round_index: int) -> None:
        scale = decayed(round_index, self.config.d_decay_rounds)
        self.optimizer.step(self.net.theta, self.net.gradient, scale)

    def feedback(self, images: Tensor) -> Tensor:
        """Returns the gradient of the generator's loss at each image; not averaged over them.

        The images must belong to the round of the last local step.
        """
        labels = self._labels(len(images))
        if self._manual is not None:
            loss, slopes = self.loss.slopes_of_g(self._manual(images.to(self.device), *labels))
            self.g_loss = loss / len(images)
            return self._manual.at_images(slopes).view(images.shape)
        points = images.detach().to(self.device).requires_grad_(True)
        with self._random_layers(self._round, "feedback"):
            total = self.loss.generator(self._logits(points, labels, self._reals))
        self.g_loss = total.item() / len(images)
        (gradient,) = torch.autograd.grad(total, points)
        return gradient

    def logit_gradients(self, images: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the gradient of the logit at each image, and the logits, (n,)."""
        points = images.detach().to(self.device).requires_grad_(True)
        with self._random_layers(self._round, "feedback"):
            logits = self._logits(points, self._labels(len(images)), self._reals)
        self.g_loss = self.loss.generator(logits).item() / len(images)
        (gradient,) = torch.autograd.grad(logits.sum(), points)
        return gradient, logits.detach().view(-1)

    def _logits(self, images: Tensor, labels: Sequence[Tensor], others: Sequence[Tensor] = ()) -> Tensor:
        """Returns the logits of images. others: images, and labels, that join their batch under BatchNorm."""
        logits: Tensor
        if self._mixes and others:
            both, *classes = (torch.cat(pair) for pair in zip([images, *labels], others, strict=True))
            logits = self.net.module(self._seen(both), *classes)[: len(images)]
        else:
            logits = self.net.module(self._seen(images), *labels)
        return logits

    def _given(self, labels: Sequence[Tensor], others: Sequence[Tensor]) -> Discriminate:
        """Returns the discriminator as a function of images alone; the arguments are those of `_logits`."""
        return lambda images: self._logits(images, labels, others)[:, : self.loss.discriminators]

    def _seen(self, images: Tensor) -> Tensor:
        """Returns the discriminator's input: augmented, differently in each call of a round."""
        if not self.config.augment:
            return images
        self._changes += 1
        seed = derive_seed(self.config.seed, self._round, self.node, f"augment.{self._changes}", "data")
        return augmented(images, self.config.augment, seed)

    def mix(self, step: int, num_pairs: int) -> Tensor:
        """Returns the interpolation weights between real and generated images for wgan-gp's penalty."""
        random = rng(self.config.seed, step, self.node, "mix", "data")
        return torch.rand(num_pairs, 1, 1, 1, generator=random).to(self.device)

    def state_dict(self) -> dict[str, Tensor]:
        state = prefixed(D_STATE, self.net.state()) | prefixed("d_solver.", self.optimizer.state_dict())
        return {"theta": self.net.theta, **state}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        self.net.load(state["theta"], under(D_STATE, state))
        self.optimizer.load_state_dict(under("d_solver.", state))


def generator_net(
    config: RunConfig, image_shape: Sequence[int], device: torch.device | None = None
) -> FlatModule:
    """Returns the generator that all G-Nodes of a run start from; device: None is the CPU."""
    return seeded_generator(derive_seed(config.seed, 0, 0, "w", "init"), config, image_shape, device)


def build_generator(config: RunConfig, image_shape: Sequence[int], node: int) -> GNode:
    """Returns a G-Node; all G-Nodes of a run start from the same weights."""
    net = generator_net(config, image_shape, node_device(config))
    rates = Rates(learning_rate=g_learning_rate(config), beta1=config.beta1, beta2=config.beta2)
    kind: type[GNode] = _node_class(model_of(config).g_node)
    if config.g_optimizer == "muon":
        shapes = [each.shape for each in net.parts(net.theta).values()]
        return kind(node, net, Muon(shapes, rates, net.theta.device), config)
    return kind(node, net, make_optimizer(config.g_optimizer, net.sizes, rates, net.theta.device), config)


def _node_class(name: str) -> Any:
    """Returns the class that a `ModelSpec` names. Its module may import this one."""
    return pkgutil.resolve_name(f"{__package__}.{name}")


def discriminator_net(
    config: RunConfig, image_shape: Sequence[int], device: torch.device | None = None
) -> FlatModule:
    """Returns the discriminator that all D-Nodes of a run start from; device: None is the CPU."""
    return seeded_discriminator(derive_seed(config.seed, 0, 0, "theta", "init"), config, image_shape, device)


def build_discriminator(config: RunConfig, optimizer: str, batches: Batches) -> DNode:
    batches = replace(batches, device=node_device(config))
    net = discriminator_net(config, tuple(batches.images.shape[1:]), batches.device)
    kind: type[DNode] = _node_class(model_of(config).d_node)
    return kind(batches.node, net, discriminator_optimizer(config, optimizer, net), batches, config)


def discriminator_optimizer(config: RunConfig, optimizer: str, net: FlatModule) -> Optimizer:
    rates = Rates(learning_rate=d_learning_rate(config), beta1=config.beta1, beta2=config.beta2)
    return make_optimizer(optimizer, net.sizes, rates, net.theta.device)


def prefixed(prefix: str, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns the entries of `state` with `prefix` before their names; `under` removes it."""
    return {prefix + name: tensor for name, tensor in state.items()}


def under(prefix: str, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name.removeprefix(prefix): tensor for name, tensor in state.items() if name.startswith(prefix)}


def is_sound(name: str, tensor: Tensor) -> bool:
    """Returns whether an entry of a node's state is finite; a buffer, such as a mask, may hold infinity."""
    return not tensor.isnan().any() if G_STATE in name or D_STATE in name else bool(tensor.isfinite().all())


def fits_state(fits: Mapping[int, Fit]) -> dict[str, Tensor]:
    """Returns the Gaussians of several nodes as state dict entries; `fits_in` is the inverse."""
    return {f"sketch.{node}.{name}": each for node, fitted in fits.items() for name, each in fitted.items()}


def fits_in(state: Mapping[str, Tensor]) -> dict[int, Fit]:
    nodes = sorted({int(name.partition(".")[0]) for name in under("sketch.", state)})
    return {node: under(f"sketch.{node}.", state) for node in nodes}


def drawn_labels(config: RunConfig, round_index: int, batch: int, num_images: int | None = None) -> Tensor:
    """Returns a round's labels for `num_images`, int64: those of one batch, repeated.

    They are in random order, and each count is within one of the batch size times its share (systematic
    sampling).
    """
    generator = rng(config.seed, round_index, 0, "label", "noise")
    shares = torch.tensor(config.drawn_shares, dtype=torch.float64)
    bounds = shares.cumsum(0) / shares.sum()
    offset = torch.rand(1, generator=generator, dtype=torch.float64)
    places = (torch.arange(batch, dtype=torch.float64) + offset) / batch
    labels = torch.searchsorted(bounds, places, right=True).clamp_(max=len(shares) - 1)
    return labels[torch.randperm(batch, generator=generator)].repeat((num_images or batch) // batch)


def shown_labels(num_images: int, num_classes: int) -> Tensor:
    """Returns the labels 0, 1, ..., 0, 1, ... of samples for display or evaluation."""
    return torch.arange(num_images) % num_classes
