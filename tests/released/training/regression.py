"""The model and the data of the programs that are no GANs, and what all programs return."""

from __future__ import annotations

import os
from dataclasses import dataclass

import torch
from released.contents import Leaves
from torch import Tensor, nn

WIDTH = 32
WIDE = 256  # `dance.attach` sends the gradients of a narrower model uncompressed


@dataclass(frozen=True)
class Outcome:
    """The state of a rank before it trained, and the steps of the run at that time and at the end."""

    loaded: Leaves
    first_step: int
    last_step: int


class Model(nn.Module):
    def __init__(self, hidden: int = WIDTH) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(WIDTH, hidden), nn.Tanh(), nn.Linear(hidden, WIDTH))

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        return {"loss": (self.layers(x) - x.flip(1)).square().mean()}


def get_rank() -> int:
    return int(os.environ["RANK"])


def make_rows(count: int, seed: int) -> Tensor:
    """Returns rows whose variance lies in few directions, so that gradients are nearly of low rank."""
    scales = 2 * 0.7 ** torch.arange(WIDTH)
    return scales * torch.randn(count, WIDTH, generator=torch.Generator().manual_seed(seed))


def check_finite(model: nn.Module) -> None:
    for name, parameter in model.named_parameters():
        assert parameter.isfinite().all(), name


def count_steps(optimizer: torch.optim.Optimizer) -> int:
    """Returns the number of steps that Adam has taken."""
    return max((int(state["step"]) for state in optimizer.state.values()), default=0)
