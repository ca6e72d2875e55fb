"""Generators with the habits of real ones get the gradients of plain autograd, also under `recompute`."""

import logging
import weakref
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from own_gans import adams, descend, mlp
from processes import run_ranks
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.checkpoint import checkpoint

from dance.gan import attach
from dance.gan.attached.ac_gan import memory

pytestmark = pytest.mark.processes
LAG, STEPS, RATE = 2, 8, 0.125


class Habits(nn.Module):
    def __init__(self, habit):
        super().__init__()
        self.habit = habit
        self.first, self.last = nn.Linear(4, 8), mlp(8, 8, 3)
        self.register_buffer("gain", torch.ones(8))
        self.calls = 0
        if habit == "view of a buffer":
            self.part = self.gain[:2]
        if habit == "spectral norm":
            nn.utils.spectral_norm(self.first)

    def forward(self, noise):
        if self.habit == "state":
            self.calls += 1
            self.gain.data.mul_(0.9)
            noise = noise.mul_(2) / self.calls
        if self.habit == "new buffer":
            self.gain = 0.9 * self.gain
        gain = self.gain
        if self.habit == "view of a buffer":
            self.part.mul_(0.9)
            gain = gain.clone()
        hidden = self.first(noise) * gain
        if self.habit == "noise":
            hidden = nn.functional.dropout(hidden) * np.random.rand()  # noqa: NPY002
        if "checkpoint" in self.habit:
            return checkpoint(self.last, hidden, use_reentrant="reentrant" in self.habit)
        return self.last(hidden)


def prepare(habit):
    torch.manual_seed(0)
    np.random.seed(0)  # noqa: NPY002
    return Habits(habit), nn.Linear(1, 1), torch.randn(6 * STEPS - 2, 4).split(6)


def penalize(g):
    noise = torch.ones(2, 4, requires_grad=True)
    return torch.autograd.grad(g(noise).sum(), noise, create_graph=True)[0].square().sum()


def train_plainly(habit):
    g, _, batches = prepare(habit)
    velocity = [torch.zeros_like(weight) for weight in g.parameters()]
    grads = []
    for step in range(STEPS):
        for noise in batches[step + len(grads) : step + LAG + 1]:
            weights = [weight.detach().clone() for weight in g.parameters()]
            for weight, change in zip(g.parameters(), velocity, strict=True):
                weight.data.add_(change, alpha=len(grads))
            with torch.autocast("cpu", enabled="autocast" in habit):
                fake = g(noise)
            g.zero_grad()
            fake.float().square().mean().backward()
            grads.append([weight.grad for weight in g.parameters()])
            for weight, values in zip(g.parameters(), weights, strict=True):
                weight.data.copy_(values)
        for weight, grad in zip(g.parameters(), grads.pop(0), strict=True):
            weight.grad = grad
        if habit == "penalty" and step % 3 == 0:
            penalize(g).backward()
        for weight, change in zip(g.parameters(), velocity, strict=True):
            before = weight.data.clone()
            change.copy_(weight.data.sub_(weight.grad, alpha=RATE) - before)
    return g.state_dict()


def train_attached(rank, habit, recompute):
    g, d, batches = prepare(habit)
    if habit == "compiled":
        g.compile(backend="aot_eager")
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), RATE) for network in (g, d))
    gan = attach(
        g, d, g_sgd, d_sgd, method="ac-gan", pipeline=LAG, codec="none", recompute=recompute, share_data=True
    )
    if habit == "penalty":
        gan.add_generator_loss(lambda step: None if step % 3 else penalize(g))
    autocast = torch.bfloat16 if "autocast" in habit else None
    for _, fake in gan.samples(batches if rank else None, torch.clone, autocast=autocast):
        descend(g_sgd, fake.float().square().mean())
    gan.close()
    return None if rank else g.state_dict()


