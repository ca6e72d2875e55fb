"""Trains small models at two ranks, in the ways that the manual recommends; exits with 1 if one fails.

    torchrun --standalone --nproc-per-node 2 -m benchmarks.gpu.training {attach,gan,machine} [--device cuda]

    attach    DDP under `dance.attach`; over NCCL with two GPUs, and over gloo if the ranks share one
    gan       `dance.gan.attach` with the method "synchronous"
    machine   one machine under `dance.Members.per_machine()`, whose NCCL group needs two GPUs

The ranks must end with equal bits. Each has data in features of its own, so its error falls only if its
gradients have arrived.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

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
_MAX_ERROR = 0.7  # relative to the error before training; right runs end below 0.4


@dataclass(frozen=True)
class Outcome:
    """The flat ``weights`` after training with ``codec``, and this rank's ``error`` relative to the first."""

    codec: str
    weights: torch.Tensor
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
    first_weights = outcome.weights.clone()
    dist.broadcast(first_weights, 0)
    if not outcome.error < _MAX_ERROR:
        return f"its error has only gone from 1 to {outcome.error:.2f}"
    if not torch.equal(first_weights, outcome.weights):
        return "its weights differ from those of rank 0"
    return None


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
    parser.add_argument("name", choices=["attach", "gan", "machine"])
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
        outcomes = train_ddp(device) if options.name == "attach" else train_gan(device)
    has_passed = judge(options.name, outcomes)
    dist.barrier()  # torchrun would end the other rank before its verdict
    dist.destroy_process_group()
    return int(not has_passed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
