"""Under a trainer the residuals follow its GradScaler, also if that skips the first step after a resume.

Powers of two round nothing, so the oracle is a run without a scaler that leaves out the skipped steps.
"""

import pytest
import torch
from torch import nn
from trainers import at_ranks, weights

from dance.integrations import attach

pytestmark = pytest.mark.processes

STEPS = 10
RESUME = 5
OVERFLOWS = (0, RESUME)


def train(rank, steps, *, has_scaler):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    if has_scaler:
        accelerator.scaler = torch.amp.GradScaler("cpu", 16.0, growth_interval=3)  # as float16 has on a GPU
    attached = attach(accelerator, codec="sign", min_bytes=0)
    torch.manual_seed(0)
    model = nn.Linear(64, 16)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    if steps[0] == RESUME:
        accelerator.load_state("saved")
    for step in steps:
        inputs = torch.randn(4, 64, generator=torch.Generator().manual_seed(2 * step + rank))
        loss = model(inputs).square().mean()
        accelerator.backward(loss * torch.inf if step in OVERFLOWS else loss)
        optimizer.step()
        optimizer.zero_grad()
    accelerator.save_state("saved")
    accelerator.wait_for_everyone()
    attached.close()
    return weights(model)


def train_in_three_ways(rank):
    expected = train(rank, [step for step in range(STEPS) if step not in OVERFLOWS], has_scaler=False)
    unbroken = train(rank, range(STEPS), has_scaler=True)
    train(rank, range(RESUME), has_scaler=True)
    resumed = train(rank, range(RESUME, STEPS), has_scaler=True)
    return expected, unbroken, resumed


def test_a_changing_loss_scale_changes_no_weight():
    for rank in at_ranks(train_in_three_ways):
        expected, unbroken, resumed = rank.found
        assert unbroken == expected
        assert resumed == expected
