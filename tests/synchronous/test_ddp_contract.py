"""Scripts give the same weights under `dance.attach` with members as under plain DDP, which is the oracle."""

from __future__ import annotations

import copy
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from trainer_nodes import direct, run_machines

import dance

pytestmark = pytest.mark.processes
STEPS = 12
# Sums in another order round weights below 1 by 1e-7 in each step.
ROUNDING = 1e-5


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second, self.rare = nn.Linear(16, 32), nn.Linear(32, 16), nn.Linear(16, 16)
        self.rare.requires_grad_(False)

    def forward(self, rows, uses_rare=False, is_reentrant=False):
        hidden = self.first(rows).tanh()
        rows = checkpoint(self.second, hidden, use_reentrant=True) if is_reentrant else self.second(hidden)
        return self.rare(rows) if uses_rare else rows


class Script:
    """One rank of a script that runs under DDP, or with members."""

    def __init__(self, rank, under_ddp, codec="none"):
        self.rank, self.under_ddp, self.codec = rank, under_ddp, codec
        if under_ddp:
            dist.init_process_group("gloo")
        else:
            self.members = dance.Members.per_machine()
        torch.manual_seed(rank)
        self.net = Net()

    def attach(self, params=None, rate=0.5, **options):
        self.model = DistributedDataParallel(self.net, **options)
        self.optimizer = torch.optim.SGD(self.net.parameters() if params is None else params, rate, 0.5)
        if self.under_ddp:
            return range(STEPS)
        self.run = dance.attach(
            self.model, self.optimizer, members=self.members, codec=self.codec, look_ahead=0
        )
        return self.run.steps(STEPS)

    def compute_loss(self, step, size=8, **options):
        rows = torch.randn(size, 16, generator=torch.Generator().manual_seed(10 * step + self.rank))
        return (self.model(rows, **options) - rows.sin()).square().mean()

    def update(self):
        nn.utils.clip_grad_norm_(self.net.parameters(), 0.05)
        self.optimizer.step()
        self.net.zero_grad()


def master_weights(script):
    params = [*script.net.first.parameters(), *script.net.second.parameters()]
    masters = [torch.zeros_like(param, requires_grad=True) for param in params]
    steps = script.attach(masters)
    torch._foreach_copy_([master.data for master in masters], params)
    for step in steps:
        script.net.zero_grad()
        script.compute_loss(step).backward()
        for master, param in zip(masters, params, strict=True):
            master.grad = param.grad.clone()
        nn.utils.clip_grad_norm_(masters, 0.05)
        script.optimizer.step()
        torch._foreach_copy_([param.data for param in params], [master.data for master in masters])


def clipping_beyond_the_optimizer(script):
    for step in script.attach(script.net.second.parameters()):
        script.compute_loss(step).backward()
        script.update()


def torchscript(script):
    clamp = torch.jit.CompilationUnit("def clamp(grad):\n    return grad.clamp_(-0.005, 0.005)\n").clamp
    for step in script.attach():
        script.compute_loss(step).backward()
        clamp(script.net.first.weight.grad)
        script.update()


def teacher_copied_after_attach(script):
    steps = script.attach()
    teacher = copy.deepcopy(script.net).requires_grad_(False)
    for step in steps:
        rows = torch.randn(8, 16)
        (script.compute_loss(step) + (script.net.second.bias - teacher(rows)).square().mean()).backward()
        script.update()


def logging_between_batches_at_one_rank(script):
    for step in script.attach():
        for part in range(3):
            with script.model.no_sync() if part == 0 else nullcontext():
                script.compute_loss(3 * step + part).backward()
            if script.rank == 0:
                script.net.first.weight.grad.norm().item()
        script.update()


def flag_in_place_of_no_sync(script):
    for step in script.attach():
        for part in range(2):
            script.model.require_backward_grad_sync = part == 1
            script.compute_loss(2 * step + part).backward()
        script.update()
    assert script.under_ddp or script.rank or script.run.stats()["rounds"] == STEPS + 2


