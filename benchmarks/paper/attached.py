"""The methods whose hub holds the generator: AC-GAN and MD-GAN."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Literal

from benchmarks.paper.nodes import Method, Node, stretch
from dance.gan import attach

NEVER = 10**6  # steps


@dataclass(frozen=True, kw_only=True)
class AcGan(Method):
    """With these defaults it is the script of the guide."""

    has_sectors: bool = True
    matches: bool = True
    pipeline: int | Literal["auto"] = "auto"
    every: int | None = None
    image: str = "auto"
    feedback: str = "auto"
    gossip: str = "auto"
    extra_steps: int = 0
    fill_links: bool = False
    rounding: Literal["stochastic", "nearest"] = "stochastic"

    def train(self, node: Node) -> None:
        nets = node.nets
        gan = attach(
            nets.g,
            nets.d,
            nets.g_adam,
            nets.d_adam,
            pipeline=self.pipeline,
            extra_steps=self.extra_steps,
            fill_links=self.fill_links,
            codec=self.list_codecs(),
            **self.describe_sharing(),
        )
        if self.has_sectors:
            nets.randn = gan.randn
        if gan.is_main:
            nets.g_adam.register_step_post_hook(lambda *_: node.average.update())
        loader = None if node.images is None else node.draw_batches()
        node.start_clock()
        for batch, fake in gan.samples(loader, nets.make_inputs):
            real = batch
            if self.matches:
                pixels = gan.match(batch.pixels, rounding=self.rounding)
                real = replace(batch, pixels=pixels)
            with stretch(node.step_s):
                nets.step_discriminator(real, fake)
                nets.step_generator(real, fake)

    def describe_sharing(self) -> dict[str, Any]:
        return {"method": "ac-gan", "every": self.every}

    def list_codecs(self) -> dict[str, str]:
        return {"image": self.image, "feedback": self.feedback, "discriminator": self.gossip}


@dataclass(frozen=True, kw_only=True)
class MdGan(AcGan):
    """The sites wait for their samples, and swap discriminators instead of gossiping (Hardy et al. 2019).

    Both losses take the same samples, which saves a third of the published method's bytes.
    """

    pipeline: int | Literal["auto"] = 0
    swap_every: int
    swap_codec: str = "int8"

    def describe_sharing(self) -> dict[str, Any]:
        return {"method": "md-gan", "every": self.swap_every}

    def list_codecs(self) -> dict[str, str]:
        return super().list_codecs() | {"swap": self.swap_codec}