@pytest.mark.parametrize("recompute", [False, True])
@pytest.mark.parametrize(
    "habit",
    [
        "state",
        "new buffer",
        "view of a buffer",
        "noise",
        "spectral norm",
        "checkpoint under autocast",
        "reentrant checkpoint",
        "compiled",
        "penalty",
    ],
)
def test_the_weights_and_buffers_are_those_of_plain_autograd(habit, recompute):
    state, _ = run_ranks(train_attached, 2, habit, recompute)
    torch.testing.assert_close(state, train_plainly(habit), atol=STEPS * torch.finfo().eps, rtol=0)


class Script:
    def __init__(self, g, d=None, **options):
        self.g, self.d = g, d or nn.Linear(3, 1)
        self.g_adam, self.d_adam = adams(self.g, self.d)
        self.log = mock.patch.object(logging.getLogger("dance.gan"), "warning").start()
        options = {"method": "ac-gan", "pipeline": LAG, "main_has_data": True, "codec": "none", **options}
        self.is_site = options["main_has_data"] or dist.get_rank() > 0
        self.gan = attach(self.g, self.d, self.g_adam, self.d_adam, **options)

    def samples(self, inputs=lambda _: torch.randn(6, 4), loader=range(12)):
        return self.gan.samples(loader if self.is_site else None, inputs)

    def finish(self):
        self.gan.close()
        return str(self.log.call_args_list)


def activations_and_versions(rank):
    """Three sites accumulate. The hook sees the activations that are alive, and the memory of the weights."""
    mock.patch.object(memory, "_read_free_nbytes", return_value=0).start()
    for recompute, most in ((False, 3 * 12), (True, 1)):
        g, alive, counts, versions = mlp(4, 8, 3), weakref.WeakSet(), [], []

        def count(layer, inputs, alive=alive, counts=counts, versions=versions):
            alive.add(inputs[0].untyped_storage())
            counts.append(len(alive))
            versions.append(layer.weight.data)

        g[-1].register_forward_pre_hook(count)
        script = Script(g, recompute=recompute)
        for _, fake in script.samples():
            fake.sum().backward()
        assert rank or g[-1].bias.grad.tolist() == pytest.approx([6 * 12] * 3)
        script.g_adam.step()
        script.finish()
        assert rank or (max(counts), len({weight.data_ptr() for weight in versions})) == (most, 1)


def accumulation_with_hidden_state(rank):
    class Scheduled(nn.Linear):
        def forward(self, noise):
            self.config.calls += 1
            return super().forward(noise) * max(self.config.calls, 30)

    g = Scheduled(4, 3)
    g.config = SimpleNamespace(calls=0)
    script = Script(g)
    for _ in range(2):
        for _, fake in script.samples(loader=range(6)):
            fake.mean(0).sum().backward()
    expected = sum(max(call, 30) for call in range(1, 37)) / 3
    assert rank or g.bias.grad.tolist() == pytest.approx([expected] * 3)
    script.finish()


def accumulation_with_an_outer_variable(rank):
    class Scheduled(nn.Linear):
        def forward(self, noise):
            return super().forward(noise) * gain

    for free_nbytes in (1 << 50, 0):
        mock.patch.object(memory, "_read_free_nbytes", return_value=free_nbytes).start()
        gain, total = 1, 0
        g = Scheduled(4, 1)
        g.bias.data.fill_(1)
        script = Script(g)
        for _ in range(2):
            for _, fake in script.samples(lambda _: torch.zeros(1, 4), range(6)):
                fake.sum().backward()
                total += fake.item()  # which equals its gradient at the bias
                gain = max(1, script.gan.step - 4)
        if rank == 0:
            assert g.bias.grad.item() == pytest.approx(total)
        assert "computed again" not in script.finish()