def skip_batch(script, remedy=True, continues=False):
    """Clipping makes the mean of fewer ranks as long as that with a zero loss."""
    for step in script.attach():
        if (script.rank, step) != (1, 5):
            script.compute_loss(step).backward()
        elif script.under_ddp:
            (0 * script.compute_loss(step)).backward()
        elif remedy:
            script.run.skip_batch()
        elif continues:
            continue
        script.update()


def rarely_used_layer(script):
    script.net.rare.requires_grad_(True)
    for step in script.attach(find_unused_parameters=True):
        script.compute_loss(step, uses_rare=(script.rank, step % 4) == (1, 2)).backward()
        assert (script.net.rare.weight.grad is None) == (step % 4 != 2)
        script.update()


def optimizer_in_another_order(script):
    for step in script.attach(list(script.net.parameters())[:: -1 if script.rank else 1]):
        script.compute_loss(step).backward()
        script.update()


def reentrant_checkpoint(script):
    for step in script.attach():
        script.compute_loss(step, is_reentrant=True).backward()
        script.update()
    assert script.under_ddp or script.rank or script.run.stats()["rounds"] == STEPS + 2


def loss_scale_with_an_overflow_at_one_rank(script):
    scaler = torch.amp.GradScaler("cpu", 64.0, growth_interval=3)
    steps = script.attach()
    if not script.under_ddp:
        script.run.register(scaler=scaler)
    for step in steps:
        script.optimizer.zero_grad()
        scaler.scale(
            script.compute_loss(step) * (torch.inf if (script.rank, step) == (1, 4) else 1)
        ).backward()
        scaler.step(script.optimizer)
        scaler.update()


def unequal_tokens(script):
    world = dist.get_world_size()
    for step in script.attach():
        size = 4 + 5 * script.rank
        factor = world * size / sum(4 + 5 * rank for rank in range(world))
        if not script.under_ddp:
            script.run.weight, factor = size, 1
        (factor * script.compute_loss(step, size)).backward()
        script.update()


def closure(script):
    for step in script.attach():
        script.net.zero_grad()
        script.optimizer.step(lambda step=step: script.compute_loss(step).backward())


def compiled_update(script):
    graphs = []
    update = torch.compile(script.update, backend=lambda graph, _: graphs.append(step) or graph.forward)
    for step in script.attach():
        script.compute_loss(step).backward()
        script.update() if script.under_ddp or not script.rank else update()
    assert max(graphs, default=0) <= 1


def decisions_by_collectives(script):
    steps = script.attach()
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(script.optimizer, factor=0.8, patience=0)
    for step in steps:
        loss = script.compute_loss(step)
        loss.backward()
        script.update()
        total, worst, wish = loss.detach().clone(), loss.detach().clone(), [(step, script.rank)]
        dist.all_reduce(total)
        dist.all_reduce(worst, dist.ReduceOp.MAX)
        dist.broadcast_object_list(wish)
        dist.barrier()
        scheduler.step(total + worst)
        if wish == [(9, 0)]:
            break
    assert step == 9


def epochs(script):
    rows = torch.randn(120, 16, generator=torch.Generator().manual_seed(0))
    sampler = DistributedSampler(rows)
    loader = DataLoader(TensorDataset(rows), 6, sampler=sampler)
    script.attach()
    for epoch in range(2) if script.under_ddp else script.run.epochs(2):
        sampler.set_epoch(epoch)
        for (batch,) in loader if script.under_ddp else script.run.batches(loader):
            (script.model(batch) - batch.sin()).square().mean().backward()
            script.update()


HABITS = {
    habit.__name__: habit
    for habit in (
        epochs,
        master_weights,
        clipping_beyond_the_optimizer,
        torchscript,
        teacher_copied_after_attach,
        logging_between_batches_at_one_rank,
        flag_in_place_of_no_sync,
        skip_batch,
        rarely_used_layer,
        optimizer_in_another_order,
        reentrant_checkpoint,
        loss_scale_with_an_overflow_at_one_rank,
        unequal_tokens,
        closure,
        compiled_update,
        decisions_by_collectives,
    )
}
HABITS["no_backward_pass"] = lambda script: skip_batch(script, remedy=False)
HABITS["continue"] = lambda script: skip_batch(script, remedy=False, continues=True)


