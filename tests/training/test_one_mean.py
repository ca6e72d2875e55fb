"""One script with masks, overflows, a changing loss scale and a resume gives one result under all triggers.

The gradients do not depend on the weights, so their sum is the oracle: whatever has not moved the weights
must be in the residuals.
"""

import copy
import logging
from itertools import count

import pytest
import torch
import torch.distributed as dist
from faults import SILENCE_S
from processes import run_ranks
from sharded_net import fsdp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import dance
from dance.distributed.groups.torch_internals import get_store
from dance.synchronous import rounds

pytestmark = pytest.mark.processes

SHAPE = (191, 192)  # FSDP pads the second of two shards
STEPS = 14
OVERFLOWS = (0, 4, 9, 10)  # the scale halves after these, and doubles after steps 3, 7 and 13
RESUMES = (5, 8)  # each just after a change of the scale
LARGEST = 6.0  # bounds a gradient
# Each step rounds a weight and the residuals a few times, and none exceeds STEPS * LARGEST.
ROUNDING = 4 * STEPS * STEPS * LARGEST * 2**-24
# Without feedback, each of at most two hops in int8 loses half a level in each step.
INT8_ERROR = STEPS * LARGEST / 127
RUNS = count()


def draw(seed):
    return torch.randn(SHAPE, generator=torch.Generator().manual_seed(seed)).clamp(-LARGEST, LARGEST)


IS_KEPT = draw(0) > 0


def make_grads(step, rank):
    return [draw(1000 * step + 10 * rank + index + 1) for index in range(2)]


class Layer(nn.Module):
    """Has the gradient that it is given, times a mask as ``habit`` says."""

    def __init__(self, habit):
        super().__init__()
        self.weight = nn.Parameter(draw(7) * (IS_KEPT if habit == "pruned" else 1))
        self.habit = habit
        self.has_hook = False

    def forward(self, grad):
        if masks_in_hook(self.habit, dist.get_rank()) and not self.has_hook:
            self.weight.register_hook(lambda grad: grad * IS_KEPT)  # under FSDP2, on the gathered weight
        if self.habit == "logging hook" and not self.has_hook:
            self.weight.register_hook(lambda _: None)
        self.has_hook = True
        return (self.weight * grad * (IS_KEPT if self.habit == "pruned" else 1)).sum()


def masks_in_hook(habit, rank):
    return habit == "hook" or (habit == "hook at one rank" and rank == 0)


class Net(nn.Module):
    def __init__(self, habit):
        super().__init__()
        self.first = Layer(habit)
        self.second = Layer("plain")

    def forward(self, grads):
        return self.first(grads[0]) + self.second(grads[1])