def accumulation_with_schedules_at_a_hub_without_data(rank):
    """One gain follows `gan.step`, and a hook of the optimizer raises the other."""

    class Scheduled(nn.Linear):
        def forward(self, noise):
            return super().forward(noise) * (1 + script.gan.step) * gain

    def record_update(*_):
        nonlocal gain
        gain += 1
        grads.append(g.bias.grad.item())

    gain, grads, samples = 1, [], []
    g = Scheduled(4, 1)
    g.bias.data.fill_(1)
    script = Script(g, main_has_data=False)
    script.g_adam.param_groups[0]["lr"] = 0.0
    script.g_adam.register_step_post_hook(record_update)
    count_passes = mock.patch.object(nn.functional, "linear", wraps=nn.functional.linear)
    with count_passes as linear:
        for batch, fake in script.samples(lambda _: torch.zeros(1, 4)):
            fake.sum().backward()
            samples.append(fake.item())  # which equals its gradient at the bias
            if batch % 6 == 5:
                script.g_adam.step()
                script.g_adam.zero_grad()
    assert "computed again" not in script.finish()
    sums = torch.tensor(samples).view(2, 6).sum(1) if rank else torch.zeros(2)
    dist.all_reduce(sums)
    if rank == 0:
        assert linear.call_count == 2 * 12
        assert grads == pytest.approx((sums / 2).tolist())


def a_hook_gets_the_mean_gradient(rank):
    for has_buffers, recompute in ((False, False), (True, False), (False, True)):
        g, grads, totals = nn.Linear(4, 1), [], []
        if has_buffers:
            nn.utils.parametrizations.spectral_norm(g)
        script = Script(g, main_has_data=False, recompute=recompute)
        if rank == 0:
            g.bias.register_hook(lambda grad, grads=grads: grads.append(grad.item()))
            g.bias.register_hook(lambda grad: grad.clamp(max=1))
            g.bias.register_post_accumulate_grad_hook(lambda x, totals=totals: totals.append(x.grad.item()))
        for batch, fake in script.samples():
            (rank * fake.mean()).backward()
            if batch % 2:
                script.g_adam.step()
                script.g_adam.zero_grad()
        script.finish()
        assert rank or grads == pytest.approx([(1 + 2) / 2] * 12)
        assert rank or totals == [1, 2] * 6


def a_break_keeps_the_look_ahead(rank):
    """Each update adds 1 to the bias, so samples that look ahead equal the number of updates before them."""
    g = nn.Linear(1, 1)
    g.bias.data.zero_()
    script = Script(g)
    script.g_adam.param_groups[0]["lr"] = 1.0
    for epoch in range(3):
        for batch, fake in script.samples(lambda _: torch.zeros(1, 1)):
            assert epoch == 0 or fake.item() == pytest.approx(6 * epoch + batch, abs=0.01)
            descend(script.g_adam, -fake.sum())
            if batch == 5:
                break
    script.finish()


def zeroed_gradients_outlast_the_loop(rank):
    script = Script(nn.Linear(4, 3))
    for _, fake in script.samples():
        fake.sum().backward()
        script.g_adam.step()
        script.g_adam.zero_grad(set_to_none=False)
    assert rank or script.g.bias.grad.tolist() == [0, 0, 0]
    script.finish()


def noise_is_normalized_jointly_under_any_setting(rank):
    """Each site has one class, which a pass of its own would normalize away."""
    script = Script(nn.BatchNorm1d(1), batch_norm="local")
    for _, fake in script.samples(lambda _: torch.full((2, 1), float(rank)), range(3)):
        assert fake.mean().item() == pytest.approx((rank - 1) / (2 / 3) ** 0.5, abs=1e-4)
    script.finish()


def accumulation_with_a_scaler(rank):
    script, grads = Script(nn.Linear(4, 3)), []
    script.g_adam.register_step_pre_hook(lambda *_: grads.append(script.g.bias.grad[0].item()))
    scaler = torch.amp.GradScaler("cpu", growth_interval=1)
    for batch, fake in script.samples():
        scaler.scale(fake.mean(0).sum() * (torch.inf if batch == 4 else batch)).backward()
        if batch % 3 == 2:
            scaler.step(script.g_adam)
            scaler.update()
            script.g_adam.zero_grad()
    script.finish()
    assert rank or script.g.bias.grad is None
    assert rank or grads == pytest.approx([0 + 1 + 2, 6 + 7 + 8, 9 + 10 + 11])


