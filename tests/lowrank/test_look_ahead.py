"""Where the look-ahead takes gradients, and that nothing else sees its weights."""

import copy
import pickle
from functools import partial

import pytest
import torch

from dance.lowrank.look_ahead import Backlog, choose_length, make_look_ahead


class Probe(torch.nn.Module):
    def __init__(self, dtype):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.linspace(-1, 1, 300_000).view(300, 1000).to(dtype))

    def forward(self):
        self.seen = self.weight.detach().clone()
        return self.weight.square().sum() / 2  # whose gradient is the weight


def follow(dtype=torch.float32):
    model = Probe(dtype)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    look_ahead = make_look_ahead(optimizer, None)
    look_ahead.bind(model, model, dict(model.named_parameters()))
    return model, optimizer, look_ahead


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
@pytest.mark.parametrize("habit", ["plain", "closure", "named closure", "eval mode"])
def test_gradients_are_taken_three_updates_ahead(dtype, habit):
    model, optimizer, _look_ahead = follow(dtype)
    model.train(habit != "eval mode")
    weight = model.weight.detach().clone()
    last_weight = weight.clone()
    plain_optimizer = torch.optim.SGD([weight], lr=0.05, momentum=0.9)
    for _ in range(4):
        weight.grad = weight + 3 * (weight - last_weight)
        last_weight = weight.clone()
        plain_optimizer.step()
        optimizer.zero_grad()
        if habit == "closure":
            optimizer.step(lambda: model().backward())
        elif habit == "named closure":
            optimizer.step(closure=lambda: model().backward())
        else:
            model().backward()
            optimizer.step()
        assert torch.equal(model.weight, weight)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(
    ("age", "world", "steering"), [(0, 2, 0.0), (4, 2, 0.5), (100, 4, 1.0), (4, 16, 0.125)]
)
def test_the_residual_steers_the_offset(dtype, age, world, steering):
    model, optimizer, look_ahead = follow(dtype)
    residual = torch.randint(-1, 2, (300_007,), generator=torch.Generator().manual_seed(0)) * 1e-9  # padded
    old_weight = model.weight.detach().clone()
    model().backward()
    look_ahead.steer_by(Backlog({"weight": residual}, age, world))
    optimizer.step()
    weight = model.weight.detach().clone()
    update = weight - old_weight
    agreement = (-residual[:300_000].view(300, 1000) * update).sign()  # 1: descending it goes the same way
    model().backward()
    torch.testing.assert_close(model.seen, weight + 3 * update * (1 + steering * agreement))
    assert torch.equal(model.weight, weight)


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs torch 2.9")
def test_muon_is_not_steered():
    model = torch.nn.Linear(8, 8, bias=False)
    optimizer = torch.optim.Muon(model.parameters())
    look_ahead = make_look_ahead(optimizer, None)
    look_ahead.bind(model, model, dict(model.named_parameters()))
    assert look_ahead.follows_muon
    old_weight = model.weight.detach().clone()
    model(torch.eye(8)).square().sum().backward()
    look_ahead.steer_by(Backlog({"weight": torch.ones(64)}, 16))
    optimizer.step()
    torch.testing.assert_close(look_ahead.state_dict()["offsets"]["weight"], 3 * (model.weight - old_weight))


def test_evaluations_files_and_copies_have_the_optimizers_weights():
    model, optimizer, _look_ahead = follow()
    optimizer.step(lambda: model().backward())
    weight = model.weight.detach().clone()
    for twin in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        twin()
        assert torch.equal(twin.seen, weight)
    with torch.no_grad():
        model()
    assert torch.equal(model.seen, weight)
    model()  # and no backward pass
    assert not torch.equal(model.seen, weight)
    assert torch.equal(model.state_dict()["weight"], weight)
    model()
    model.eval()()
    assert torch.equal(model.seen, weight)
    model.train()()
    model.load_state_dict({"weight": 2 * weight})
    assert torch.equal(model.state_dict()["weight"], 2 * weight)


def test_an_evaluation_before_the_backward_pass_changes_no_gradient():
    model, optimizer, _look_ahead = follow()
    optimizer.step(lambda: model().backward())
    optimizer.zero_grad()
    weight = model.weight.detach().clone()
    loss = model()
    weight_ahead = model.seen
    model.eval()()
    loss.backward()
    assert torch.equal(model.weight.grad, weight_ahead)
    assert torch.equal(model.weight, weight)


def test_a_diverged_model_can_return_to_a_checkpoint():
    model, optimizer, _look_ahead = follow()
    checkpoint = copy.deepcopy(model.state_dict())
    optimizer.step(lambda: (torch.nan * model()).backward())
    model.load_state_dict(checkpoint)
    assert model().isfinite()
    assert b"dance.lowrank" not in pickle.dumps(model)


@pytest.mark.parametrize(
    ("optimizer_class", "length"),
    [
        (torch.optim.SGD, 0),
        (torch.optim.RMSprop, 0),
        (torch.optim.Adafactor, 0),
        (partial(torch.optim.Adam, betas=(0.5, 0.999)), 1 / 3),
        (torch.optim.AdamW, 3),
        (partial(torch.optim.SGD, momentum=0.99), 3),
    ],
)
def test_the_length_follows_the_momentum(optimizer_class, length):
    assert choose_length(optimizer_class([torch.zeros(1)]).param_groups[0]) == pytest.approx(length)


@pytest.mark.parametrize("length", [-1, True, "far", float("nan")])
def test_an_invalid_length_is_refused(length):
    with pytest.raises(ValueError, match="number of updates"):
        make_look_ahead([], length)
