"""Gossip over processes of which some are killed, frozen or started again."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from pathlib import Path
from signal import SIGKILL
from typing import Any

import numpy as np
import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from faults import Nodes, nodes
from processes import run_ranks
from torch.utils._pytree import tree_map_only

import dance
from dance.distributed.members import Members

pytestmark = [pytest.mark.processes, pytest.mark.slow]

# 0 - 1 - 3 - 2. Node 2 hardly moves node 3, so the others keep their sum whether it is there or not.
WEAK = 1e-7
EDGES = {(0, 1): 1 / 3, (1, 3): 1 / 3, (3, 2): WEAK}
NUMEL = 1000
STOPS = 41  # the round in which node 2 sends nothing any more


def _path() -> dance.topology.Topology:
    matrix = np.zeros((4, 4))
    for (i, j), weight in EDGES.items():
        matrix[i, j] = matrix[j, i] = weight
    np.fill_diagonal(matrix, 1.0 - matrix.sum(axis=1))
    return dance.topology.from_matrix(matrix)


def _digest(vector: torch.Tensor) -> str:
    return blake2b(vector.cpu().numpy().tobytes(), digest_size=8).hexdigest()


def _gossips(device: str, port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    """Adds ``node`` / 100 to all elements in each step; tells what it holds in every 20th round."""
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    theta = torch.full((NUMEL,), float(node))
    if device != "cpu" and node != 1:
        simulated_gpu.start(simulated_gpu.build())
        theta = theta.to(device)
    members = Members(store, node, range(4))
    gossip = dance.ChocoGossip({"w": theta}, _path(), "sign", members=members)
    steps = 0
    while True:
        theta += node / 100
        gossip.step()
        steps += 1
        inner = gossip._node
        assert theta.is_cpu or simulated_gpu.faults() == []
        if gossip.round % 20 == 0:
            held = {peer: _digest(inner.received_from(peer)) for peer in inner.peers}
            copy = _digest(inner.reference)
            say((gossip.round, inner.ids, copy, held, theta.double().sum().item(), steps))
        if node == 2 and gossip.round == STOPS:
            say("stops")
            hear()


def _checked(run: Nodes, *present: int) -> dict[int, Any]:
    """The answers of the next round that ``present`` tell of together, after a check of their copies."""
    answers = dict(zip(present, run.next(*present), strict=True))
    while late := [
        node
        for node, (number, ids, *_) in answers.items()
        if ids != present or number < max(answer[0] for answer in answers.values())
    ]:
        answers |= zip(late, run.next(*late), strict=True)
    for node, (_, _, _, held, _, _) in answers.items():
        assert held, f"node {node} has no neighbour"
        for peer, digest in held.items():
            assert digest == answers[peer][2], f"the copy that node {node} has of node {peer}"
    return answers


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda:1", marks=pytest.mark.slow)])
def test_the_others_go_on_with_equal_copies_and_an_unmoved_mean(device: str) -> None:
    if device != "cpu":
        simulated_gpu.require()
    with nodes(partial(_gossips, device), 0, 1, 2, 3) as run:
        for _ in range(2):
            _checked(run, 0, 1, 2, 3)
        assert run.next(2) == ["stops"]
        run.signal(SIGKILL, 2)
        for _ in range(2):
            answers = _checked(run, 0, 1, 3)
            total = sum(answer[4] for answer in answers.values())
            expected = sum(NUMEL * node * (1 + answer[5] / 100) for node, answer in answers.items())
            assert total == pytest.approx(expected, rel=1e-5)
        run.start(2)
        _checked(run, 0, 1, 2, 3)


def _explodes(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    """Gossips over a complete graph, where the weights of node 2 once become a million times larger."""
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    theta = torch.randn(NUMEL, generator=torch.Generator().manual_seed(node))
    gossip = dance.ChocoGossip(
        {"w": theta},
        dance.topology.complete(4),
        "int8",
        options=dance.gossip.GossipOptions(outlier=1000.0),
        members=Members(store, node, range(4)),
    )
    largest, step = 0.0, 0
    # Steps may differ, as the others go on without node 2: faster than it asks to return.
    while gossip.round < 60 or len(gossip._node.ids) < 4:
        step += 1
        if node == 2 and step == 20:
            theta *= 1e6
        theta += 0.01 * torch.randn(NUMEL, generator=torch.Generator().manual_seed(100 * step + node))
        gossip.step()
        if node != 2 or gossip.round >= 60:
            largest = max(largest, theta.abs().max().item())
    say((largest, len(gossip._node.ids)))
    hear()


def test_exploded_weights_do_not_spread_and_are_replaced() -> None:
    with nodes(_explodes, 0, 1, 2, 3) as run:
        for largest, present in run.next(0, 1, 2, 3):
            assert largest < 10.0
            assert present == 4


def _spoilt(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    """Node 2 has NaN, later infinity, in weights and buffers, and finally in every step. It starts again."""
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    device, value = hear()
    if device != "cpu":
        simulated_gpu.start(simulated_gpu.build())
    model = torch.nn.Module()
    model.weight = torch.nn.Parameter(torch.full((NUMEL,), value).to(device))
    model.register_buffer("statistics", torch.ones(3).to(device))
    try:
        members = Members(store, node, range(3))
        gossip = dance.ChocoGossip(model, dance.topology.ring(3), "int8", members=members)
        while True:
            spoils = {10: [2], 20: [0, 2], 21: [2], 40: [2], 41: [2], 42: [2]}.get(gossip.round, [])
            if node in spoils:
                for each in (model.weight.data, model.statistics):
                    each.copy_(torch.full(each.shape, torch.inf if gossip.round == 20 else torch.nan))
            gossip.step()
            weight, statistics = model.weight.detach().cpu(), model.statistics.cpu()
            assert weight.isfinite().all()
            if gossip.round == 30 or (gossip.round > 45 and value == 9.0):
                say((weight.min().item(), weight.max().item(), statistics.tolist(), gossip._node.ids))
                value = 0.0
            time.sleep(0.01 * (gossip.round > 45))
    except dance.NonFiniteError as error:
        say(str(error))


@pytest.mark.processes
@pytest.mark.parametrize("device", ["cpu", "cuda:1"])
def test_values_that_are_not_finite_at_one_node_harm_no_other(device: str) -> None:
    """Nothing trains, so all nodes must end at the mean of the first weights."""
    if device != "cpu" and (reason := simulated_gpu.missing() or not simulated_gpu.build()):
        pytest.skip(str(reason))
    with nodes(_spoilt, 0, 1, 2) as run:
        for node in range(3):
            run.tell((device, float(node)), node)
        for low, high, _, present in run.next(0, 1, 2):
            assert (low, high, present) == (
                pytest.approx(1.0, abs=1e-5),
                pytest.approx(1.0, abs=1e-5),
                (0, 1, 2),
            )
        assert "node 2 had NaN or infinity in its weights in 3 consecutive steps" in run.next(2)[0]
        run.start(2)
        run.tell((device, float("nan")), 2)
        assert "at the start" in run.next(2)[0]
        run.start(2)
        run.tell((device, 9.0), 2)  # it copies node 0, whose buffer is not finite
        ((low, high, statistics, present),) = run.next(2)
        assert (low, high) == pytest.approx((1.0, 1.0), abs=1e-5)
        assert (statistics, present) == ([1.0, 1.0, 1.0], (0, 1, 2))


def _on_both_devices(rank: int, library: str) -> tuple[list[list[bytes]], list[str]]:
    """The model after four steps, resumed after two: on the CPU, and on a GPU over NCCL and over gloo."""
    import simulated_nccl

    simulated_gpu.start(Path(library))
    found = []
    for device, group in (("cpu", None), ("cuda:1", simulated_nccl.new_group()), ("cuda:1", None)):
        torch.manual_seed(rank)
        model = torch.nn.Sequential(torch.nn.Linear(20, 30), torch.nn.Linear(30, 5))
        model[0].requires_grad_(False)
        model.register_buffer("mask", torch.rand(4))
        model.to(device)
        state = None
        for _ in range(2):
            gossip = dance.ChocoGossip(model, dance.topology.ring(3), "sign", group=group)
            if state is not None:
                gossip.load_state_dict(
                    tree_map_only(torch.Tensor, partial(torch.Tensor.to, device=device), state)
                )
            for _ in range(2):
                model[1].weight.data.add_(torch.randn(5, 30).to(device))
                gossip.step()
            state = gossip.full_state_dict()
        found.append([each.cpu().numpy().tobytes() for each in model.state_dict().values()])
    return found, simulated_gpu.faults()


@pytest.mark.processes
def test_a_model_on_a_gpu_gets_the_bits_of_one_on_the_cpu() -> None:
    if reason := simulated_gpu.missing():
        pytest.skip(reason)
    for (cpu, nccl, gloo), faults in run_ranks(_on_both_devices, 3, str(simulated_gpu.build())):
        assert cpu == nccl == gloo
        assert faults == []


def _in_a_subgroup(rank: int) -> float:
    """Ranks 0 and 2 average over a group without a CPU backend; rank 1 takes no part in that."""
    group = dist.new_group([0, 2], backend="cuda:gloo")
    theta = torch.full((NUMEL,), float(rank) ** 2)
    if rank != 1:
        dance.ChocoGossip({"w": theta}, dance.topology.complete(2), "none", group=group).step()
    dist.barrier(dist.new_group(backend="gloo"))  # later groups still find each other
    return theta.mean().item()


@pytest.mark.processes
def test_a_subgroup_without_gloo_needs_no_other_rank() -> None:
    assert run_ranks(_in_a_subgroup, 3) == [2.0, 1.0, 2.0]


def _sums(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    """Keeps a sum that is rebuilt in every second round; node 2 stops after five."""
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    theta, graph = torch.full((NUMEL,), float(node)), dance.topology.complete(3)
    options = dance.gossip.GossipOptions(memory="sum", rebuild_every=2)
    members = Members(store, node, range(3))
    gossip = dance.ChocoGossip({"w": theta}, graph, "none", options=options, members=members)
    while gossip.round < (5 if node == 2 else 20):
        gossip.step()
    say(theta.mean().item())
    hear()


def test_sums_are_rebuilt_also_in_the_first_round_after_a_loss() -> None:
    """Uncompressed gossip on the complete graph reaches the mean, 1, before node 2 is lost."""
    with nodes(_sums, 0, 1, 2) as run:
        run.next(2)
        run.signal(SIGKILL, 2)
        assert run.next(0, 1) == pytest.approx([1.0, 1.0], abs=1e-3)
