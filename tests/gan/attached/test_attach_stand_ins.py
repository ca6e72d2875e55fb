"""Conversions of a generator whose weights are stand-ins, and the advice of a refusal."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import torch
from torch import nn

from dance.base.patching import PatchSet
from dance.gan.attached.ac_gan.stub import stand_ins


@pytest.fixture(params=[False, True], ids=["without gradients", "with gradients"])
def generator(request):
    gradients = Mock(spec=["exists"])  # any request to the G-Node fails
    gradients.exists.return_value = request.param
    module = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3))
    for index, (name, tensor) in enumerate(module.state_dict(keep_vars=True).items()):
        stand_ins.convert(tensor, gradients, index, name, PatchSet())
    return module


def test_a_conversion_that_changes_nothing_keeps_the_stand_ins(generator):
    before = generator.state_dict(keep_vars=True)
    generator.to("cpu").to(torch.device("cpu"), torch.float32).cpu().float()
    for name, tensor in generator.state_dict(keep_vars=True).items():
        assert tensor is before[name]
        with pytest.raises(RuntimeError, match="only at rank 0"):
            tensor.cpu().sum()


@pytest.mark.parametrize("target", [torch.float64, "meta"], ids=str)
def test_a_real_conversion_is_refused_with_advice(generator, target):
    with pytest.raises(RuntimeError, match=r"before attach.*a loader"):
        generator.to(target)


def test_other_data_is_refused(generator):
    with pytest.raises(RuntimeError, match="only at rank 0"):
        generator[0].bias.data = generator[1].bias
