"""Every way to train, with its defaults, through killed nodes, a restarted hub and reset connections.

Nodes are processes that are started again as by a service manager, and node 0 hosts the store. Each fault
comes a seeded random time after a seeded random round has begun; DANCE_FAULT_SEED tries other ones.
"""

from __future__ import annotations

import json
import os
import random
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from ports import reserved_port
from processes import HANGS_S, dump_stacks, forkserver, list_descendants, prepare, run_ranks
from tiers import slow_except

import dance
from dance.distributed.members import Members
from dance.distributed.recovery import Recovery
from dance.gan import FlganConfig, GossipganConfig, RunConfig, load_generator
from dance.gan.builtin.d_node import DNode
from dance.gan.builtin.launch.resolving import resolve
from dance.gan.builtin.run import train
from dance.gan.builtin.step import GNode
from dance.gan.one_shot.experts import method as experts
from dance.local_sgd import LocalSGD
from dance.policy import Auto

pytestmark = pytest.mark.processes

NODES = 3
STAGE = 20  # rounds with one fault, after which the others wait for a node that is still away
ROUNDS = 4 * STAGE
SPOILT = 3 * STAGE + 3  # the round in which the discriminator of node 1 turns to NaN
SEED = os.environ.get("DANCE_FAULT_SEED", "0")


@dataclass(frozen=True)
class Fault:
    kind: str
    node: int
    round: int
    delay_s: float


def _faults(name: str) -> list[Fault]:
    chance = random.Random(f"{SEED} {name}")
    kinds = [("kill", chance.randint(1, 2)), ("kill", 0), ("reset", chance.randint(0, 2))]
    chance.shuffle(kinds)
    return [
        Fault(kind, node, STAGE * stage + chance.randrange(STAGE - 5), chance.uniform(0.0, 0.02))
        for stage, (kind, node) in enumerate(kinds)
    ]


def _reset_connections() -> None:
    """Breaks all TCP connections of this process, as a firewall does that is restarted."""
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                with socket.socket(fileno=os.dup(int(name))) as connection:
                    if connection.family in (socket.AF_INET, socket.AF_INET6) and connection.getpeername():
                        connection.shutdown(socket.SHUT_RDWR)


def _before_round(folder: Path, faults: Sequence[Fault], done: int, recovery: Recovery) -> None:
    """Sets off this node's faults, each once, and keeps the run from ending before all are over."""
    assert not recovery.members.joins, "a node that trains must count as one that has the model"
    for fault in faults:
        mark = folder / f"fault-{fault.round}"
        if fault.node == recovery.members.node and done >= fault.round and not mark.exists():
            mark.touch()
            kill = partial(os.kill, os.getpid(), signal.SIGKILL)
            threading.Timer(fault.delay_s, kill if fault.kind == "kill" else _reset_connections).start()
    recovery.members.allow(HANGS_S)  # no node freezes here, however busy the machine is
    time.sleep(0.005)
    while (
        (done % STAGE == 0 or done == ROUNDS - 1)
        and len(recovery.roster.nodes) < NODES
        and not recovery.changed()
    ):
        time.sleep(0.01)