def flatten(net):
    return nn.utils.parameters_to_vector(net.parameters()).tolist()


# Plain DDP can deadlock if it is freed after its group: it holds the GIL, and waits for a thread of gloo.
KEPT_SCRIPTS = []


def follow_habit(rank, habit, under_ddp):
    script = Script(rank, under_ddp)
    KEPT_SCRIPTS.append(script)
    HABITS[habit](script)
    weights = flatten(script.net)
    dist.destroy_process_group()
    return weights


def compare(launcher, script, sizes, options):
    launcher.is_torchrun = True
    expected, *_ = run_machines(launcher, script, sizes, options | {"under_ddp": True})
    launcher.renew_store()
    return expected, run_machines(launcher, script, sizes, options | {"under_ddp": False})


MAIN_CASES = [("epochs", (2, 2)), ("master_weights", (2, 2)), ("skip_batch", (1, 1))]
CASES = [
    pytest.param(habit, sizes, marks=() if (habit, sizes) in MAIN_CASES else pytest.mark.slow)
    for index, habit in enumerate(HABITS)
    for sizes in ((1, 1), (2, 2) if index < 2 else (2, 1))
]


@pytest.mark.parametrize(("habit", "sizes"), CASES, ids=str)
def test_a_script_has_the_weights_of_ddp(habit, sizes):
    expected, results = direct(compare, follow_habit, sizes, {"habit": habit})
    assert all(weights == results[0] for weights in results)
    assert results[0] == pytest.approx(expected, abs=ROUNDING)


def train_in_turn(rank, under_ddp):
    script = Script(rank, under_ddp)
    torch.manual_seed(0)
    nets = [nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 64)) for _ in range(2)]
    models = [DistributedDataParallel(net) for net in nets]
    optimizers = [torch.optim.AdamW(net.parameters(), 3e-3) for net in nets]
    steps = range(60)
    if under_ddp:
        for model, optimizer in zip(models, optimizers, strict=True):
            dance.ddp.attach(model, "lowrank:bits=0.25", optimizer=optimizer)
    else:
        steps = dance.attach(models, optimizers, members=script.members, codec="lowrank:bits=0.25").steps(60)
    target = torch.randn(64, 64) / 8
    torch.manual_seed(rank)
    losses = []
    for _ in steps:
        for model, optimizer in zip(models, optimizers, strict=True):
            rows = torch.randn(32, 64)
            losses.append((model(rows) - (rows @ target).tanh()).square().mean())
            losses[-1].backward()
            optimizer.step()
            optimizer.zero_grad()
    return sum(losses[-20:]).item()


@pytest.mark.slow
def test_two_models_in_turn_learn_as_under_the_ddp_hook():
    expected, (loss, _) = direct(compare, train_in_turn, (1, 1), {})
    assert loss == pytest.approx(expected, rel=0.1)  # the runs draw other rounding noise


def drift_near_the_end(rank, deviant):
    script = Script(rank, under_ddp=False, codec="lowrank:bits=1,wait=0.25")
    for step in script.attach():
        script.compute_loss(step).backward()
        script.update()
        if (rank, step) == (deviant, STEPS - 1):
            script.net.first.weight.data.clamp_(-0.1, 0.1)
    return flatten(script.net)


@pytest.mark.slow
@pytest.mark.parametrize("deviant", [1, 2])
def test_no_run_ends_with_unequal_weights(deviant):
    first, second, third = direct(run_machines, drift_near_the_end, (2, 1), {"deviant": deviant})
    assert first == second == third


def validate_with_batch_norm(rank):
    script = Script(rank, under_ddp=False)
    script.net.first = nn.Sequential(nn.BatchNorm1d(16), script.net.first)
    losses = []
    for step in script.attach():
        script.compute_loss(step).backward()
        script.update()
        with torch.no_grad():
            losses.append(script.model.eval()(torch.ones(2, 16)).sum().item())
        script.model.train()
    return losses


