"""The hub of experts: it plans, and merges the nodes' generators into a mixture or distills them into one.

An expert's image is a function of its noise, so distillation has one right answer for every noise and expert.
No mode is lost, as it may be with a discriminator.

The *student* is the distilled generator.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from dance.codecs.packet import derive_seed
from dance.distributed.members import outliers, size_of
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.models.build import build_generator, build_student, net_shape
from dance.gan.builtin.models.gaussians import is_valid_fit
from dance.gan.builtin.models.mixture import Mixture
from dance.gan.builtin.models.painter import Fit, layout
from dance.gan.builtin.models.weights import (
    G_STATE,
    SKETCHES,
    add_prefix,
    flatten_fits,
    list_trained,
    read_untrained,
    read_weights,
    strip_prefix,
    unflatten_fits,
)
from dance.gan.builtin.optimizers import set_rate
from dance.gan.builtin.output.finished import FinishedGenerator, read_experts
from dance.gan.builtin.process import node_device, say
from dance.gan.common.torch_defaults import rng, seeded
from dance.gan.one_shot.container import File
from dance.gan.one_shot.experts.plan import make_plan
from dance.gan.one_shot.experts.summary import CENTRE, EXPERT, Summary, get_codec, read_summary
from dance.gan.one_shot.messages import Packets, Slot, decode, decode_packet, fit_form

BATCH = 128
# Factor on the GAN's learning rate: unlike a discriminator, the distillation target is fixed.
_LEARNING_RATE_FACTOR = 3


class Hub:
    """Node 0, in a run over a network or offline. It has no images; the others are nodes 1 to N.

    `sizes` are their numbers of images. A generator arrives as its difference to `initial_theta`, and
    `thetas` has those that have arrived.
    """

    def __init__(self, config: RunConfig, shape: Sequence[int], sizes: Sequence[int] = ()) -> None:
        self.config = config
        self.shape = shape
        self.sizes = sizes or [1] * config.d_nodes
        self.shares = [size / sum(self.sizes) for size in self.sizes]
        net = build_generator(config, shape)
        self.initial_theta = read_weights(net)
        self.thetas: dict[int, Tensor] = {}
        self._fixed_state = read_untrained(net)  # initial buffers and frozen parameters, which no node sends
        self._fits: dict[int, Fit] = {}  # the sketches of painters
        self._student: dict[str, Tensor] = {}

    def plan(self, summaries: Mapping[int, File]) -> dict[int, Tensor]:
        """Returns the weights of each node's clusters, and sets its share; a lost node keeps its own."""
        settings = self.config.experts
        codec = get_codec(self.config, CENTRE)
        messages = [
            read_summary(file, self.shape, codec, by_features=settings.plan == "features")
            for file in summaries.values()
        ]
        sizes = [self.sizes[node - 1] for node in summaries]
        seed = derive_seed(self.config.seed, 0, HUB, "centre", "plan")
        plan = make_plan(
            list(map(Summary.decode, messages)), sizes, min_images=settings.least_images, seed=seed
        )
        for node, share in zip(summaries, plan.shares, strict=True):
            self.shares[node - 1] = share * (sum(sizes) / sum(self.sizes))
        return dict(zip(summaries, plan.weights, strict=True))

    def receive(self, files: Mapping[int, File]) -> list[int]:
        """Adds the generators in these files, and returns their nodes. Outliers are left out."""
        generators = {node: self._read_generator(file) for node, file in files.items()}
        if self.config.outlier is not None and generators:
            sizes = {node: size_of(message[EXPERT]) for node, message in generators.items()}
            for node, reason in outliers(sizes, self.config.outlier).items():
                say(f"the generator of node {node} is left out: {reason}")
                del generators[node]
        self.add(generators)
        return list(generators)

    def _read_generator(self, file: File) -> Packets:
        """Returns the result of `Expert.encode_generator` in a file. Raises DanceError for any other."""
        form = {EXPERT: Slot(get_codec(self.config, "model"), self.initial_theta.shape)}
        if not self.config.paints:
            return file.read_message(form)
        message = file.read_message(form | fit_form(layout(net_shape(self.config, self.shape))))
        if not is_valid_fit(decode_packet(message["clusters"]), len(self.config.drawn_shares)):
            raise file.make_error("its sketches have no images, or unknown classes")
        return message

    def add(self, generators: Mapping[int, Packets]) -> None:
        """Adds these generators to those received earlier. It changes no dict, so a copy can preview some."""
        thetas = dict(self.thetas)
        fits = dict(self._fits)
        for node, message in generators.items():
            tensors = decode(message)
            thetas[node] = self.initial_theta + tensors.pop(EXPERT)
            fits[node] = tensors
        is_known = all(node in self.thetas and thetas[node].equal(self.thetas[node]) for node in generators)
        if not is_known:
            self._student = {}
        self.thetas = dict(sorted(thetas.items()))
        self._fits = fits

    def finish(self) -> None:
        """Distills the mixture, if that is wanted and not done yet."""
        config = self.config
        if not config.experts.distil or self._student:
            return
        say(f"distilling the experts into one generator, in {config.experts.distil:,} rounds")
        device = node_device(config)
        mixture = self.generator.module(device=device)
        assert isinstance(mixture, Mixture)
        with seeded(config.seed, device):
            student = distill(mixture, config, self.shape)
        self._student = {
            "student": read_weights(student),
            **add_prefix(f"student.{G_STATE}", read_untrained(student)),
        }

    @property
    def generator(self) -> FinishedGenerator:
        """The mixture, whose tensors are also the hub's state."""
        state = {
            "shares": torch.tensor(self.shares, dtype=torch.float64),
            **flatten_fits(SKETCHES, self._fits),
        }
        if self.thetas:
            state["received"] = torch.stack([*self.thetas.values()])
            if len(self.thetas) < len(self.sizes):
                state["received.nodes"] = torch.tensor([*self.thetas])
        return FinishedGenerator(
            self.config, self.shape, state | self._student | add_prefix(G_STATE, self._fixed_state)
        )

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
        self.thetas = {node: theta for node, theta in read_experts(state).items() if node <= num_nodes}
        self._fits = unflatten_fits(SKETCHES, state)
        self._fixed_state = strip_prefix(G_STATE, state)
        if len(saved_shares) == num_nodes:
            self._student = {name: tensor for name, tensor in state.items() if name.startswith("student")}


def distill(mixture: Mixture, config: RunConfig, image_shape: Sequence[int]) -> nn.Module:
    """Returns the generator after `config.experts.distil` rounds; the same for the same mixture and seed."""
    device = node_device(config)
    student = build_student(config, image_shape, len(mixture.experts), device)
    rounds = config.experts.distil
    rate = _LEARNING_RATE_FACTOR * config.learning_rates()[0]
    optimizer = torch.optim.Adam(list_trained(student).values(), rate, betas=(0.9, 0.99), fused=True)
    for round_index in range(rounds):
        noise_rng = rng(config.seed, round_index, 0, "noise", "student")
        noise = torch.randn(BATCH, mixture.noise_size, generator=noise_rng).to(device)
        with torch.no_grad():
            targets = mixture(noise)
        images = student(noise[:, : mixture.latent], mixture.choice(noise[:, mixture.latent]))
        loss = (images - targets).abs().sum() / BATCH  # The squared loss would tolerate blur.
        set_rate(optimizer, rate, round_index, rounds)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return student
