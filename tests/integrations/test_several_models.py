"""Two models of one Accelerator under `dance.integrations.attach`. A single process is the oracle."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from trainer_nodes import direct, run_machines
from trainers import at_ranks, weights

from dance.distributed.members import Members
from dance.integrations import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]

STEPS = 4
ROUNDING = 1e-5  # of a few float32 sums of values below 4
# With SGD, averaging the weights after each step equals averaging the gradients.
LINES: dict[str, dict[str, Any]] = {
    "gradients": {"codec": "none"},
    "local SGD": {"codec": "none", "every": 1},
}


def build(seed: int) -> list[Any]:
    """Returns two models of different sizes, and then their optimizers."""
    torch.manual_seed(seed)
    models = [nn.Linear(4, 3), nn.Linear(3, 2)]
    return [*models, *(torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5) for model in models)]


def compute_loss(first: nn.Module, second: nn.Module, rank: int, step: int) -> torch.Tensor:
    x = torch.randn(2, 4, generator=torch.Generator().manual_seed(2 * step + rank))
    return second(first(x)).square().mean()


def train_alone() -> list[float]:
    first, second, *optimizers = build(seed=0)
    for step in range(STEPS):
        for rank in range(2):
            (compute_loss(first, second, rank, step) / 2).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return weights(first) + weights(second)


def train(rank: int, line: dict[str, Any]) -> list[float]:
    """Trains, and takes the last step twice: the second time from a checkpoint."""
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    attach(accelerator, **line)
    first, second, *optimizers = accelerator.prepare(*build(seed=rank))

    def take_step(step: int) -> None:
        accelerator.backward(compute_loss(first, second, rank, step))
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()

    for step in range(STEPS - 1):
        take_step(step)
    accelerator.save_state("saved")
    take_step(STEPS - 1)
    accelerator.wait_for_everyone()
    accelerator.load_state("saved")
    take_step(STEPS - 1)
    accelerator.wait_for_everyone()
    return weights(first) + weights(second)


@pytest.mark.parametrize("name", LINES)
def test_both_models_train_and_resume_on_the_data_of_all_ranks(name: str) -> None:
    for rank in at_ranks(train, LINES[name]):
        assert rank.found == pytest.approx(train_alone(), abs=ROUNDING)


def train_to_the_end(accelerator, first, second, optimizers, node, steps):
    for step in steps:
        accelerator.backward(compute_loss(first, second, node, step))
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    accelerator.end_training()
    return weights(first) + weights(second)


def train_with_members(node: int) -> list[float]:
    from accelerate import Accelerator

    members = Members.from_env(timeout_s=20.0)
    accelerator = Accelerator(cpu=True)
    attached = attach(accelerator, members=members, **LINES["gradients"])
    first, second, *optimizers = accelerator.prepare(*build(seed=node))
    return train_to_the_end(accelerator, first, second, optimizers, node, attached.steps(STEPS))


def test_both_models_train_with_members() -> None:
    for found in direct(run_machines, train_with_members, (1, 1), {}):
        assert found == pytest.approx(train_alone(), abs=ROUNDING)


def average_with_members(node: int, *, are_joined: bool) -> list[float]:
    from accelerate import Accelerator

    members = Members.from_env(timeout_s=20.0)
    accelerator = Accelerator(cpu=True)
    attach(accelerator, members=members, **LINES["local SGD"])
    first, second, *optimizers = build(seed=node)
    if not are_joined:
        with pytest.raises(ValueError, match=r"members takes one trained model.*ModuleDict"):
            accelerator.prepare(first, second, *optimizers)
        return []
    _, *optimizers = accelerator.prepare(nn.ModuleDict({"first": first, "second": second}), *optimizers)
    return train_to_the_end(accelerator, first, second, optimizers, node, range(STEPS))


def test_local_sgd_with_members_refuses_a_second_model_and_its_remedy_works() -> None:
    direct(run_machines, average_with_members, (1, 1), {"are_joined": False})
    for found in direct(run_machines, average_with_members, (1, 1), {"are_joined": True}):
        assert found == pytest.approx(train_alone(), abs=ROUNDING)
