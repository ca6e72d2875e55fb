"""The look-ahead against plain formulas, for the ways in which scripts step their optimizers."""

import copy
import logging
from collections import defaultdict
from functools import partial

import pytest
import torch

from dance.lowrank.look_ahead import choose_length, make_look_ahead
from dance.lowrank.migration import convert_look_ahead

LR = 0.01
STEPS = 12
ROUNDING = {"rtol": 0, "atol": 1e-12}  # of float64 weights below 1, over 12 steps that are amplified 4 times
SGD = partial(torch.optim.SGD, lr=LR, momentum=0.9)
ADAM = partial(torch.optim.Adam, lr=LR)


class MasterWeights(torch.optim.SGD):
    """Steps a copy of the weights, and overwrites the model's."""

    def step(self, closure=None):
        if closure is not None:
            closure()
        [weight] = self.param_groups[0]["params"]
        weight.data.copy_(getattr(self, "master", weight.data))
        super().step()
        self.master = weight.data.clone()


class Restoring(torch.optim.SGD):
    """Restores the weights after its closure, as optimizers that perturb them do."""

    def step(self, closure):
        [weight] = self.param_groups[0]["params"]
        saved = weight.data.clone()
        closure()
        weight.data.copy_(saved)
        super().step()


class Wrapper(torch.optim.Optimizer):
    def __init__(self, params, make_inner):
        self.parts = {"only": make_inner(params)}
        super().__init__(self.parts["only"].param_groups, {})

    def step(self, closure=None):
        self.parts["only"].step(closure)


class Script:
    def __init__(self, make_optimizer, length=None, dtype=torch.float64):
        self.weight = torch.nn.Parameter(torch.linspace(-1, 1, 64).view(8, 8).to(dtype))
        self.optimizer = make_optimizer([self.weight])
        self.look_ahead = make_look_ahead(self.optimizer, length)
        self.look_ahead.bind({"weight": self.weight})

    def backward(self):
        self.weight.grad = compute_grad(self.weight)
        self.look_ahead.note_pass()

    def train(self, steps=STEPS, habit="plain"):
        for _ in range(steps):
            if habit == "closure":
                self.optimizer.step(self.backward)
            elif habit == "named closure":
                self.optimizer.step(closure=self.backward)
            else:
                self.backward()
                self.optimizer.step()
        return self.weight.detach().clone()


def compute_grad(weight):
    return (9 * weight.detach()).sin()


def extrapolate(make_optimizer, length=3):
    """Returns the weights of a plain optimizer plus ``length`` updates, where it also takes its gradients."""
    weight = torch.linspace(-1, 1, 64).view(8, 8).double()
    optimizer = make_optimizer([weight])
    ahead = weight.clone()
    for step in range(1, STEPS + 1):
        weight.grad = compute_grad(ahead)
        old_weight = weight.clone()
        optimizer.step()
        ahead = weight + length * (1 - 0.9**step) * (weight - old_weight)
    return ahead


def run_quasi_hyperbolic_adam(steps=STEPS, decay=0.0, amsgrad=False):
    weight = torch.linspace(-1, 1, 64).view(8, 8).double()
    momentum, square, peak = torch.zeros(3, 8, 8, dtype=torch.float64)
    for step in range(1, steps + 1):
        grad = compute_grad(weight)
        momentum = 0.9 * momentum + 0.1 * grad
        square = 0.999 * square + 0.001 * grad**2
        peak = torch.maximum(peak, square)
        correction = 1 - 0.9**step
        share = 0 if step == 1 else correction / 3
        direction = ((1 - share) * momentum + share * grad) / correction
        root = ((peak if amsgrad else square) / (1 - 0.999**step)).sqrt() + 1e-8
        weight = weight * (1 - LR * decay) - LR * direction / root
    return weight, momentum


@pytest.mark.parametrize("habit", ["plain", "closure", "named closure"])
@pytest.mark.parametrize(
    ("make_optimizer", "options"),
    [
        (ADAM, {}),
        (partial(ADAM, fused=True), {}),
        (partial(ADAM, foreach=True, amsgrad=True), {"amsgrad": True}),
        (partial(torch.optim.AdamW, lr=LR, weight_decay=0.1), {"decay": 0.1}),
        (partial(Wrapper, make_inner=ADAM), {}),
    ],
)
def test_adam_mixes_in_a_step_without_momentum_and_keeps_no_buffer(make_optimizer, options, habit):
    script = Script(make_optimizer)
    expected, _ = run_quasi_hyperbolic_adam(**options)
    torch.testing.assert_close(script.train(habit=habit), expected, **ROUNDING)
    assert script.look_ahead.state_dict()["updates"] == {}


def test_adam_gets_its_own_momentum_back():
    script = Script(ADAM)
    script.train()
    _, momentum = run_quasi_hyperbolic_adam()
    torch.testing.assert_close(script.optimizer.state[script.weight]["exp_avg"], momentum, **ROUNDING)


