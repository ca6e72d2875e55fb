"""`AllSitesNorm` against plain BatchNorm on the joined batch.

If weights and batches stay the same, the offsets converge to the exact ones. So the oracle is the same for
both modes. The summary is float32, which bounds the accuracy of offsets in a float64 network.
"""

from __future__ import annotations

import copy
import functools
import gc
import io
import pickle
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import run_ranks
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812
from torch.utils.checkpoint import checkpoint

from dance.batch_norm import AllSitesNorm, find_layers_before_head, offset

SIZES = (2, 3, 5)
SHARES = [size / sum(SIZES) for size in SIZES]
FLOAT32 = {"rtol": 1e-4, "atol": 1e-5}  # some hundred roundings of float32, in values near 1


class Activated(nn.BatchNorm2d):
    """Calls the function itself, as the layers of timm do."""

    def forward(self, batch: Tensor) -> Tensor:
        statistics = self.running_mean, self.running_var
        return F.batch_norm(batch, *statistics, weight=self.weight, bias=self.bias, training=True).tanh()


class Functional(nn.Module):
    """Is no subclass of torch's layers, like those of BigGAN."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.register_buffer("spread", torch.ones(channels))
        self.register_buffer("centre", torch.zeros(channels))

    def forward(self, batch: Tensor) -> Tensor:
        return F.batch_norm(batch, self.centre, self.spread, None, None, self.training)


class PerSample(Functional):
    """Makes an instance norm of the same function, like the AdaIN of MUNIT."""

    def forward(self, batch: Tensor) -> Tensor:
        statistics = self.centre.repeat(len(batch)), self.spread.repeat(len(batch))
        return F.batch_norm(batch.flatten(0, 1)[None], *statistics, training=True).view_as(batch)


def make_network(norm: Callable[[int], nn.Module] = nn.BatchNorm2d) -> nn.Sequential:
    torch.manual_seed(0)
    layers = [nn.Conv2d(2, 3, 1), norm(3), nn.Tanh(), nn.Flatten(), nn.Linear(12, 4), nn.BatchNorm1d(4)]
    network = nn.Sequential(*layers, nn.Tanh(), nn.Linear(4, 1)).double()
    for parameter in network.parameters():
        parameter.data.add_(0.3 * torch.randn_like(parameter))
    return network


def make_batches(sizes: Sequence[int] = SIZES) -> list[Tensor]:
    torch.manual_seed(1)
    return [(1 + site) * torch.randn(size, 2, 2, 2).double() + site for site, size in enumerate(sizes)]


def plain_loss(network: Any, batch: Tensor) -> Tensor:
    return F.softplus(network(batch)).mean()


def two_calls_in_a_line(network: Any, batch: Tensor) -> Tensor:
    return F.softplus(-network(batch)).mean() + F.softplus(network(batch.sin())).mean()


def penalized_loss(network: Any, batch: Tensor) -> Tensor:
    batch = batch.clone().requires_grad_()
    scores = network(batch)
    (slopes,) = torch.autograd.grad(scores.sum(), batch, create_graph=True)
    return F.softplus(scores).mean() + slopes.square().sum() / len(batch)


def checkpointed_loss(network: Any, batch: Tensor) -> Tensor:
    return two_calls_in_a_line(lambda rows: checkpoint(network, rows, use_reentrant=False), batch)


def reentrant_loss(network: Any, batch: Tensor) -> Tensor:
    batch = batch.clone().requires_grad_()
    return two_calls_in_a_line(lambda rows: checkpoint(network, rows, use_reentrant=True), batch)


LOSSES = [plain_loss, two_calls_in_a_line, penalized_loss, checkpointed_loss, reentrant_loss]


def compute_gradient(network: nn.Module, loss: Any, batch: Tensor) -> Tensor:
    network.zero_grad()
    loss(network, batch).backward()
    return torch.cat([parameter.grad.flatten() for parameter in network.parameters()])


def script(function: Any, *args: Any) -> Any:
    """Attaches and trains, so the lines of a test are no part of a call's place."""
    return function(*args)


