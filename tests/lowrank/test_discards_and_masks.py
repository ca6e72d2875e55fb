"""Discarded and masked gradients give the weights of plain DDP, through every entrance, on two real ranks."""

import copy
import logging
from functools import partial
from itertools import count

import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from processes import run_ranks
from sharded_net import fsdp
from simulated_ranks import on_gpu
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.utils import prune

import dance
import dance.ddp
import dance.synchronous
from dance.distributed.groups.torch_internals import get_store

pytestmark = pytest.mark.processes

SIDE = 128
STEPS = 12
# Two random directions of SIDE² elements have a cosine of about 1 / SIDE, and so has the codec's error.
CHANCE = 4 / SIDE
RUNS = count()


class Probe(nn.Module):
    """Has the gradients that it is given."""

    def __init__(self):
        super().__init__()
        self.first = nn.Parameter(torch.randn(SIDE, SIDE))
        self.second = nn.Parameter(torch.randn(SIDE, SIDE))

    def forward(self, first_grad, second_grad=None):
        second_grad = first_grad if second_grad is None else second_grad
        return (self.first * first_grad).sum() + (self.second * second_grad).sum()


class Script:
    """A model with an SGD of rate 1 for each of its parameters."""

    def __init__(self, entrance, prepare=None, dtype=torch.float32):
        torch.manual_seed(0)
        self.net = self.model = Probe().to(dtype)
        self.wanted, self.unwanted = torch.randn(2, SIDE, SIDE)
        self.mask = torch.rand(SIDE, SIDE) < 0.5
        if prepare is not None:
            prepare(self)
        kind, _, codec = entrance.partition(" ")
        if kind in ("hsdp", "fsdp"):
            shape, names = ((2, 1), ("replica", "shard")) if kind == "hsdp" else ((2,), ("shard",))
            fsdp.fully_shard(self.net, mesh=init_device_mesh("cpu", shape, mesh_dim_names=names))
        elif kind in ("ddp", "hook", "compiled"):
            self.model = nn.parallel.DistributedDataParallel(self.net)
        self.params = list(self.net.parameters())
        self.optimizers = [torch.optim.SGD([param], 1.0) for param in self.params]
        self.state = self._attach(kind, codec or "recommended")
        self.start = self.read_weights()
        self.num_steps = 0

    def _attach(self, kind, codec):
        if kind == "compiled":
            self.model = torch.compile(self.model, backend="eager")
        if kind == "hook":
            state = dance.ddp.attach(self.model, codec)
            self.step()  # without gradients; this shows the optimizers to the hook
            return state
        if kind not in ("members", "synchronous"):
            return dance.attach(self.model, self.optimizers, codec=codec)
        store = dist.PrefixStore(f"run {next(RUNS)}", get_store())
        members = dance.Members(store, dist.get_rank(), (0, 1), timeout_s=60.0)
        attach = dance.attach if kind == "members" else dance.synchronous.attach
        return attach(self.model, self.optimizers, members=members, codec=codec)

    def steps(self, number=STEPS):
        self.num_steps += number
        if hasattr(self.state, "steps"):
            return self.state.steps(self.num_steps)
        return range(self.num_steps - number, self.num_steps)

    def backward(self, *grads):
        self.model(*grads).backward()

    def step(self):
        for optimizer in self.optimizers:
            optimizer.step()
        self.net.zero_grad()

    def read_weights(self):
        params = [param.detach() for param in self.params]
        return torch.stack([each.full_tensor() if hasattr(each, "full_tensor") else each for each in params])

    def measure(self, direction):
        """Returns how many steps along ``direction`` each parameter has taken."""
        return ((self.start - self.read_weights()) * direction).sum((1, 2)) / direction.square().sum()

    def check_steps(self, number):
        """Until the ranks agree on the habit, discards take the unsent part of three steps along."""
        assert (self.measure(self.wanted) > number - 3 - CHANCE * number).all()
        assert (self.measure(self.unwanted).abs() < CHANCE * number).all(), self.measure(self.unwanted)

    def check_compression(self):
        stats = self.state.stats()
        assert stats["bytes_sent"] < stats["raw_bytes"] / 8


def clear_to_none(script):
    for _ in script.steps():
        script.backward(script.unwanted)
        script.net.zero_grad()
        script.backward(script.wanted)
        script.step()
    script.check_steps(STEPS)


