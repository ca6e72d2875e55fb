"""The ways to train that faults are injected into, each a function that a node runs until it is ended."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from typing import Any

Say = Callable[..., None]  # (rounds so far, the nodes that are there, anything else)


def local_sgd(address: str, port: int, node: int, nodes: Sequence[int], say: Say, every: int = 10) -> None:
    """A round is ``every`` steps of 2 ms and a message of 100,000 elements in one bit each."""
    import torch
    import torch.distributed as dist

    from dance.distributed.members import Members
    from dance.local_sgd import LocalSGD

    torch.set_num_threads(1)
    store = dist.TCPStore(address, port, is_master=False, wait_for_workers=False)
    model = torch.nn.Linear(1000, 100)
    local = LocalSGD(model, members=Members(store, node, nodes), every=every, codec="sign")
    while True:
        with torch.no_grad():
            model.weight -= 0.01 * (model.weight - node)
        time.sleep(0.002)
        if local.step():
            say(local.round, local.nodes)


def gossip(address: str, port: int, node: int, nodes: Sequence[int], say: Say, every: int = 1) -> None:
    """A round is a step of 10 ms and a message of as many elements to both neighbours in a ring."""
    import torch
    import torch.distributed as dist

    import dance
    from dance.distributed.members import Members

    torch.set_num_threads(1)
    store = dist.TCPStore(address, port, is_master=False, wait_for_workers=False)
    model = torch.nn.Linear(1000, 100 if every == 1 else 99)  # wrong settings
    ring = dance.topology.ring(len(nodes))
    gossip = dance.ChocoGossip(model, ring, "sign", members=Members(store, node, nodes))
    said = 0
    while True:
        with torch.no_grad():
            model.weight -= 0.01 * (model.weight - node)
        time.sleep(0.01)
        gossip.step()
        if gossip.round == said:
            continue
        said = gossip.round
        say(said, gossip._replica.nodes if gossip._replica else nodes)


def gan(
    address: str,
    port: int,
    node: int,
    nodes: Sequence[int],
    say: Say,
    every: int = 1,
    told: Callable[[], Any] = lambda: None,
    **settings: Any,
) -> None:
    """A round of AC-GAN, model parallel: images to each D-Node, gossip, and answers. Node 0 is the G-Node.

    told: called after each round for what else to say. settings: others of the run.
    """
    from dance.gan import AttachedGan, RunConfig, run
    from dance.gan import attach as attach_gan
    from dance.gan.builtin import training
    from dance.gan.builtin.d_node import DNode
    from dance.gan.builtin.step import GNode

    os.environ |= {
        "RANK": str(node),
        "WORLD_SIZE": str(len(nodes)),
        "MASTER_ADDR": address,
        "MASTER_PORT": str(port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",  # node 0 shall not make one
    }
    train, end_round = DNode.train, GNode.end_round
    gans: list[AttachedGan] = []

    def tell(rounds_done: int) -> None:
        say(rounds_done, gans[-1].stats()["nodes"], told())

    def attach(*values: Any, **options: Any) -> AttachedGan:
        gans.append(attach_gan(*values, **options))
        return gans[-1]

    def train_and_tell(d_node: DNode, round_index: int, *values: Any) -> None:
        train(d_node, round_index, *values)
        tell(round_index + 1)

    def end_round_and_tell(g_node: GNode) -> None:
        end_round(g_node)
        tell(gans[-1].step + 1)

    training.attach = attach  # type: ignore[attr-defined]
    DNode.train = train_and_tell  # type: ignore[method-assign, assignment]
    if node == 0:
        GNode.end_round = end_round_and_tell  # type: ignore[method-assign, assignment]
    wanted = {"layout": "model-parallel", "evaluate_every": 0, "evaluate_images": 16, "checkpoint_every": 5}
    wanted |= {"d_nodes": len(nodes) - 1, "rounds": 10_000_000, "local_steps": every}
    run(RunConfig(**{**wanted, **settings}), progress=False)


GANS: dict[str, Callable[..., None]] = {"gan": gan}
MODES = {"local SGD": local_sgd, "gossip": gossip, **GANS}