@pytest.mark.parametrize("habit", ["plain", "closure"])
@pytest.mark.parametrize(
    ("make_optimizer", "length"),
    [
        (SGD, 3),
        (partial(torch.optim.SGD, lr=LR), 2),
        (partial(torch.optim.NAdam, lr=LR), 3),
        (partial(ADAM, maximize=True), 3),
        (partial(ADAM, betas=(0.0, 0.99)), 1),
        (partial(MasterWeights, lr=LR, momentum=0.9), 3),
        (partial(Wrapper, make_inner=SGD), 3),
    ],
)
def test_other_optimizers_stay_ahead_by_their_last_update(make_optimizer, length, habit):
    weight = Script(make_optimizer, length).train(habit=habit)
    torch.testing.assert_close(weight, extrapolate(make_optimizer, length), **ROUNDING)


def test_an_optimizer_may_restore_the_weights_after_its_closure():
    weight = Script(partial(Restoring, lr=LR, momentum=0.9)).train(habit="closure")
    torch.testing.assert_close(weight, extrapolate(SGD), **ROUNDING)


@pytest.mark.parametrize("make_optimizer", [ADAM, SGD])
def test_the_scripts_hooks_see_the_whole_step(make_optimizer):
    def make_hooked(params):
        optimizer = make_optimizer(params)
        optimizer.register_step_post_hook(lambda *_: seen.append(params[0].detach().clone()))
        return optimizer

    seen = []
    script = Script(make_hooked)
    script.optimizer.register_step_pre_hook(lambda *_: setattr(script.weight, "grad", script.weight.grad / 8))
    script.backward = lambda: (Script.backward(script), script.weight.grad.mul_(8))
    assert torch.equal(script.train(), Script(make_optimizer).train())
    assert torch.equal(seen[-1], script.weight)


@pytest.mark.parametrize("unscales", [False, True])
@pytest.mark.parametrize("make_optimizer", [ADAM, SGD])
def test_a_fused_step_may_be_scaled_or_skipped(make_optimizer, unscales):
    script = Script(partial(make_optimizer, fused=True), dtype=torch.float32)
    scaler = torch.amp.GradScaler("cpu")
    for step in range(STEPS + 1):
        script.backward()
        script.weight.grad *= scaler.scale(torch.tensor(torch.inf if step == 5 else 1.0))
        if unscales:
            scaler.unscale_(script.optimizer)
        scaler.step(script.optimizer)
        scaler.update()
    torch.testing.assert_close(script.weight.detach(), Script(make_optimizer, dtype=torch.float32).train())


@pytest.mark.parametrize("make_optimizer", [ADAM, SGD])
def test_a_resume_is_exact_and_one_from_version_0_6_does_not_jump(make_optimizer):
    script = Script(make_optimizer)
    weight = script.train()
    steps = []
    old_snapshot = convert_look_ahead({"offsets": {"weight": weight}})
    for snapshot in (script.look_ahead.state_dict(), old_snapshot, None):
        resumed = Script(make_optimizer, 0 if snapshot is None else None)
        resumed.weight.data.copy_(weight)
        resumed.look_ahead.load_state_dict(snapshot)
        resumed.optimizer.load_state_dict(copy.deepcopy(script.optimizer.state_dict()))
        steps.append(resumed.train(1) - weight)
    exact, from_old_version, plain = steps
    assert torch.equal(exact, script.train(1) - weight)
    assert 0 < (from_old_version - plain).norm() < 0.31 * plain.norm()  # a tenth of three updates


def test_a_new_optimizer_is_followed_and_named(caplog):
    script = Script(SGD)
    script.train()
    script.optimizer = torch.optim.NAdam([script.weight], LR)
    script.weight.data = torch.linspace(-1, 1, 64).view(8, 8).double()
    with caplog.at_level(logging.INFO, "dance.lowrank"):
        weight = script.train()
    torch.testing.assert_close(weight, extrapolate(partial(torch.optim.NAdam, lr=LR)), **ROUNDING)
    assert ["NAdam.step()" in message for message in caplog.messages] == [True]


@pytest.mark.parametrize("make_optimizer", [ADAM, SGD])
def test_steps_on_local_gradients_are_left_alone(make_optimizer):
    script = Script(make_optimizer)
    script.look_ahead.note_pass = lambda: None
    torch.testing.assert_close(script.train(), extrapolate(make_optimizer, 0), **ROUNDING)


@pytest.mark.parametrize("make_optimizer", [ADAM, SGD])
def test_a_diverged_run_returns_to_its_checkpoint(make_optimizer):
    script = Script(make_optimizer)
    weight, optimizer_state = copy.deepcopy((script.weight.data, script.optimizer.state_dict()))
    script.optimizer.param_groups[0]["lr"] = torch.inf
    assert not script.train().isfinite().any()
    script.weight.data.copy_(weight)
    script.optimizer.load_state_dict(optimizer_state)
    assert torch.equal(script.train(), Script(make_optimizer).train())


def copy_into(script, weight):
    script.weight.data.copy_(weight)
    script.optimizer.state.clear()