def _node(work: Callable[..., None], folder: Path, port: int, node: int, faults: Sequence[Fault]) -> None:
    log = os.open(folder / f"{node}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for stream in (sys.stdout, sys.stderr):
        os.dup2(log, stream.fileno())
    os.environ |= {"RANK": str(node), "WORLD_SIZE": str(NODES), "GLOO_SOCKET_IFNAME": "lo"}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    prepare()
    work(folder, node, partial(_before_round, folder, faults))


def _supervise(work: Callable[..., None], folder: Path, faults: Sequence[Fault]) -> str:
    """Runs all nodes to their end, and starts killed ones again. Returns what they have printed."""
    with reserved_port() as port:

        def start(node: int) -> Any:
            arguments = work, folder, port, node, faults
            process = forkserver().Process(target=_node, args=arguments)
            process.start()
            return process

        def printed() -> str:
            return "".join(f"--- {path.name}\n{path.read_text()}" for path in sorted(folder.glob("*.log")))

        processes = [start(node) for node in range(NODES)]
        deadline_s = time.monotonic() + HANGS_S
        try:
            while (codes := [each.exitcode for each in processes]) != [0] * NODES:
                assert {*codes} <= {None, 0, -signal.SIGKILL}, f"{faults}\n{printed()}"
                if time.monotonic() > deadline_s:
                    dump_stacks(processes)
                    raise AssertionError(f"no end after {faults}\n{printed()}")
                for node, code in enumerate(codes):
                    if code == -signal.SIGKILL:
                        processes[node] = start(node)
                time.sleep(0.02)
        finally:
            for process in processes:
                process.kill()
                process.join()
    assert len([*folder.glob("fault-*")]) == len(faults)
    assert "frame #" not in printed()
    return printed()


def _config(algorithm: str, out: Path) -> RunConfig:
    """What `dance train` makes of an algorithm, with small networks and all periods scaled to few rounds."""
    config = RunConfig(
        d_nodes=NODES - RunConfig(algorithm=algorithm).has_hub,
        rounds=ROUNDS,
        g_widths=(16,),
        d_widths=(16,),
        evaluate_every=25,
        data=str(out.with_name("data")),
        partition="folders",
        checkpoint_every=15,
        out=str(out),
    )
    named = () if algorithm == "experts" else ("algorithm",)
    config = resolve(replace(config, algorithm=algorithm), named, choose=True).config
    assert config.algorithm == algorithm
    return replace(config, flgan=FlganConfig(period=5), gossipgan=GossipganConfig(period=5))


@pytest.fixture
def images(tmp_path: Path, one_thread: None) -> None:
    """A folder of images for each node, each of another brightness."""
    for node in range(1, NODES + 1):
        (tmp_path / "data" / f"node-{node}").mkdir(parents=True)
        pixels = np.random.default_rng(node).integers(64, size=(120, 8, 8), dtype=np.uint8) + 60 * node
        np.save(tmp_path / "data" / f"node-{node}" / "images.npy", pixels)


def _gan(algorithm: str, faults: Sequence[Fault], folder: Path, node: int, _: object) -> None:
    """While the file `away` of a killed node exists, the others train slowly, so that they do not end."""
    away = folder / f"away-{node}"

    def kill() -> None:
        away.touch()
        for pid in list_descendants(os.getpid()):  # The store ends with the machine of node 0.
            os.kill(pid, signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)

    def disturb(done: int) -> None:
        away.unlink(missing_ok=True)
        for fault in faults:
            mark = folder / f"fault-{fault.round}"
            if fault.node == node and done >= fault.round and not mark.exists():
                mark.touch()
                threading.Timer(fault.delay_s, kill if fault.kind == "kill" else _reset_connections).start()
        time.sleep(0.5 if any(folder.glob("away-*")) else 0.01)

    def before(owner: Any, name: str, hook: Callable[..., None]) -> None:
        method = getattr(owner, name)
        setattr(owner, name, lambda *values: (hook(*values), method(*values))[1])

    def at_d_node(d_node: DNode, done: int, *_: object) -> None:
        disturb(done)
        if node == 1 and done >= SPOILT and not (folder / "spoilt").exists():
            (folder / "spoilt").touch()
            next(d_node.discriminator.parameters()).detach().fill_(torch.nan)

    before(DNode, "train", at_d_node)
    if node == 0 and algorithm != "gossip-gan":
        before(GNode, "end_round", lambda g_node: disturb(g_node.average.rounds))
        before(experts._Hub, "collect", lambda hub: disturb(hub._rounds_done + 15))
    train(_config(algorithm, folder / f"run-{node}"))


def _assert_as_undisturbed(folder: Path) -> None:
    train(replace(_config("experts", folder / "calm"), simulate=True))
    ours, calm = (load_generator(folder / name).state_dict() for name in ("run-0", "calm"))
    assert ours.keys() == calm.keys()
    assert all(torch.equal(ours[name], calm[name]) for name in calm)


@pytest.mark.usefixtures("images")
@pytest.mark.parametrize("algorithm", ["ac-gan", "experts", "md-gan", "fl-gan", "gossip-gan"])
@pytest.mark.slow
@pytest.mark.sampled(1)
def test_a_gan_ends_with_all_its_nodes(algorithm: str, tmp_path: Path) -> None:
    faults = [replace(fault, round=max(2, fault.round)) for fault in _faults(algorithm)]
    _supervise(partial(_gan, algorithm, faults), tmp_path, faults)
    summary = json.loads((tmp_path / "run-0" / "summary.json").read_text())
    assert (summary["rounds"], summary["interrupted"], summary["lost_nodes"]) == (ROUNDS, False, [])
    assert (tmp_path / "spoilt").exists()
    assert load_generator(tmp_path / "run-0").sample(8).isfinite().all()
    if algorithm == "experts":
        _assert_as_undisturbed(tmp_path)


@pytest.mark.usefixtures("images")
@pytest.mark.slow
def test_experts_survive_kills_in_the_plan_and_at_the_end(tmp_path: Path) -> None:
    faults = [Fault("kill", 1, 0, 0.0), Fault("kill", 2, ROUNDS - 1, 0.0), Fault("kill", 0, ROUNDS - 2, 0.1)]
    _supervise(partial(_gan, "experts", faults), tmp_path, faults)
    summary = json.loads((tmp_path / "run-0" / "summary.json").read_text())
    assert (summary["rounds"], summary["lost_nodes"]) == (ROUNDS, [])
    _assert_as_undisturbed(tmp_path)


def _members(node: int) -> Members:
    port = int(os.environ["MASTER_PORT"])
    return Members(
        dist.TCPStore("127.0.0.1", port, None, node == 0, wait_for_workers=False), node, range(NODES)
    )


def _leave_together(folder: Path, node: int, weights: torch.Tensor) -> None:
    torch.save(weights, folder / f"weights-{node}")
    while len([*folder.glob("weights-*")]) < NODES:  # node 0 has the store
        time.sleep(0.01)


def _gossip(folder: Path, node: int, before_round: Callable[..., None]) -> None:
    """The first processes begin at 1, 2 and 3, those that were started again far from there."""
    weights = torch.full((100,), 1000.0 if (folder / f"begun-{node}").exists() else node + 1.0)
    gossip = dance.ChocoGossip({"w": weights}, dance.topology.ring(NODES), "int8", members=_members(node))
    (folder / f"begun-{node}").touch()
    while gossip.round < ROUNDS:
        before_round(gossip.round, gossip._replica.recovery)
        gossip.step()
    _leave_together(folder, node, weights)


def test_gossip_reaches_a_consensus_of_the_first_values(tmp_path: Path) -> None:
    _supervise(_gossip, tmp_path, _faults("gossip"))
    weights = torch.stack([torch.load(tmp_path / f"weights-{node}") for node in range(NODES)])
    assert 1.0 <= weights.min() <= weights.max() <= min(3.0, weights.min() + 1e-3)


def _local_sgd(options: dict[str, Any], folder: Path, node: int, before_round: Callable[..., None]) -> None:
    """Each step adds 1 to all weights. Processes that were started again begin far from the others."""
    weights = torch.full((3000,), 1e6 if (folder / f"begun-{node}").exists() else 0.0)
    options = options | ({"codec": options["codec"]()} if "codec" in options else {})
    local = LocalSGD({"w": weights}, members=_members(node), **options)
    (folder / f"begun-{node}").touch()

    def steps() -> int:
        state = local._rounds.progress()
        return state["learning"]["steps"] if "learning" in state else 4 * state["round"] + state["since"]

    while steps() < 4 * ROUNDS:
        before_round(steps() // 4, local._replica.recovery)
        weights += 1.0
        local.step()
    local.sync()
    _leave_together(folder, node, weights)


@pytest.mark.parametrize(
    "options",
    slow_except(
        [{"every": 4}, {"every": 4, "delay": 2}, {"every": "auto"}, {"every": 4, "codec": Auto}],
        {"every": 4, "delay": 2},
    ),
    ids=str,
)
def test_local_sgd_ends_with_one_model_that_has_taken_all_steps(options: Any, tmp_path: Path) -> None:
    _supervise(partial(_local_sgd, options), tmp_path, _faults(str(options)))
    first, *others = (torch.load(tmp_path / f"weights-{node}") for node in range(NODES))
    assert all(torch.equal(first, each) for each in others)
    # A node that joins has not taken the earlier steps of its round, which in an automatic run may be long.
    assert first.mean().item() == pytest.approx(4 * ROUNDS, rel=0.05 if options["every"] == 4 else 0.5)


def _lose_peer_at_once(rank: int, port: int) -> tuple[int, ...]:
    members = Members(torch.distributed.TCPStore("127.0.0.1", port), rank, range(2), timeout_s=30.0)
    weights = torch.zeros(3000)
    local = LocalSGD({"w": weights}, members=members, every="auto")
    torch.distributed.barrier()
    if rank == 1:
        members.close()
        return ()
    local._replica.recovery.changed = lambda: False  # the loss shows only when an operation fails
    local._rounds.tuner.limits_are_new = True  # so that the first operation is no message
    local._rounds.tuner._other_limits = True
    while not local.step():
        weights += 1.0
    nodes = local.nodes
    local.close()
    return nodes


@pytest.mark.slow
def test_local_sgd_survives_a_loss_before_its_first_message() -> None:
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    assert run_ranks(_lose_peer_at_once, 2, store.port)[0] == (0,)


def _lose_peer_between_messages(rank: int, port: int) -> list[list[float]]:
    """Returns rank 0's residual after a message, and after the recovery from a later failure."""
    members = Members(torch.distributed.TCPStore("127.0.0.1", port), rank, range(2), timeout_s=30.0)
    weights = torch.zeros(3000)
    local = LocalSGD({"w": weights}, members=members, every=2, delay=1, extra_steps=1)
    weights += torch.linspace(0.0, 1.0, len(weights))
    local.sync()
    residuals = [local.feedback.residual("w").tolist()]
    torch.distributed.barrier()
    if rank == 0:
        rebuild = local._replica.rebuild

        def rebuild_and_record(roster: Any) -> None:
            rebuild(roster)
            residuals.append(local.feedback.residual("w").tolist())

        local._replica.rebuild = rebuild_and_record
        local._replica.recovery.changed = lambda: False  # the loss shows only when an operation fails
        local.sync()  # with extra_steps it first asks the others whether they have stopped
    local.close()
    return residuals


def test_a_failure_between_messages_keeps_the_residuals_of_the_applied_one() -> None:
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    before, after = run_ranks(_lose_peer_between_messages, 2, store.port)[0]
    assert any(before)
    assert after == [value / 2 for value in before]  # the mean now divides by one node, not two


def _train_with_and_without_members(rank: int, port: int) -> list[list[float]]:
    members = Members(torch.distributed.TCPStore("127.0.0.1", port), rank, range(2), timeout_s=30.0)
    results = []
    for options in ({}, {"members": members}):
        torch.manual_seed(rank)
        weights = torch.zeros(3000)
        local = LocalSGD({"w": weights}, every=2, delay=1, codec="eden:bits=1", sync_codec="int8", **options)
        for _ in range(6):
            weights += torch.randn_like(weights)
            local.step()
        local.sync()
        results.append(weights.tolist())
    torch.distributed.barrier()
    members.close()
    return results


def test_members_without_a_failure_give_the_bits_of_a_process_group() -> None:
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    in_group, with_members = run_ranks(_train_with_and_without_members, 2, store.port)[0]
    assert with_members == in_group