class Sites:
    """Copies of a network in one process, whose rounds are weighted means."""

    def __init__(self, network: nn.Module, shares: Sequence[float] = SHARES) -> None:
        self.shares = shares
        self.networks = [copy.deepcopy(network) for _ in shares]
        self.norms = [script(AllSitesNorm, [network]) for network in self.networks]

    def average(self, values: Sequence[Tensor]) -> Tensor:
        return sum(share * value for share, value in zip(self.shares, values, strict=True))

    def step(self, loss: Any, batches: Sequence[Tensor]) -> Tensor:
        pairs = zip(self.networks, batches, strict=True)
        gradient = self.average([script(compute_gradient, network, loss, batch) for network, batch in pairs])
        for norm in self.norms:
            norm.end_step()
        return gradient

    def share(self) -> None:
        mean = self.average([norm.summarize() for norm in self.norms])
        for norm in self.norms:
            norm.update(mean)

    def settle(self, loss: Any, batches: Sequence[Tensor], steps: int = 14) -> Tensor:
        for _ in range(steps):
            gradient = self.step(loss, batches)
            self.share()
        return gradient


@pytest.fixture
def no_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each round then makes one more pair of a pass exact."""
    monkeypatch.setattr(offset, "_RATE", 1.0)


@pytest.mark.parametrize("loss", LOSSES)
def test_offsets_settle_at_the_gradient_of_the_joined_batch(loss: Any, no_memory: None) -> None:
    expected = compute_gradient(make_network(), loss, torch.cat(make_batches()))
    sites = Sites(make_network())
    assert not torch.allclose(sites.step(loss, make_batches()), expected, atol=1e-2)
    torch.testing.assert_close(sites.settle(loss, make_batches()), expected, **FLOAT32)


@pytest.mark.parametrize(
    "norm",
    [
        Activated,
        Functional,
        PerSample,
        lambda channels: nn.BatchNorm2d(channels, affine=False),
        lambda channels: nn.BatchNorm2d(channels, track_running_stats=False),
        lambda channels: nn.BatchNorm2d(channels, momentum=None),
    ],
)
def test_kinds_of_layers(norm: Any, no_memory: None) -> None:
    expected = compute_gradient(make_network(norm), plain_loss, torch.cat(make_batches()))
    torch.testing.assert_close(
        Sites(make_network(norm)).settle(plain_loss, make_batches()), expected, **FLOAT32
    )


@pytest.mark.parametrize(("norm", "sizes"), [(nn.BatchNorm2d, [1, 3]), (PerSample, [1, 1, 2])])
def test_a_site_with_one_sample(norm: Any, sizes: list[int], no_memory: None) -> None:
    batches = make_batches(sizes)
    expected = compute_gradient(make_network(norm), plain_loss, torch.cat(batches))
    found = Sites(make_network(norm), [size / sum(sizes) for size in sizes]).settle(plain_loss, batches)
    torch.testing.assert_close(found, expected, **FLOAT32)


@pytest.mark.parametrize("loss", LOSSES)
def test_one_site_has_plain_batch_norm(loss: Any) -> None:
    plain = make_network()
    sites = Sites(plain, [1.0])
    for step in range(4):
        batch = torch.randn(6, 2, 2, 2).double() + step
        torch.testing.assert_close(sites.step(loss, [batch]), compute_gradient(plain, loss, batch))
        sites.share()
    torch.testing.assert_close(sites.networks[0].state_dict(), plain.state_dict(), **FLOAT32)


def run_exactly(rank: int) -> None:
    def add_up(values: Tensor) -> Tensor:
        dist.all_reduce(values)
        return values

    for sizes in (SIZES, (1, 1, 4)):
        for loss in LOSSES:
            plain, network, batches = make_network(), make_network(), make_batches(sizes)
            norm = AllSitesNorm([network], exact=[network[1], network[5]], add_up=add_up)
            norm.set_share(sizes[rank])
            found = add_up(compute_gradient(network, loss, batches[rank]) * sizes[rank] / sum(sizes))
            torch.testing.assert_close(found, compute_gradient(plain, loss, torch.cat(batches)))
            if loss not in (checkpointed_loss, reentrant_loss):
                torch.testing.assert_close(network.state_dict(), plain.state_dict())
            if rank == 0:  # samples that only one site draws
                with torch.no_grad():
                    network(batches[2])


@pytest.mark.processes
def test_exact_layers_equal_the_joined_batch_at_once() -> None:
    run_ranks(run_exactly, 3)


def test_running_statistics_become_those_of_all_data() -> None:
    batches = [batch.flatten(1) for batch in make_batches([200, 300, 500])]
    sites = Sites(nn.BatchNorm1d(8, momentum=0.5).double())
    sites.settle(plain_loss, batches, steps=30)
    variance, mean = torch.var_mean(torch.cat(batches), 0)
    for layer in sites.networks:
        assert torch.equal(layer.running_var, sites.networks[0].running_var)
        torch.testing.assert_close(layer.running_mean, mean, **FLOAT32)
        torch.testing.assert_close(layer.running_var, variance, rtol=1 / 199, atol=0)  # Bessel's factors


def test_calls_keep_their_offsets_if_others_come_and_go(no_memory: None) -> None:
    """A lazy call comes first in some steps, and one site draws samples."""
    sites = Sites(make_network())
    for step in range(24):
        for network, batch in zip(sites.networks, make_batches(), strict=True):
            if step % 4 == 0:
                network(-3 * batch).sum().backward()
            if network is sites.networks[0]:
                with torch.no_grad():
                    network(batch + 7)
        found = sites.step(plain_loss, make_batches())
        sites.share()
    expected = compute_gradient(make_network(), plain_loss, torch.cat(make_batches()))
    torch.testing.assert_close(found, expected, **FLOAT32)


def test_a_loop_has_at_most_six_entries_and_frozen_layers_have_none() -> None:
    sites = Sites(make_network(), [1.0])
    (network,), (norm,) = sites.networks, sites.norms
    frozen = copy.deepcopy(network[1].eval().state_dict())
    for _ in range(3):
        for _ in range(20):
            plain_loss(network, make_batches()[2]).backward()
        norm.end_step()
        sites.share()
    assert norm.numel == 1 + (1 + 6 * 2) * (1 + 2 * 4)  # running statistics; moments and sums of each call
    torch.testing.assert_close(network[1].state_dict(), frozen, rtol=0, atol=0)


def test_an_overflow_leaves_no_trace(no_memory: None) -> None:
    sites = Sites(make_network())
    scale = 1.0

    def scaled_loss(network: Any, batch: Tensor) -> Tensor:
        return scale * plain_loss(network, batch)

    expected = sites.settle(scaled_loss, make_batches())
    scale = torch.inf
    sites.settle(scaled_loss, make_batches(), steps=1)
    sites.settle(scaled_loss, [*make_batches()[:2], torch.inf * make_batches()[2]], steps=1)
    scale = 1.0
    torch.testing.assert_close(sites.settle(scaled_loss, make_batches(), steps=1), expected, **FLOAT32)
    assert all(buffer.isfinite().all() for buffer in sites.networks[0].buffers())


def test_loss_scales_may_differ_by_site_and_step(no_memory: None) -> None:
    sites = Sites(make_network())
    scalers = []

    def scaled_loss(network: Any, batch: Tensor) -> Tensor:
        scalers.append(torch.amp.GradScaler("cpu", init_scale=2.0 ** (len(scalers) % 7)))
        return scalers[-1].scale(plain_loss(network, batch))

    sites.settle(scaled_loss, make_batches())
    pairs = zip(sites.networks, scalers[-3:], strict=True)
    found = sites.average([network[0].weight.grad / scaler.get_scale() for network, scaler in pairs])
    expected = compute_gradient(make_network(), plain_loss, torch.cat(make_batches()))
    torch.testing.assert_close(found.flatten(), expected[: found.numel()], **FLOAT32)


def test_the_scaler_is_wrapped_only_while_a_layer_sees_all_sites() -> None:
    def is_wrapped() -> bool:
        return hasattr(torch.amp.GradScaler.scale, "__wrapped__")

    gc.collect()  # the layers of other tests
    network = make_network()
    AllSitesNorm([network])
    first, second = AllSitesNorm([network]), AllSitesNorm([make_network()])
    first.remove()
    assert is_wrapped()
    second.set_active(False)
    assert not is_wrapped()
    second.set_active(True)
    assert is_wrapped()
    second.remove()
    assert not is_wrapped()


def test_another_wrapper_of_the_scaler_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    gc.collect()
    norm = AllSitesNorm([make_network()])
    other = functools.partialmethod(torch.amp.GradScaler.scale)
    monkeypatch.setattr(torch.amp.GradScaler, "scale", other)
    norm.remove()
    assert vars(torch.amp.GradScaler)["scale"] is other
    assert torch.amp.GradScaler("cpu", init_scale=4.0).scale(torch.ones(())) == 4


def test_the_script_may_change_its_gradients(no_memory: None) -> None:
    sites = Sites(make_network())
    for _ in range(14):
        found = sites.step(plain_loss, make_batches())
        for network in sites.networks:
            network.zero_grad(set_to_none=False)
        sites.share()
    expected = compute_gradient(make_network(), plain_loss, torch.cat(make_batches()))
    torch.testing.assert_close(found, expected, **FLOAT32)


def test_running_statistics_follow_each_batch_size() -> None:
    plain = nn.BatchNorm1d(8).double()
    sites = Sites(plain, [1.0])
    sites.settle(plain_loss, [make_batches()[2].flatten(1)], steps=3)
    plain.load_state_dict(sites.networks[0].state_dict())
    for size in (5, 2, 5, 3):
        batch = torch.randn(size, 8).double()
        sites.step(plain_loss, [batch])
        plain(batch)
    torch.testing.assert_close(sites.networks[0].state_dict(), plain.state_dict(), **FLOAT32)


def test_a_second_run_takes_the_layers_over(no_memory: None) -> None:
    sites = Sites(make_network())
    earlier_norms = sites.norms
    sites.norms = [script(AllSitesNorm, [network]) for network in sites.networks]
    earlier_norms[0].remove()
    expected = compute_gradient(make_network(), plain_loss, torch.cat(make_batches()))
    torch.testing.assert_close(sites.settle(plain_loss, make_batches()), expected, **FLOAT32)


@pytest.mark.parametrize("loss", [plain_loss, two_calls_in_a_line])
@pytest.mark.parametrize("weights", [torch.float32, torch.bfloat16])
def test_bfloat16(loss: Any, weights: torch.dtype, no_memory: None) -> None:
    layer = nn.BatchNorm2d(2).to(weights)
    batches = [batch.bfloat16() for batch in make_batches()]
    expected = compute_gradient(nn.BatchNorm2d(2), loss, torch.cat(batches).float())
    sites = Sites(layer)
    with torch.autocast("cpu"):
        found = sites.settle(loss, batches)
        assert sites.networks[0](batches[0]).dtype == torch.bfloat16
    torch.testing.assert_close(found.float(), expected, rtol=0, atol=4 * 2**-8)


def test_a_saved_site_continues_exactly_even_within_a_round() -> None:
    def finish(sites: Sites, mean: Tensor) -> Tensor:
        for norm in sites.norms:
            norm.update(mean)
        return sites.settle(penalized_loss, make_batches(), steps=2)

    first, second = Sites(make_network()), Sites(make_network())
    first.settle(penalized_loss, make_batches(), steps=3)
    mean = first.average([norm.summarize() for norm in first.norms])
    first.step(penalized_loss, make_batches())
    for saved, loaded in zip(first.norms + first.networks, second.norms + second.networks, strict=True):
        file = io.BytesIO()
        torch.save(saved.state_dict(), file)
        loaded.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert torch.equal(finish(first, mean), finish(second, mean))


def test_a_newcomer_takes_part_with_the_shared_state(no_memory: None) -> None:
    sites = Sites(make_network())
    expected = sites.settle(plain_loss, make_batches())
    sites.networks[1] = make_network()
    sites.norms[1] = script(AllSitesNorm, [sites.networks[1]])
    sites.norms[1].load_shared_state(sites.norms[0].shared_state())
    torch.testing.assert_close(sites.settle(plain_loss, make_batches()), expected, **FLOAT32)


def test_copies_evaluation_and_removed_layers_are_plain() -> None:
    sites = Sites(make_network())
    sites.settle(plain_loss, make_batches(), steps=3)
    network, plain, batch = sites.networks[0], make_network(), make_batches()[2]
    plain.load_state_dict(network.state_dict())
    assert torch.equal(network.eval()(batch), plain.eval()(batch))
    assert b"dance" not in pickle.dumps(network)
    for other in (copy.deepcopy(network), pickle.loads(pickle.dumps(network))):
        assert torch.equal(other.train()(batch), plain.train()(batch))
    sites.norms[0].remove()
    assert torch.equal(network.train()(batch), plain(batch))


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_export() -> None:
    sites = Sites(make_network())
    sites.settle(plain_loss, make_batches(), steps=3)
    network, batch = sites.networks[0].eval(), make_batches()[2]
    others = [torch.export.export(network, (batch,)).module()]
    if hasattr(torch.jit, "script"):  # torch 2.16 has no TorchScript
        others += [torch.jit.trace(network, batch), torch.jit.script(network)]
    for other in others:
        torch.testing.assert_close(other(batch), network(batch))


def test_layers_before_a_head() -> None:
    early, late = nn.BatchNorm1d(8), nn.BatchNorm1d(4)
    mlp = nn.Sequential(nn.Linear(2, 8), early, nn.Linear(8, 4), late, nn.ReLU(), nn.Linear(4, 1))
    assert find_layers_before_head(mlp) == [late]
    assert find_layers_before_head(nn.Sequential(nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(4, 1))) == []
