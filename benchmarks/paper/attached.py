"""The methods that run through `dance.gan.attach`: AC-GAN and MD-GAN."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Literal

import torch
import torch.distributed as dist
from torch import nn

import dance
from benchmarks.paper.nodes import Method, Node, stretch
from benchmarks.paper.wire import read_vector, to_tensor, to_values, write_vector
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
        for _ in self.take_steps(node):
            pass

    def take_steps(self, node: Node) -> Iterator[int]:
        """Yields the number of steps that a site has taken."""
        nets = node.nets
        gan = attach(
            nets.g,
            nets.d,
            nets.g_adam,
            nets.d_adam,
            method="ac-gan",
            pipeline=self.pipeline,
            every=self.every,
            extra_steps=self.extra_steps,
            fill_links=self.fill_links,
            codec={"image": self.image, "feedback": self.feedback, "discriminator": self.gossip},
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
            yield nets.d_steps


@dataclass(frozen=True, kw_only=True)
class MdGan(AcGan):
    """The sites wait for their samples, and swap discriminators instead of gossiping (Hardy et al. 2019).

    Both losses take the same samples, which saves a third of the published method's bytes.
    """

    pipeline: int | Literal["auto"] = 0
    every: int | None = NEVER
    swap_every: int
    swap_codec: str = "int8"

    def train(self, node: Node) -> None:
        group = dist.new_group()
        for step in self.take_steps(node):
            if step % self.swap_every == 0:
                pass_on(node.nets.d, self.swap_codec, node.sites, group)


def pass_on(network: nn.Module, codec: str, sites: range, group: dist.ProcessGroup | None) -> None:
    """Sends the weights to the next site, and takes those of the previous one."""
    position = sites.index(dist.get_rank())
    parameters = list(network.parameters())
    outgoing = to_tensor(dance.encode(read_vector(parameters), codec))
    incoming = torch.empty_like(outgoing)
    arrival = dist.irecv(incoming, sites[position - 1], group)
    dist.send(outgoing, sites[(position + 1) % len(sites)], group)
    assert arrival is not None
    arrival.wait()
    write_vector(parameters, to_values(incoming))