def clear_in_place_after_the_forward_pass(script):
    for _ in script.steps():
        loss = script.model(script.wanted)
        for optimizer in script.optimizers:
            optimizer.zero_grad(set_to_none=False)
        loss.backward()
        for optimizer in script.optimizers:
            optimizer.step()
        script.backward(script.unwanted)
    script.check_steps(STEPS)


def step_the_optimizers_in_turn(script):
    for _ in script.steps():
        script.backward(script.wanted, script.unwanted)
        script.optimizers[0].step()
        script.net.zero_grad()
        script.backward(script.unwanted, script.wanted)
        script.optimizers[1].step()
        script.net.zero_grad()
    script.check_steps(STEPS - 1)


def skip_one_step(script, scale_factor=None):
    for step in script.steps():
        script.backward(2 * script.unwanted if step == 1 else script.wanted)
        if step == 1:
            script.net.zero_grad()
        else:
            script.step()
        if step == 1 and scale_factor and hasattr(script.state, "rescale"):
            script.state.rescale(scale_factor)
    assert (script.measure(script.unwanted).abs() < CHANCE * STEPS).all()


def overflow_in_a_later_pass(script):
    scaler = torch.amp.GradScaler("cpu", 1.0, backoff_factor=0.99)
    if hasattr(script.state, "register"):
        script.state.register(scaler=scaler)
    for step in script.steps():
        scaler.scale(torch.ones(()))
        for grad in (2 * script.unwanted, torch.inf * script.wanted) if step == 1 else [script.wanted]:
            script.backward(grad)
        for optimizer in script.optimizers:
            scaler.step(optimizer)
        scaler.update()
        script.net.zero_grad()
    assert (script.measure(script.unwanted).abs() < CHANCE * STEPS).all()


def skip_one_step_and_report_a_scale(script):
    skip_one_step(script, scale_factor=0.99)


def keep_copies_of_cleared_gradients(script):
    for _ in script.steps():
        script.backward(script.wanted)
        copies = [param.grad.clone() for param in script.params]
        script.net.zero_grad()
        script.backward(torch.zeros(SIDE, SIDE) + 0.01)
        for param, grad in zip(script.params, copies, strict=True):
            param.grad += grad
        script.step()
    script.check_steps(STEPS - 1)


def accumulate(script):
    for _ in script.steps():
        script.backward(script.wanted)
        script.backward(script.unwanted)
        script.step()
    for direction in (script.wanted, script.unwanted):
        assert (script.measure(direction) > STEPS / 4).all()


DISCARDS = [
    clear_to_none,
    clear_in_place_after_the_forward_pass,
    step_the_optimizers_in_turn,
    skip_one_step,
    skip_one_step_and_report_a_scale,
    overflow_in_a_later_pass,
    keep_copies_of_cleared_gradients,
    accumulate,
]


def run_discards(rank, entrance):
    logging.disable(logging.WARNING)
    for train in DISCARDS:
        script = Script(entrance)
        train(script)
        if train in (skip_one_step, overflow_in_a_later_pass, accumulate) and "bits=" in entrance:
            script.check_compression()
        script.state.close()


def train_and_compare(script, is_fixed, number=4, after_backward=None):
    """Asserts that the elements ``is_fixed`` of the first parameter stay, and that the others learn."""
    before = script.read_weights()[0]
    for step in script.steps(number):
        torch.manual_seed(2 * step + dist.get_rank())
        script.backward(script.wanted + torch.randn(SIDE, SIDE))
        if after_backward is not None:
            after_backward()
        script.step()
    change = before - script.read_weights()[0]
    assert not change[is_fixed].any()
    assert (change * script.wanted).sum() > 0
    weights = script.read_weights()
    gathered = [torch.empty_like(weights) for _ in range(2)]
    dist.all_gather(gathered, weights)
    assert torch.equal(*gathered)


def add_mask_hook(script):
    script.net.first.register_hook(lambda grad: grad * script.mask)


def mask_the_forward_pass(script):
    script.net.first.data *= script.mask
    script.net.register_forward_pre_hook(lambda _, args: (args[0] * script.mask, args[0]))


def mask_in_a_hook_and_change_the_mask(entrance):
    script = Script(entrance, add_mask_hook)
    train_and_compare(script, ~script.mask)
    script.mask = ~script.mask
    train_and_compare(script, ~script.mask)
    return script


def freeze_a_row_later(entrance):
    script = Script(entrance)
    is_frozen = torch.zeros(SIDE, SIDE, dtype=torch.bool)
    train_and_compare(script, is_frozen)
    is_frozen[5] = True

    def freeze(param):
        param.grad[5] = 0

    script.net.first.register_post_accumulate_grad_hook(freeze)
    train_and_compare(script, is_frozen)
    return script


