"""The gradients that `GradientWatch` puts in place of those that only other nodes have."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from dance.synchronous.gradient_watch import GradientWatch


@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last])
def test_a_placeholder_has_the_layout_of_its_parameter(layout: torch.memory_format) -> None:
    heads = nn.ModuleList(nn.Conv2d(4, 4, 3) for _ in range(2)).to(memory_format=layout)
    transposed = nn.Parameter(torch.randn(3, 5).T)
    params = [*heads.parameters(), transposed]
    watch = GradientWatch(params, lambda: None)
    watch.arm(params)

    heads[0](torch.randn(2, 4, 6, 6)).sum().backward()
    watch.disarm()
    assert [param.grad.stride() for param in params] == [param.stride() for param in params]
    assert [grad is None for grad in watch.settle()] == [False, False, True, True, True]
    watch.close()
