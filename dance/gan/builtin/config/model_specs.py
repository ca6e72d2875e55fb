"""One record for each value of `--model`: everything that other packages know about it. Needs no torch."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

Config: TypeAlias = Any  # a `RunConfig`; importing it here would make a cycle

PAINTER = "painter"


@dataclass(frozen=True, kw_only=True)
class ModelSpec:
    """The properties of one pair of networks. Settings are named as the fields of `RunConfig`."""

    module: str | None
    """The module below `builtin.models` with its `Generator` and `Discriminator`; None for a user's own."""
    g_arguments: Mapping[str, str] = field(default_factory=dict)
    """The arguments of its generator after the `NetShape`, each with the setting that gives its value."""
    d_arguments: Mapping[str, str] = field(default_factory=dict)
    """Likewise for its discriminator."""
    d_norm: str | None = None
    """The default normalization of its discriminator, or None if it offers no choice."""
    learning_rate: float = 2e-4
    """The default learning rate. 2e-4 is that of Radford et al. 2016 and Miyato et al. 2018."""
    g_node: str = "node:GNode"
    """The class that trains its generator, as module:name below `dance.gan.builtin.steps`."""
    d_node: str = "node:DNode"
    """Likewise for its discriminator."""
    sides: range | None = None
    """The heights and widths of the images that it is made for, or None if it takes any."""
    sketches: bool = False
    """Whether it paints sketches: Gaussians that each D-Node fits to its images, class by class, and sends.
    Its discriminator then needs the pretrained ResNet-18, and works with no other generator."""
    defaults: Mapping[str, Any] = field(default_factory=dict)
    """The settings of a new run, in place of the defaults of `RunConfig`."""
    codecs: Mapping[str, str] = field(default_factory=dict)
    """The codecs of a new run, where its algorithm would compress images by default."""
    gossip_period: int | None = None
    """The rounds between two gossips in a new run of ac-gan, which is then model parallel by default."""
    expert_batches: int | None = None
    """The batches per round in a new run of experts, or None for the default of `ExpertsConfig`."""
    unsupported: Callable[[Config], Mapping[str, bool]] = lambda _: {}
    """Returns the flags that it does not support, each with whether the config uses it."""

    def suits(self, image_shape: Sequence[int]) -> bool:
        """Returns whether it is made for images (channels, height, width)."""
        if self.sides is None:
            return True
        channels, *sides = image_shape
        return channels in (1, 3) and all(side in self.sides for side in sides)

    def find_unsupported_flag(self, config: Config) -> str | None:
        """Returns the first flag of the config that it does not support, or None."""
        for flag, is_used in self.unsupported(config).items():
            if is_used:
                return flag
        return None


def _unsupported_by_painter(config: Config) -> Mapping[str, bool]:
    return {
        "--generator": bool(config.generator),
        "--discriminator": bool(config.discriminator),
        "--attention": config.attention,
        "--d-norm": bool(config.d_norm),
        "--grow-rounds": bool(config.grow_rounds),
        "--mixture": config.mixture > 1,
        "--latent outside of 32 to 1024": not 32 <= config.latent <= 1024,
        f"--loss {config.loss}": config.loss in ("wgan-gp", "d2gan"),
        "--experts.distil": bool(config.experts.distil),
        "--acgan.sectors": config.acgan.sectors,
        "--acgan.feedback-weights": config.acgan.feedback_weights != "mean",
    }


_CONV_ARGUMENTS = {"channels": "channels", "attention": "attention"}

MODEL_SPECS: Mapping[str, ModelSpec] = {
    "mlp": ModelSpec(
        module="mlp",
        g_arguments={"widths": "g_widths"},
        d_arguments={"widths": "d_widths"},
        d_norm="none",
        learning_rate=1e-3,
    ),
    "dcgan": ModelSpec(
        module="dcgan", g_arguments=_CONV_ARGUMENTS, d_arguments=_CONV_ARGUMENTS, d_norm="none"
    ),
    "sngan": ModelSpec(
        module="sngan", g_arguments=_CONV_ARGUMENTS, d_arguments=_CONV_ARGUMENTS, d_norm="spectral"
    ),
    PAINTER: ModelSpec(
        module="painter",
        g_node="painting:PainterNode",
        d_node="painting:CriticNode",
        sides=range(28, 129),
        sketches=True,
        defaults={
            "batch_size": 8,
            "latent": 256,
            "loss": "hinge",
            "d_optimizer": "adam",
            "g_optimizer": "muon",
            "beta2": 0.99,
            "ema": 0.998,
            "d_learning_rate": 2e-3,
            "g_learning_rate": 2e-3,
            "evaluate_images": 1000,
        },
        # The discriminator would detect int4's quantization; sign feedback makes the painter draw frames.
        codecs={"image": "int8", "feedback": "int8"},
        gossip_period=10,  # the heads have ten times the bytes of a round's images and feedback
        expert_batches=1,
        unsupported=_unsupported_by_painter,
    ),
}
CUSTOM = ModelSpec(module=None)
PAINTER_SPEC = MODEL_SPECS[PAINTER]


def model_of(config: Config) -> ModelSpec:
    """Returns the record of the run's model."""
    return MODEL_SPECS.get(config.model, CUSTOM)


def generator_of(config: Config) -> ModelSpec:
    """Returns the record of the run's generator, which may be that of another model."""
    return MODEL_SPECS.get(config.generator or config.model, CUSTOM)


def discriminator_of(config: Config) -> ModelSpec:
    """Returns the record of the run's discriminator, which may be that of another model."""
    return MODEL_SPECS.get(config.discriminator or config.model, CUSTOM)


def network_argument_settings(config: Config) -> set[str]:
    """Returns the settings that the run's built-in networks take as arguments."""
    g_settings = generator_of(config).g_arguments.values()
    d_settings = discriminator_of(config).d_arguments.values()
    return {*g_settings, *d_settings}