def hook_at_one_rank(entrance):
    script = Script(entrance)
    if dist.get_rank() == 0:
        add_mask_hook(script)
    train_and_compare(script, torch.zeros(SIDE, SIDE, dtype=torch.bool), STEPS)
    if "bits=" in entrance:
        script.check_compression()
    return script


def prune_in_the_forward_pass(entrance):
    script = Script(entrance, mask_the_forward_pass)
    train_and_compare(script, ~script.mask)
    return script


def prune_after_backward(entrance):
    script = Script(entrance, lambda script: script.net.first.data.mul_(script.mask))

    def mask_gradient():
        grad = script.params[0].grad
        (grad.to_local() if hasattr(grad, "to_local") else grad).mul_(script.mask)

    train_and_compare(script, ~script.mask, STEPS, mask_gradient)
    if "bits=" in entrance:
        script.check_compression()
    return script


def prune_with_torch_later(entrance):
    script = Script(entrance)
    train_and_compare(script, torch.zeros(SIDE, SIDE, dtype=torch.bool))
    prune.custom_from_mask(script.net, "first", script.mask)
    train_and_compare(script, torch.zeros(SIDE, SIDE, dtype=torch.bool))
    prune.remove(script.net, "first")
    assert not script.net.first[~script.mask].any()
    return script


def run_masks(rank, entrance):
    logging.disable(logging.WARNING)
    habits = [prune_in_the_forward_pass, prune_after_backward]
    if not entrance.startswith("hsdp"):  # FSDP2 calls no hooks of its parameters before the reduction
        habits += [mask_in_a_hook_and_change_the_mask, freeze_a_row_later, hook_at_one_rank]
        habits.append(prune_with_torch_later)
    for train in habits:
        train(entrance).state.close()


LATE = "lowrank:bits=1,wait=0.25"
MAIN_ENTRANCES = [f"ddp {LATE}", f"members {LATE}"]
OTHER_ENTRANCES = [
    "ddp",
    f"compiled {LATE}",
    f"hsdp {LATE}",
    "synchronous lowrank:bits=1",
    "synchronous sign",
    "hook sign",
    "hook powersgd:rank=32",
    "hook auto",
]
ENTRANCES = [*MAIN_ENTRANCES, *(pytest.param(each, marks=pytest.mark.slow) for each in OTHER_ENTRANCES)]


@pytest.mark.parametrize("entrance", [*ENTRANCES, pytest.param("fsdp", marks=pytest.mark.slow)])
def test_only_stepped_gradients_move_the_weights(entrance):
    run_ranks(run_discards, 2, entrance)


@pytest.mark.parametrize("entrance", ENTRANCES)
def test_masked_elements_stay(entrance):
    run_ranks(run_masks, 2, entrance)


@pytest.mark.slow
@pytest.mark.parametrize("run", [run_discards, run_masks])
def test_on_a_gpu(run):
    simulated_gpu.require()
    run_ranks(partial(on_gpu, run), 2, f"ddp {LATE}")


def train_with_both_habits(script, number):
    for step in script.steps(number):
        torch.manual_seed(2 * step + dist.get_rank())
        script.backward(torch.randn(SIDE, SIDE))
        script.step()
        if step < 6:
            script.backward(script.unwanted)
            script.net.zero_grad()
    return script.read_weights()


def resume(rank, entrance, dtype):
    logging.disable(logging.WARNING)
    prepare = mask_the_forward_pass if entrance.startswith("hsdp") else add_mask_hook
    script = Script(entrance, prepare, dtype)
    train_with_both_habits(script, 4)
    weights, state = copy.deepcopy((script.net.state_dict(), script.state.state_dict()))
    expected = train_with_both_habits(script, 40)  # the habit ends after 32 passes
    assert torch.equal(expected[0][~script.mask], script.start[0][~script.mask])
    script.state.close()
    resumed = Script(entrance, prepare, dtype)
    resumed.net.load_state_dict(weights)
    resumed.state.load_state_dict(state)
    resumed.num_steps = 4
    assert torch.equal(train_with_both_habits(resumed, 40), expected)
    resumed.state.close()


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("kind", ["ddp", "hsdp", "members"])
def test_a_resume_is_exact(kind, dtype):
    run_ranks(resume, 2, f"{kind} {LATE}", dtype)