def assign(script, weight):
    script.weight.data = weight.clone()
    script.optimizer.state = defaultdict(dict)


@pytest.mark.parametrize("habit", ["plain", "closure"])
@pytest.mark.parametrize("roll_back", [copy_into, assign])
@pytest.mark.parametrize(("lr", "steps"), [(LR, 1), (LR, 9), (1e3, 2), (1e3, 9), (torch.inf, 3)])
@pytest.mark.parametrize("make_optimizer", [ADAM, SGD, partial(torch.optim.RMSprop, lr=LR, momentum=0.9)])
def test_nothing_outlives_a_rollback_that_calls_no_hook(make_optimizer, lr, steps, roll_back, habit):
    script = Script(make_optimizer)
    weight = script.weight.detach().clone()
    for _ in range(2):
        script.optimizer.param_groups[0]["lr"] = lr
        script.train(steps, habit)
        roll_back(script, weight)
    script.optimizer.param_groups[0]["lr"] = LR
    assert torch.equal(script.train(habit=habit), Script(make_optimizer).train(habit=habit))


def test_a_rollback_within_a_closure_drops_the_update():
    script = Script(SGD)
    weight = script.weight.detach().clone()
    script.optimizer.param_groups[0]["lr"] = torch.inf
    script.train(3)
    script.optimizer.param_groups[0]["lr"] = LR
    script.optimizer.step(lambda: (copy_into(script, weight), script.backward()))
    torch.testing.assert_close(script.weight.data, weight - 1.3 * LR * compute_grad(weight))


CONSTRAINTS = {
    "clipping": lambda weight: weight.clamp_(-1, 1),
    "mask": lambda weight: weight.mul_(torch.arange(8) == 0),
    "decay": lambda weight: weight.mul_(0.9),
    "unit rows": lambda weight: weight.div_(weight.norm(dim=1, keepdim=True)),
}


@pytest.mark.parametrize("habit", ["plain", "closure"])
@pytest.mark.parametrize("constrain", CONSTRAINTS.values(), ids=CONSTRAINTS)
def test_a_change_after_every_step_is_no_rollback(constrain, habit):
    script = Script(SGD)
    script.backward = lambda: (constrain(script.weight.data), Script.backward(script))
    script.train(habit=habit)
    assert script.look_ahead.state_dict()["ages"]["weight"] >= STEPS - 1  # the first change is a surprise


class Clipping(torch.optim.SGD):
    def step(self):
        super().step()
        self.param_groups[0]["params"][0].data.clamp_(-0.5, 0.5)


@pytest.mark.parametrize("resumes", [False, True])
def test_a_rising_rate_does_not_amplify_what_the_optimizer_has_clipped(resumes):
    """The first step clips by up to 0.5, and looks ahead by 0.3 times that. The second stays within it."""
    script = Script(partial(Clipping, lr=1e-6, momentum=0.9))
    script.train(1)
    if resumes:
        script.look_ahead.load_state_dict(script.look_ahead.state_dict())
    script.optimizer.param_groups[0]["lr"] = LR
    assert script.train(1).abs().max() < 0.5 + 0.3 * 0.5


@pytest.mark.parametrize(("bits", "length"), [(0.25, 3), (0.5, 2), (1, 1), (1.9, 1), (2, 3), (None, 3)])
def test_sgd_looks_only_as_far_as_the_factors_lag(bits, length):
    assert choose_length(SGD([torch.zeros(1)]).param_groups[0], bits) == pytest.approx(length)
    assert choose_length(ADAM([torch.zeros(1)]).param_groups[0], bits) == pytest.approx(3)


@pytest.mark.parametrize("make_optimizer", [ADAM, SGD])
def test_after_close_the_optimizer_steps_by_itself(make_optimizer):
    script = Script(make_optimizer)
    script.look_ahead.close()
    torch.testing.assert_close(script.train(), extrapolate(make_optimizer, 0), **ROUNDING)


@pytest.mark.parametrize("make_optimizer", [ADAM, SGD])
def test_a_closure_that_raises_leaves_no_trace(make_optimizer):
    script = Script(make_optimizer)
    script.train(5)
    with pytest.raises(ZeroDivisionError):
        script.optimizer.step(lambda: 1 / 0)
    torch.testing.assert_close(script.train(STEPS - 5), Script(make_optimizer).train(), **ROUNDING)


@pytest.mark.parametrize("make_optimizer", [ADAM, SGD])
def test_weights_rest_at_a_rate_of_zero_and_without_a_gradient(make_optimizer):
    script = Script(make_optimizer)
    weight = script.train()
    script.look_ahead.note_pass()
    script.weight.grad = None
    script.optimizer.step()
    script.optimizer.param_groups[0]["lr"] = 0.0
    assert torch.equal(script.train(1), weight)


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs torch 2.9")
def test_muon_is_recognized_in_a_wrapper():
    assert Script(partial(Wrapper, make_inner=torch.optim.Muon)).look_ahead.follows_muon
    assert not Script(ADAM).look_ahead.follows_muon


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