def uneven_accumulation(rank):
    """Each site has a column of the gradient, and its own loss scale. Site 1 skips the first two batches."""
    script, grads = Script(nn.Linear(4, 3)), []
    script.g_adam.register_step_pre_hook(lambda *_: grads.extend(script.g.bias.grad.tolist()))
    scaler = torch.amp.GradScaler("cpu", 4.0 ** (rank + 1))
    for batches in (range(7), range(7, 12)):
        for batch, fake in script.samples(loader=batches):
            if rank != 1 or batch % 4 >= 2:
                scaler.scale(3 * fake[:, rank].mean()).backward()
            if batch % 4 == 3:
                scaler.step(script.g_adam)
                scaler.update()
                script.g_adam.zero_grad()
    script.finish()
    assert rank or grads == pytest.approx([4, 2, 4] * 3)


def steps_after_each_loop(rank):
    for main_has_data in (False, True):
        script, grads = Script(nn.Linear(4, 3), main_has_data=main_has_data), []
        script.g_adam.register_step_pre_hook(
            lambda *_, g=script.g, grads=grads: grads.append(g.bias.grad[0].item())
        )
        for _ in range(2):
            for batch, fake in script.samples(loader=range(5)):
                (batch * fake.mean(0).sum()).backward()
                if batch == 2:
                    script.g_adam.step()
                    script.g_adam.zero_grad()
            script.g_adam.step()
            script.g_adam.zero_grad()
        script.finish()
        assert rank or grads == pytest.approx([0 + 1 + 2, 3 + 4] * 2)


def sums_and_means_keep_their_size(rank):
    class WithLosses(nn.BatchNorm1d):
        def forward(self, rows):
            squares = super().forward(rows).square()
            return squares.sum(), squares.mean()

    script = Script(WithLosses(4))
    for _, (total, mean) in script.samples():
        assert (total.item(), mean.item()) == pytest.approx((6 * 4, 1), rel=1e-3)
    script.finish()
    assert rank or script.g.num_batches_tracked == 12


def a_compiled_generator_needs_no_pipeline(rank):
    script = Script(torch.compile(mlp(4, 8, 8, 3), backend="aot_eager"), pipeline=None)
    for rows, fake in script.samples(lambda rows: torch.randn(rows, 4), [6, 6, 3, 6]):
        descend(script.g_adam, fake.sum() / rows)
    assert "without some feedback" not in script.finish()
    assert rank or list(script.g.parameters())[-1].grad.tolist() == pytest.approx([1] * 3)


def writes_to_weights(rank):
    g = mlp(4, 8, 3)
    g[0].register_forward_pre_hook(
        torch.no_grad()(lambda layer, _: (layer.weight.clamp_(-0.01, 0.01), None)[1])
    )
    script = Script(g)
    script.g_adam.param_groups[0]["lr"] = 1e-4
    for _, fake in script.samples():
        descend(script.g_adam, fake.sum())
    assert "without some feedback" not in script.finish()
    assert rank or g[0].weight.abs().max() < 0.01 + 12e-4


def reused_tensors(rank):
    script, rates = Script(nn.Embedding.from_pretrained(torch.eye(12), freeze=False)), []
    rate = script.g_adam.param_groups[0]["lr"] = torch.zeros(())
    script.g_adam.register_step_pre_hook(lambda adam, *_: rates.append(float(adam.param_groups[0]["lr"])))
    ring, labels = torch.zeros(2, 5, dtype=torch.long), torch.zeros(5, dtype=torch.long)
    for batch, fake in script.samples(labels.copy_, (ring[step % 2].fill_(step) for step in range(12))):
        assert (
            batch.tolist() == script.gan.inputs.tolist() == fake.argmax(1).tolist() == [script.gan.step] * 5
        )
        descend(script.g_adam, fake.sum())
        rate += 2**-10
    assert "reuses a tensor" in script.finish()
    assert rank or rates == [step * 2**-10 for step in range(12)]


def lost_parts_are_named(rank):
    g = mlp(4, 8, 3)
    g[-1].register_forward_pre_hook(lambda layer, inputs: setattr(layer, "penalty", inputs[0].mean()))
    script = Script(g, main_has_data=False)
    for _, fake in script.samples():
        descend(script.g_adam, fake.sum())
    assert ("gan.add_generator_loss" in script.finish()) == (rank == 0)


