"""The state that `dance.synchronous.attach` stored up to version 0.13 keeps its values under other names."""

import torch
from torch import nn

from dance.synchronous.ddp.models import find_models
from dance.synchronous.migration import convert_run


def test_one_group_of_parameters_is_divided_among_the_models():
    model = nn.ModuleDict({"g": nn.Linear(2, 2, bias=False), "d": nn.BatchNorm1d(2)})
    temperature = nn.Parameter(torch.ones(1))
    optimizer = torch.optim.SGD([*model.parameters(), temperature])
    values = {"g.weight": 1, "d.weight": 2, "d.bias": 3, "parameter 3": 4}
    averager = {"idle_rounds": values, "total_weight": 2.0, "compression": {"step": 7, "tiles": values}}
    method = {
        "step": 7,
        "averagers": {"the model": averager},
        "look_ahead": {"updates": values, "ages": {"g.weight": 7}},
        "riders": [["d.running_mean"]],
    }
    stored = {"version": 1, "state": ({"method": method, "residuals": values},)}

    [node] = convert_run(stored, 5, find_models(model, [optimizer]))["node"]

    first = {"0.weight": 1, "parameter 3": 4}
    second = {"1.weight": 2, "1.bias": 3}
    assert node["node"] == 5
    assert node["lockstep"]["residuals"] == first | second
    assert node["lockstep"]["method"] == {
        "step": 7,
        "averagers": {
            group: {"idle_rounds": own, "total_weight": 2.0, "compression": {"step": 7, "tiles": own}}
            for group, own in (("model 0", first), ("model 1", second))
        },
        "look_ahead": {"updates": first | second, "ages": {"0.weight": 7}},
        "riders": [["1.running_mean"]],
    }
