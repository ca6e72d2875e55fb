"""The training loop of `dance fit`. It uses only public names of `gan.attach` and of `dance.gan.styled`.

On a GPU, uploads never wait, but in each step the host must read some results. A site waits for the check of
its feedback and for its packet, since NaN must not reach the hub, and for the rounded real images, which pass
through the samples' codec. With neighbours it also waits for the check of a slice of its weights, for that
packet, and for the error of its encoding, which sets the step size of the gossip. The hub waits for each
site's packet of samples, and for the checks of samples, feedback and gradients, each of which decides whether
a site or a step is left out.
"""

from __future__ import annotations

import secrets
from contextlib import closing
from functools import partial
from pathlib import Path

import torch
from torch import nn

from dance.base.threads import count_usable_cores
from dance.base.transcript import say
from dance.distributed.devices.streams import upload
from dance.distributed.members import Members
from dance.gan.attached import attach
from dance.gan.fitting.annotating import Annotator
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.guards import (
    FeedbackLimit,
    LimitedGenerator,
    check_order,
    clamp_sites,
    keep_hyperparameters,
)
from dance.gan.fitting.inheriting import inherit
from dance.gan.fitting.preparing import find_earlier_run
from dance.gan.fitting.progress import Progress
from dance.gan.fitting.site import Site
from dance.gan.styled import Critic, Discriminator, DistanceFloor, Generator, Muon, Teacher
from dance.gan.styled.runs import RunInfo

_RATE = 2e-3
_BETAS = (0.0, 0.99)
_FIRST_EPOCH_ENDS = (1, 10)  # only a hub that has saved can return
_EPOCH_STEPS = 100
_EXTRA_STEPS = 8


def train(
    config: FitConfig,
    info: RunInfo,
    site: Site | None,
    annotator: Annotator | None,
    members: Members,
    device: torch.device,
) -> None:
    """Trains at one rank; ``site`` is None at the hub, which skips the body of the inner loop."""
    torch.manual_seed(config.seed)
    limit = FeedbackLimit(len(info.sites), device)
    generator = LimitedGenerator(info, limit).to(device)
    if site is None and config.start_from is not None and find_earlier_run(config) is None:
        inherit(generator, info, Path(config.start_from))
    discriminator = Discriminator(info.channels, info.image_size, len(info.sites), len(info.class_names))
    teacher = Teacher(info.image_size, len(info.class_names)) if info.teaches_classes else None
    site_networks = (discriminator if teacher is None else nn.ModuleList([discriminator, teacher])).to(device)
    average = info.build_generator().to(device).requires_grad_(False)
    average.load_state_dict(generator.state_dict())
    average.register_forward_pre_hook(clamp_sites)
    g_optimizer = Muon(generator.parameters(), _RATE, _BETAS)
    d_optimizer = torch.optim.Adam(site_networks.parameters(), _RATE, _BETAS, fused=True)
    critic = Critic(discriminator, d_optimizer, teacher=teacher)
    floor = DistanceFloor(len(info.class_names))
    keep_hyperparameters(g_optimizer)
    is_local = config.invitation is None
    fills_cores = is_local and device.type == "cpu" and len(info.sites) >= count_usable_cores()
    gan = attach(
        generator,
        site_networks,
        g_optimizer,
        d_optimizer,
        method="ac-gan",
        pipeline=0 if fills_cores else "auto",  # a lag costs quality, and pays only if a processor would idle
        extra_steps=0 if is_local else _EXTRA_STEPS,
        fill_links=True,
        independent_samples=True,
        check_inputs=None if is_local else partial(check_order, info, config.batch_size),
        members=members,
        checkpoints=Path(config.out, "checkpoints", f"{info.number:08x}"),
        await_hub=not is_local,
    )
    torch.manual_seed(1000 * config.seed + gan.rank if is_local or site is None else secrets.randbits(63))
    if gan.is_main:
        gan.register_for_checkpointing(average=average)
        g_optimizer.register_step_post_hook(lambda *_: _update_average(average, generator, gan.step, info))

    with closing(gan), Progress(gan, config, info, average, site, annotator, members) as progress:
        g_optimizer.register_step_post_hook(lambda *_: progress.end_step())  # it runs at the hub
        while gan.step < config.steps:
            loader = site.make_loader(_count_epoch_steps(gan.step, config.steps)) if site else None
            for (real, _), fake in gan.samples(loader, inputs=site.make_order if site else list):
                sites, labels = (upload(tensor, device) for tensor in gan.inputs[1:])
                loss = critic.step(gan.match(real, rounding="nearest"), fake, sites, labels)
                if info.keeps_variety:
                    loss = loss + floor.compute_generator_loss(real, fake, labels)
                if annotator is not None:
                    loss = loss + annotator.compute_generator_loss(real, fake)
                g_optimizer.zero_grad()
                loss.backward()
                g_optimizer.step()
                progress.end_step()
            for number in limit.take_clipped_sites():
                say(f"warning: {info.sites[number].name} has sent huge feedback, which was clipped")
            progress.end_epoch()


def _count_epoch_steps(step: int, total_steps: int) -> int:
    ends = (*_FIRST_EPOCH_ENDS, (step // _EPOCH_STEPS + 1) * _EPOCH_STEPS, total_steps)
    return min(end for end in ends if end > step) - step


@torch.no_grad()
def _update_average(average: Generator, generator: Generator, step: int, info: RunInfo) -> None:
    weight = max(1 / info.average_steps, 9 / (10 + step))  # it covers the last ninth of the run at most
    torch._foreach_lerp_(list(average.parameters()), list(generator.parameters()), weight)