class Script:
    def __init__(self, trigger, codec, habit):
        self.trigger = trigger
        self.habit = habit
        self.net = self.model = Net(habit)
        world = dist.get_world_size()
        if trigger == "ddp":
            self.model = nn.parallel.DistributedDataParallel(self.net)
        elif trigger != "members":
            shape, names = ((2, world // 2), ("replica", "shard")) if trigger == "hsdp" else ((world,), None)
            mesh = init_device_mesh("cpu", shape, mesh_dim_names=names)
            for module in (self.net.first, self.net.second, self.net):
                fsdp.fully_shard(module, mesh=mesh)
        is_fused = habit == "fused" and trigger in ("ddp", "members")  # FSDP2 has no fused SGD
        self.optimizer = torch.optim.SGD(self.net.parameters(), 1.0, fused=is_fused)
        self.scaler = torch.amp.GradScaler("cpu", 16.0, growth_interval=3)
        options = {}
        if trigger == "members":
            store = dist.PrefixStore(f"run {next(RUNS)}", get_store())
            options["members"] = dance.Members(store, dist.get_rank(), range(world), timeout_s=SILENCE_S)
        self.state = dance.attach(self.model, self.optimizer, codec=codec, **options)
        if trigger == "members":
            self.state.register(scaler=self.scaler)

    def train(self, start, stop):
        for step in self.state.steps(stop) if self.trigger == "members" else range(start, stop):
            grads = make_grads(step, dist.get_rank())
            if step in OVERFLOWS and dist.get_rank() == 1:
                for grad in grads:
                    grad.fill_(torch.inf)
            self.optimizer.zero_grad()
            self.scaler.scale(self.model(grads)).backward()
            self.scaler.step(self.optimizer)
            old_scale = self.scaler.get_scale()
            self.scaler.update()
            if self.habit == "reports its scale" and self.trigger != "members":
                self.state.rescale(self.scaler.get_scale() / old_scale)

    def list_parts(self):
        return [self.net, self.optimizer, self.scaler, self.state]

    def read_weights(self):
        params = [param.detach() for param in self.net.parameters()]
        return torch.stack(
            [param.full_tensor() if hasattr(param, "full_tensor") else param for param in params]
        )

    def read_unsent(self):
        """Returns the part of the mean gradients that is in the residuals of all ranks."""
        if self.trigger == "members":
            lockstep = self.state.state_dict()["node"][0]["lockstep"]
            [shared] = lockstep["method"]["averagers"].values()
            residuals, unit = lockstep["residuals"], shared["loss_scale"]
        elif self.trigger == "ddp":
            residuals, unit = self.state.state_dict()["residuals"]["residuals"], self.scaler.get_scale()
        else:
            self.state.whole_residuals = True
            residuals = self.state.state_dict()["residuals"]
            unit = self.scaler.get_scale() * dist.get_world_size()
        unsent = torch.stack([residuals[name].reshape(SHAPE) for name in sorted(residuals)]) / unit
        dist.all_reduce(unsent)
        return unsent


def compute_expected_weights(habit):
    weights = torch.stack([param.detach() for param in Net(habit).parameters()]).double()
    world = dist.get_world_size()
    for step in set(range(STEPS)) - set(OVERFLOWS):
        for rank in range(world):
            grads = torch.stack(make_grads(step, rank))
            if habit == "pruned" or masks_in_hook(habit, rank):
                grads[0] *= IS_KEPT
            weights -= grads / world
    return weights


def train_with_resumes(trigger, codec, habit):
    snapshots = None
    for start, stop in zip((0, *RESUMES), (*RESUMES, STEPS), strict=True):
        script = Script(trigger, codec, habit)
        for part, snapshot in zip(script.list_parts(), snapshots or (), strict=False):
            part.load_state_dict(snapshot)
        script.train(start, stop)
        snapshots = copy.deepcopy([part.state_dict() for part in script.list_parts()])
        script.state.close()
    return script.read_weights()


def list_faults(trigger, codec, habit):
    script = Script(trigger, codec, habit)
    start = script.read_weights()
    script.train(0, STEPS)
    weights = script.read_weights()
    errors = (weights - script.read_unsent() - compute_expected_weights(habit)).abs().amax((1, 2))
    stats = script.state.stats()
    script.state.close()
    is_masked = habit in ("hook", "pruned")
    checks = {
        f"errors of {errors.tolist()}": errors.max() < (INT8_ERROR if is_masked else ROUNDING),
        "masked elements move": not is_masked or torch.equal(weights[0][~IS_KEPT], start[0][~IS_KEPT]),
        "too many bytes": stats["bytes_sent"] < stats["raw_bytes"] / (3 if is_masked else 8),
        "resumes differ": torch.equal(train_with_resumes(trigger, codec, habit), weights),
    }
    return [f"{habit}: {fault}" for fault, holds in checks.items() if not holds]


def run_habits(rank, trigger, codec, habits):
    logging.disable(logging.WARNING)
    rounds._FACTOR_SUM_CODEC = "none"  # No residual keeps that rounding, so it would hide other losses.
    return [fault for habit in habits for fault in list_faults(trigger, codec, habit)]


LOW_RANK = "lowrank:bits=1"
MAIN_HABITS = ["plain", "hook"]
OTHER_HABITS = ["fused", "reports its scale", "pruned", "logging hook", "hook at one rank"]


@pytest.mark.parametrize("trigger", ["ddp", "hsdp", "members"])
def test_each_trigger_delivers_the_gradients_of_the_steps_that_were_taken(trigger):
    assert run_ranks(run_habits, 2, trigger, LOW_RANK, MAIN_HABITS) == [[], []]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trigger", "codec", "world"),
    [
        ("ddp", LOW_RANK, 2),
        ("ddp", "sign", 2),
        ("hsdp", LOW_RANK, 4),
        ("hsdp", "sign", 2),
        ("fsdp", "sign", 2),
        ("members", LOW_RANK, 2),
        ("members", "sign", 2),
    ],
)
def test_each_trigger_does_so_with_other_habits_and_codecs(trigger, codec, world):
    assert run_ranks(run_habits, world, trigger, codec, MAIN_HABITS + OTHER_HABITS) == [[]] * world
