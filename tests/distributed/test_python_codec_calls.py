"""A codec in Python between ranks: collectives, DDP, local SGD and gossip, on each transport."""

from __future__ import annotations

import copy
from datetime import timedelta
from functools import partial

import numpy as np
import pytest
import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from processes import HANGS_S, run_once
from python_codecs import Halves, Top
from torch.nn.parallel import DistributedDataParallel

import dance
import dance.distributed as dd
from dance.local_sgd import LocalSGD

pytestmark = pytest.mark.processes
NUMEL = 18_000
OPTIONS = {"codec": Halves(), "min_bytes": 0}


def draw(seed, numel=NUMEL):
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


def rounded(x):
    return x.half().float()


def collectives(rank, world, device, group):
    """Each result has the bits of the same sum in torch, also when a call is repeated."""
    options = OPTIONS | {"group": group}
    sent = torch.stack([rounded(draw(each)) for each in range(world)])
    part = slice(rank * NUMEL // world, (rank + 1) * NUMEL // world)
    for repeat in range(4):
        x = draw(rank).to(device)
        total = x.clone()
        work = dd.all_reduce(total, async_op=True, **options)
        work.wait()
        assert work.stats().codec == "Halves"
        assert work.stats().bytes_sent < 0.52 * work.stats().raw_bytes
        # Each addend is rounded to 11 bits, and the sum once more.
        bound = 2.0**-10 * sent.abs().sum(0) + 1e-6
        assert ((total.cpu() - sent.sum(0)).abs() <= bound).all(), repeat
        gathered = torch.empty(world * NUMEL, device=device)
        dd.all_gather_into_tensor(gathered, total, **options)
        assert torch.equal(gathered.cpu(), rounded(total.cpu()).repeat(world))

        dd.all_gather_into_tensor(gathered, x, **options)
        assert torch.equal(gathered.cpu(), sent.flatten())
        shard = torch.empty(NUMEL // world, device=device)
        dd.reduce_scatter_tensor(shard, x, **options)
        assert ((shard.cpu() - sent.sum(0)[part]).abs() <= bound[part]).all()
        dd.all_to_all_single(total, x, **options)
        peer = (rank + 1) % world
        assert torch.equal(total.cpu().view(world, -1)[peer], sent[peer, part])
        received = [torch.empty_like(x) for _ in range(world - 1)]
        peers = [each for each in range(world) if each != rank]
        dd.neighbor_exchange(received, x, peers, codec=Halves(), group=group)
        assert torch.equal(torch.stack(received).cpu(), sent[peers])
        pair = [torch.ones(NUMEL, device=device), torch.ones(7, dtype=torch.float32, device=device)]
        dd.all_reduce_coalesced(pair, **options)
        assert all((each == world).all() for each in pair)
        dd.broadcast(x, 1, **options)
        assert torch.equal(x.cpu(), sent[1])


def feedback_loses_nothing(rank, world, device, group):
    for dtype, rounding in ((torch.float32, 2.0**-23), (torch.bfloat16, 2.0**-8)):
        feedback = dance.ErrorFeedback(Top(0.1))
        balance = torch.zeros(NUMEL, dtype=torch.float64)
        for step in range(4):
            x = draw(world * step + rank).to(dtype)
            balance += x
            x = x.to(device)
            dd.all_reduce(x, feedback=feedback, key="w", min_bytes=0, group=group)
            assert 0.09 < x.count_nonzero() / NUMEL <= 0.11 * world
            balance -= x.cpu() / world if dtype is torch.float32 else x.cpu().double() / world
            resumed = dance.ErrorFeedback(Top(0.1))
            resumed.load_state_dict(feedback.state_dict())
            feedback = resumed
        balance -= feedback.residual("w").cpu()
        dist.all_reduce(balance)
        assert balance.abs().max() < 4 * 2 * world * 16 * rounding  # in 4 steps, of values below 16


def nan_is_reported_at_all_ranks(rank, world, device, group):
    x = torch.ones(NUMEL)
    x[5] = np.nan if rank == 1 else 1.0
    with pytest.raises(dance.NonFiniteError):
        dd.all_reduce(x.to(device), group=group, **OPTIONS)


def training_follows_float32(rank, world, device, group):
    def train(method, codec, device):
        torch.manual_seed(0)
        model = net = torch.nn.Linear(160, 160, bias=False).to(device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if method == "ddp":
            net = DistributedDataParallel(model, process_group=group)
            dance.ddp.attach(net, codec=codec)
            after_step = dict
        elif method == "local":
            after_step = LocalSGD(model, every=1, codec=codec, group=group).step
        else:
            after_step = dance.ChocoGossip(model, dance.topology.ring(world), codec, 0.9, group).step
        start = copy.deepcopy(model.weight.detach())
        for step in range(4):
            optimizer.zero_grad()
            net(draw(world * step + rank, 640).view(4, 160).to(device)).square().sum().div(160).backward()
            optimizer.step()
            after_step()
        return (model.weight.detach() - start).cpu()

    for method in ("ddp", "local", "gossip"):
        exact, ours = train(method, "none", "cpu"), train(method, "Halves", device)
        # Four roundings to 11 bits, which the steps do not amplify; gossip first rounds the weights.
        scale = exact.norm() + (8.0 if method == "gossip" else 0.0)
        assert 0.0 < (ours - exact).norm() < 4 * 2.0**-11 * scale, method


def large_calls_and_rules(rank, world):
    """A tensor of several chunks, two sites, options that change in every call, and a candidate of `Auto`."""

    class Shrinking(dance.policy.Policy):
        def choose(self, send):
            return Top(1 / (1 + send.round))

    x = torch.full((world * 600_000,), rank + 1.0)
    dd.all_reduce(x, codec=Halves())
    assert (x == world * (world + 1) / 2).all()
    x = torch.full((4 * NUMEL,), 1.0 + 2.0**-13)  # which float16 rounds to 1
    dd.all_reduce(x, codec=Halves(), group=[[0], [*range(1, world)]])
    assert (x == world).all()
    rule, auto = Shrinking(), dance.policy.Auto([Halves(), "int8"], max_error=0.001)
    for step in range(1, 5):
        x = draw(0)
        dd.broadcast(x, 0, codec=rule)
        assert x.count_nonzero() == NUMEL / (1 + step)
        dd.all_reduce(x, codec=auto)
    for policy in (rule, auto):
        policy.load_state_dict(policy.state_dict())
    assert [each.codec for each in auto.log] == ["Halves"]


def resumed_training_is_exact(rank, world):
    """Gossip and local SGD, with the step size and the feedback that dance derives."""
    for make in (
        lambda model: dance.ChocoGossip(model, dance.topology.ring(world), Top(0.1)),
        lambda model: LocalSGD(model, every=1, codec=Top(0.1)),
    ):
        weights = []
        for stop in (None, 1):
            torch.manual_seed(0)
            model = torch.nn.Linear(160, 160)
            method = make(model)
            for step in range(4):
                with torch.no_grad():
                    model.weight += 0.01 * draw(world * step + rank, 160 * 160).view(160, 160)
                method.step()
                if step == stop:
                    model_state, state = copy.deepcopy((model.state_dict(), method.state_dict()))
                    model = torch.nn.Linear(160, 160)
                    method = make(model)
                    model.load_state_dict(model_state)
                    method.load_state_dict(state)
            weights.append(model.weight.detach())
        assert torch.equal(*weights)


def nccl_names_the_remedy(rank, world):
    with pytest.raises(ValueError, match=r"Halves: its size varies.*cpu:gloo,cuda:nccl"):
        dd.all_reduce(torch.ones(NUMEL, device="cuda"), group=simulated_nccl.new_group(), **OPTIONS)


def run_cases(rank, world, transport):
    device, group = "cpu", dist.new_group()
    if transport == "gloo":
        large_calls_and_rules(rank, world)
        resumed_training_is_exact(rank, world)
    else:
        simulated_gpu.start(simulated_gpu.build())
        device = "cuda"
    if transport == "gloo beside NCCL":
        nccl_names_the_remedy(rank, world)
        group = simulated_nccl.new_group(with_gloo=True)
    for case in (collectives, feedback_loses_nothing, nan_is_reported_at_all_ranks, training_follows_float32):
        case(rank, world, device, group)
    return [] if device == "cpu" else simulated_gpu.faults()


@pytest.mark.parametrize("world", [2, 3])
def test_over_gloo(world):
    assert run_once(partial(run_cases, transport="gloo"), world) == [[]] * world


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "world"), [("gloo with a GPU", 3), ("gloo beside NCCL", 2)])
def test_on_simulated_gpus(transport, world):
    simulated_gpu.require()
    assert run_once(partial(run_cases, transport=transport), world) == [[]] * world


def make_mistakes(rank, world):
    """Returns the errors of calls in which only rank 1 has another class, or one that fails."""

    def fail(*_):
        raise ZeroDivisionError("of the user")

    def define(name, **methods):
        return type(name, (Halves,), methods if rank else {})()

    errors = {}
    for name, codec in {
        "lacking": define("OnlyHere" if rank else "OnlyThere"),
        "decode": define("Decoding", decode=lambda self, data, shape: np.zeros(3)),
        "encode": define("Encoding", encode=lambda self, x: fail()),
    }.items():
        group = dist.new_group(timeout=timedelta(seconds=HANGS_S))
        dist.barrier()  # both have connected
        try:
            dd.all_reduce(torch.ones(NUMEL), codec=codec, group=group)
        except Exception as error:
            errors[name] = f"{type(error).__name__}: {error}"
    return errors  # a rank that has raised ends, which its peer notices


def test_mistakes_at_one_rank_end_the_call_with_their_cause():
    right, wrong = run_once(make_mistakes, 2)
    for errors in (right, wrong):
        assert "a codec in Python that this process lacks" in errors["lacking"]
    assert "expected decode to return floats of shape (18000,)" in wrong["decode"]
    assert wrong["encode"] == "ZeroDivisionError: of the user"
    assert right["encode"].startswith("LostPeerError")