def a_changed_container_is_refused(rank):
    g = mlp(4, 8, 3)
    g.settings = {"alpha": 0}
    script = Script(g, main_has_data=False)
    for batch, fake in script.samples():
        g.settings["alpha"] = batch + 1
        with pytest.raises(ValueError, match=r"generator\.settings"):
            descend(script.g_adam, fake.sum())
    script.finish()


def what_batch_norm_sees(rank):
    class WithScalar(nn.BatchNorm2d):
        def forward(self, images):
            return super().forward(images), torch.tensor(len(images))

    for setting, rows, seen_rows in (("auto", 2, 6), ("auto", 1, 1), ("all-nodes", 1, 3), ("local", 2, 2)):
        script = Script(WithScalar(1), batch_norm=setting)
        for _, (_, count) in script.samples(lambda _, rows=rows: torch.randn(rows, 1, 4, 4), range(3)):
            assert count == seen_rows
        assert script.finish().count("BatchNorm sees") == (rank == 0)


def one_nan_costs_one_step(rank):
    script = Script(mlp(4, 8, 3), mlp(3, 8, 1, norm=nn.BatchNorm1d), every=160)
    for batch, fake in script.samples():
        descend(script.d_adam, script.d(fake.detach() * (torch.nan if (rank, batch) == (1, 3) else 1)).mean())
        descend(script.g_adam, script.d(fake).square().mean())
    script.finish()
    assert parameters_to_vector(script.d.parameters()).isfinite().all()
    assert rank or script.gan.stats()["step_shares"] == {0: 1, 1: 11 / 12, 2: 1}


def full_memory_holds_the_lag(rank):
    mock.patch("dance.gan.attached.links.controller.choose_lag", return_value=4).start()
    for free_nbytes, lag in ((0, 0), (1 << 50, 4)):
        mock.patch.object(memory, "_read_free_nbytes", return_value=free_nbytes).start()
        script = Script(mlp(4, 8, 3), pipeline="auto")
        assert max(script.gan.stats()["lag"] for _ in script.samples()) == lag
        script.finish()


def short_messages_are_timed(rank):
    script = Script(mlp(4, 8, 16), main_has_data=False)
    for _, fake in script.samples(loader=range(200)):
        descend(script.g_adam, fake.sum())
    script.finish()
    stats = script.gan.stats()
    assert stats["bytes_sent"] < 1024 * stats["messages_sent"]
    assert stats["links"][0 if rank else 1]["mbps"] > 0


def hidden_noise_is_named(rank):
    g, rng = mlp(4, 8, 3), np.random.default_rng(0)
    g[0].register_forward_pre_hook(lambda _, inputs: inputs[0] + rng.normal())
    script = Script(g, recompute=True)
    for _, fake in script.samples():
        descend(script.g_adam, fake.sum())
    assert ("computed again" in script.finish()) == (rank == 0)


@pytest.mark.parametrize(
    "habit",
    [
        activations_and_versions,
        accumulation_with_hidden_state,
        accumulation_with_an_outer_variable,
        accumulation_with_schedules_at_a_hub_without_data,
        a_hook_gets_the_mean_gradient,
        a_break_keeps_the_look_ahead,
        zeroed_gradients_outlast_the_loop,
        noise_is_normalized_jointly_under_any_setting,
        accumulation_with_a_scaler,
        uneven_accumulation,
        steps_after_each_loop,
        sums_and_means_keep_their_size,
        a_compiled_generator_needs_no_pipeline,
        writes_to_weights,
        reused_tensors,
        lost_parts_are_named,
        a_changed_container_is_refused,
        what_batch_norm_sees,
        one_nan_costs_one_step,
        full_memory_holds_the_lag,
        short_messages_are_timed,
        hidden_noise_is_named,
    ],
)
def test_a_habit_works_or_is_named(habit):
    run_ranks(habit, 3)
