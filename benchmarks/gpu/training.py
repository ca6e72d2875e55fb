"""Trains small models at two ranks, in the ways that the manual recommends; exits with 1 if one fails.

    torchrun --standalone --nproc-per-node 2 -m benchmarks.gpu.training NAME [--device cuda]

    attach    DDP under `dance.attach`; over NCCL with two GPUs, and over gloo if the ranks share one
    gan       `dance.gan.attach` with the method "synchronous"
    ac-gan    the same with a pipelined AC-GAN on matched images, with and without autocast
    machine   one machine under `dance.Members.per_machine()`, whose NCCL group needs two GPUs

Replicas must end with equal bits. Each rank has data of its own, so its error falls only if its gradients
have arrived.
"""

from __future__ import annotations

import argparse
import math
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import softplus
from torch.nn.parallel import DistributedDataParallel

import dance

_WIDTH = 256
_FEATURES = 8  # of each rank
_BATCH_SIZE = 64
_STEPS = 50
_IMAGE_SHAPE = (3, 32, 32)
_IMAGE_MEAN = 0.5
_MAX_ERROR = 0.7  # relative to the error before training; right runs end below 0.4


@dataclass(frozen=True)
class Outcome:
    """The flat ``weights`` after training with ``codec``, and this rank's ``error`` relative to the first."""

    codec: str
    weights: torch.Tensor | None  # None if the ranks are no replicas
    error: float


def train_ddp(device: torch.device) -> Iterator[Outcome]:
    # On a fast link the recommended codec soon stops compressing.
    for codec in ("recommended", "lowrank:bits=0.25,wait=0.125"):
        model = DistributedDataParallel(_make_network(_WIDTH, _WIDTH).to(device))
        optimizer = torch.optim.AdamW(model.parameters(), 2e-3)
        state = dance.attach(model, optimizer, codec=codec)
        error = _fit(model, optimizer, range(_STEPS), device)
        state.close()
        yield Outcome(codec, _flatten(model), error)


def train_machine(device: torch.device, members: dance.Members) -> Iterator[Outcome]:
    model = DistributedDataParallel(_make_network(_WIDTH, _WIDTH).to(device))
    optimizer = torch.optim.AdamW(model.parameters(), 2e-3)
    run = dance.attach(model, optimizer, members=members)
    error = _fit(model, optimizer, run.steps(_STEPS), device)
    yield Outcome("recommended", _flatten(model), error)
    run.close()


def train_gan(device: torch.device) -> Iterator[Outcome]:
    for codec in ("auto", "lowrank:bits=1"):
        generator = nn.Sequential(nn.BatchNorm1d(_FEATURES), _make_network(_FEATURES, _WIDTH)).to(device)
        discriminator = _make_network(_WIDTH, 1).to(device)
        g_optimizer = torch.optim.Adam(generator.parameters(), 1e-3, (0.5, 0.999))
        d_optimizer = torch.optim.Adam(discriminator.parameters(), 1e-3, (0.5, 0.999))
        gan = dance.gan.attach(
            generator, discriminator, g_optimizer, d_optimizer, method="synchronous", codec=codec
        )
        errors = []
        for batch in gan.batches([_draw_batch(mean=4.0) for _ in range(_STEPS)]):
            real = batch.to(device)
            fake = generator(torch.randn(_BATCH_SIZE, _FEATURES).to(device))
            d_losses = softplus(-discriminator(real)) + softplus(discriminator(fake.detach()))
            _descend(d_optimizer, d_losses.mean())
            _descend(g_optimizer, softplus(-discriminator(fake)).mean())
            pooled_mean = 4.0 / dist.get_world_size()
            errors.append(abs(pooled_mean - fake[:, _get_features()].mean().item()))
        gan.close()
        yield Outcome(codec, _flatten(generator, discriminator), min(errors) / errors[0])


def train_ac_gan(device: torch.device) -> Iterator[Outcome]:
    yield Outcome("auto, pipeline auto", None, _fit_images(device, "auto", uses_autocast=False))
    yield Outcome("auto, pipeline 2, autocast", None, _fit_images(device, 2, uses_autocast=True))


