"""Parameters and buffers that DDP is told to ignore stay at their ranks."""

from __future__ import annotations

import pytest
import torch
from processes import run_ranks
from torch import nn

from dance.local_sgd import LocalSGD

pytestmark = pytest.mark.processes


def make_model(rank: int, expert_numel: int) -> nn.Module:
    model = nn.Module()
    model.shared = nn.Parameter(torch.full((1,), float(rank)))
    model.expert = nn.Parameter(torch.full((expert_numel,), float(rank)))
    model.register_buffer("load", torch.full((1,), float(rank)))
    return model


def train(rank: int, model: nn.Module, local: LocalSGD) -> list[float]:
    for _ in range(2):
        for tensor in model.state_dict().values():
            tensor += rank
        local.step()
    model.new_layer = nn.Linear(1, 1)  # makes the ranks compare their models again
    local.sync()
    return [model.shared.item(), model.expert[0].item(), model.load.item()]


def train_with_experts(rank: int) -> None:
    model = make_model(rank, expert_numel=1 + rank)
    model._ddp_params_and_buffers_to_ignore = ["expert", "load"]
    local = LocalSGD(nn.ModuleList([model]), every=2, delay=1, codec="none")
    assert train(rank, model, local) == [1.0, 3.0 * rank, 3.0 * rank]

    # A run that has averaged the experts so far resumes like that.
    model = make_model(rank, expert_numel=1)
    state = LocalSGD(model, every=2, codec="none").state_dict()
    model._ddp_params_and_buffers_to_ignore = ["expert"]
    local = LocalSGD(model, every=2, codec="none")
    local.load_state_dict(state)
    assert train(rank, model, local) == [1.0, 1.0, 1.0]


def test_ignored_tensors_are_neither_copied_nor_averaged() -> None:
    run_ranks(train_with_experts, 2)