@pytest.mark.slow
def test_all_ranks_evaluate_with_equal_buffers_after_each_step():
    first, second, third = direct(run_machines, validate_with_batch_norm, (2, 1), {})
    assert first == second == third


def resume_before_attach(rank):
    """Only the second machine has the checkpoint of epoch 3."""
    script = Script(rank, under_ddp=False)
    saved = flatten(script.net)
    script.attach()
    return saved, list(script.run.epochs(3 * rank, 4)), flatten(script.net)


@pytest.mark.slow
def test_the_latest_checkpoint_wins_although_it_was_loaded_before_attach():
    first, second = direct(run_machines, resume_before_attach, (1, 1), {})
    assert first[1:] == second[1:] == ([3], second[0])


def log_alone(rank, culprit):
    script = Script(rank, under_ddp=False)
    try:
        for step in script.attach():
            script.compute_loss(step).backward()
            script.update()
            if (rank, step) == (culprit, 4):
                script.run.mean(1.0)
    except ValueError as error:
        return str(error)
    return script.run.step


@pytest.mark.slow
@pytest.mark.parametrize("culprit", [0, 1])
def test_a_collective_at_one_machine_ends_only_that_one(culprit):
    results = direct(run_machines, log_alone, (1, 1), {"culprit": culprit})
    assert "call these at all ranks" in results[culprit]
    assert results[1 - culprit] == STEPS


def refuse(rank):
    script = Script(rank, under_ddp=False)
    values = torch.zeros(2)
    with pytest.raises(ValueError, match="remove init_process_group"):
        dance.Members.per_machine()
    with pytest.raises(ValueError, match="no connections for send"):
        dist.recv(values)
    with pytest.raises(ValueError, match="remove static_graph"):
        script.attach(static_graph=True)
    script.attach()
    run = script.run
    loader = DataLoader(range(8))
    for action, remedy in [
        (lambda: script.compute_loss(0).backward(), r"run\.steps\(total\)"),
        (lambda: run.mean(torch.zeros(1 << 19)), "reduce metrics"),
        (lambda: run.register(best=1.0), "into a dict"),
        (lambda: list(run.batches(loader)), r"run\.epochs"),
        (lambda: [list(run.batches(loader)) for _ in run.epochs(1)], "use it only for training"),
    ]:
        with pytest.raises(ValueError, match=remedy):
            action()
    with run.no_sync():
        script.compute_loss(0).backward()


def test_what_cannot_work_names_its_remedy():
    direct(run_machines, refuse, (1,), {})


def follow_plain_habit(rank, habit, under_ddp):
    """Runs a habit under `dance.synchronous.attach`, and returns the weights."""

    def attach(params=None, **_):
        script.model = script.net
        script.optimizer = torch.optim.SGD(script.net.parameters() if params is None else params, 0.5, 0.5)
        script.run = dance.synchronous.attach(
            script.net, script.optimizer, members=script.members, codec="none"
        )
        return script.run.steps(STEPS)

    script = Script(rank, under_ddp)
    KEPT_SCRIPTS.append(script)
    if not under_ddp:
        script.attach = attach
    HABITS[habit](script)
    dist.destroy_process_group()
    return flatten(script.net)


@pytest.mark.slow
@pytest.mark.parametrize(
    "habit",
    [
        "master_weights",
        "no_backward_pass",
        "torchscript",
        "clipping_beyond_the_optimizer",
        "optimizer_in_another_order",
        "continue",
        "decisions_by_collectives",
        "teacher_copied_after_attach",
    ],
)
def test_the_run_of_a_plain_model_has_the_weights_of_ddp_too(habit):
    expected, (first, second) = direct(compare, follow_plain_habit, (1, 1), {"habit": habit})
    assert first == second
    assert first == pytest.approx(expected, abs=ROUNDING)