def _fit_images(device: torch.device, pipeline: int | Literal["auto"], *, uses_autocast: bool) -> float:
    """Returns the least error of the samples' mean, relative to the first.

    The hub has no data, so it learns only from the feedback of the site.
    """
    numel = math.prod(_IMAGE_SHAPE)
    generator = nn.Sequential(_make_network(_FEATURES, numel), nn.Unflatten(1, _IMAGE_SHAPE)).to(device)
    discriminator = nn.Sequential(nn.Flatten(), _make_network(numel, 1)).to(device)
    g_optimizer = torch.optim.Adam(generator.parameters(), 1e-3, (0.5, 0.999))
    d_optimizer = torch.optim.Adam(discriminator.parameters(), 1e-4, (0.5, 0.999))
    gan = dance.gan.attach(
        generator, discriminator, g_optimizer, d_optimizer, method="ac-gan", pipeline=pipeline
    )
    loader = list(_IMAGE_MEAN + 0.2 * torch.randn(_STEPS, 8, *_IMAGE_SHAPE))
    errors = []
    with torch.autocast(device.type, torch.float16, enabled=uses_autocast, cache_enabled=False):
        for batch, fake in gan.samples(
            loader, inputs=lambda batch: gan.randn(len(batch), _FEATURES).to(device)
        ):
            real = gan.match(batch.to(device), max_error=0.03)  # a bound keeps the image codec on a fast link
            d_losses = softplus(-discriminator(real)) + softplus(discriminator(fake.detach()))
            _descend(d_optimizer, d_losses.mean())
            _descend(g_optimizer, softplus(-discriminator(fake)).mean())
            errors.append(abs(_IMAGE_MEAN - fake.float().mean().item()))
    gan.close()
    error = torch.tensor(min(errors) / errors[0] if errors else math.nan).to(device)
    dist.broadcast(error, 1)
    return error.item()


def _make_network(num_inputs: int, num_outputs: int) -> nn.Module:
    torch.manual_seed(dist.get_rank())
    return nn.Sequential(nn.Linear(num_inputs, _WIDTH), nn.LeakyReLU(0.2), nn.Linear(_WIDTH, num_outputs))


def _get_features() -> slice:
    return slice(dist.get_rank() * _FEATURES, (dist.get_rank() + 1) * _FEATURES)


def _draw_batch(mean: float = 0.0) -> torch.Tensor:
    batch = torch.zeros(_BATCH_SIZE, _WIDTH)
    batch[:, _get_features()] = mean + torch.randn(_BATCH_SIZE, _FEATURES)
    return batch


def _fit(
    model: nn.Module, optimizer: torch.optim.Optimizer, steps: Iterable[int], device: torch.device
) -> float:
    """Trains ``model`` to return its input, and returns the last loss relative to the first."""
    losses = []
    for _ in steps:
        batch = _draw_batch().to(device)
        loss = (model(batch) - batch).square().mean()
        _descend(optimizer, loss)
        losses.append(loss.item())
    return losses[-1] / losses[0]


def _descend(optimizer: torch.optim.Optimizer, loss: torch.Tensor) -> None:
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def _flatten(*models: nn.Module) -> torch.Tensor:
    return torch.cat([param.detach().flatten() for model in models for param in model.parameters()])


def find_problem(outcome: Outcome) -> str | None:
    """Returns what is wrong at this rank, if anything is. All ranks call it."""
    is_in_step = outcome.weights is None or _equals_rank_zero(outcome.weights)
    if not outcome.error < _MAX_ERROR:
        return f"its error has only gone from 1 to {outcome.error:.2f}"
    if not is_in_step:
        return "its weights differ from those of rank 0"
    return None


def _equals_rank_zero(weights: torch.Tensor) -> bool:
    first_weights = weights.clone()
    dist.broadcast(first_weights, 0)
    return torch.equal(first_weights, weights)


def judge(name: str, outcomes: Iterable[Outcome]) -> bool:
    """Prints a line for each outcome, and returns whether all are right."""
    has_passed = True
    for outcome in outcomes:
        subject = f"{name} with codec {outcome.codec} at rank {dist.get_rank()}"
        problem = find_problem(outcome)
        if problem is None:
            print(
                f"passed: {subject}: its error has gone from 1 to {outcome.error:.2f}\n", end="", flush=True
            )
        else:
            print(f"failed: {subject}: {problem}\n", end="", flush=True)
            has_passed = False
    return has_passed


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser("benchmarks.gpu.training", description=__doc__.splitlines()[0])
    parser.add_argument("name", choices=["attach", "gan", "ac-gan", "machine"])
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    options = parser.parse_args(arguments)
    device = torch.device(options.device)
    if device.type == "cuda":
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
        torch.cuda.set_device(device)
    if options.name == "machine":
        outcomes = train_machine(device, dance.Members.per_machine())
    else:
        has_two_gpus = device.type == "cuda" and torch.cuda.device_count() > 1
        dist.init_process_group("nccl" if has_two_gpus else "gloo")
        train = {"attach": train_ddp, "gan": train_gan, "ac-gan": train_ac_gan}[options.name]
        outcomes = train(device)
    has_passed = judge(options.name, outcomes)
    dist.barrier()  # torchrun would end the other rank before its verdict
    dist.destroy_process_group()
    return int(not has_passed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
