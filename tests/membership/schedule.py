"""Draws a run and its faults from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass
from enum import Enum
from typing import Literal

Replica = Literal["longest", "synchronous"]  # the toy of `program`, or the product's `Team`

TIMEOUT_S = 2.0  # of heartbeats
MESSAGE_TIMEOUT_S = 10.0


class Kind(Enum):
    KILL = "kill"
    KILL_FOR_LONG = "kill, and return only once the others have finished or are stuck"
    KILL_ALL = "kill all, and restart them in this order"
    POWER_CUT = "kill, and the peers see no connection close"
    INTERRUPT = "Ctrl-C"
    PAUSE = "pause"
    PARTITION = "cut off from the store and the other nodes"
    CUT_STORE = "cut off from the store"
    CUT_PEERS = "cut off from the other nodes"
    RESET = "reset the connections"
    LOSE_STORE = "kill the store"
    LOSE_HOST = "kill the store, whose machine is silent, and these nodes"
    FULL_DISK = "fill the disk"
    GIVE_UP = "give up regrouping, and try again"


_WEIGHTS = {
    Kind.KILL: 3,
    Kind.KILL_FOR_LONG: 2,
    Kind.KILL_ALL: 2,
    Kind.LOSE_STORE: 2,
    Kind.PAUSE: 3,
    Kind.PARTITION: 2,
}
# A fault strikes before a request to the store ("set", "get", "decide" and "connect"), or after a "round".
_MAX_COUNTS = {"set": 30, "get": 60, "decide": 3, "connect": 6, "round": 6}


@dataclass(frozen=True, kw_only=True)
class Fault:
    """Strikes at the ``count``-th ``event`` after the fault before it, and lasts for ``seconds``."""

    kind: Kind
    event: str
    count: int
    nodes: tuple[int, ...]
    hits_caller: bool  # whether the node of the event takes the place of ``nodes``
    seconds: float


@dataclass(frozen=True, kw_only=True)
class Schedule:
    seed: int
    replica: Replica
    nodes: range
    leader: int | None  # the run cannot train without it, like a model parallel GAN
    steps: int
    save_every: int
    full_disks: tuple[int, ...]  # from the start
    round_trip_s: float
    wait_s: float  # the timeout of regrouping
    retries: bool  # whether a process tries again after that timeout, or exits and is restarted
    calm_steps: int  # before the first fault
    faults: tuple[Fault, ...]
    is_resumable: bool  # whether the nodes finish without knowing that the run is complete


def draw_schedule(seed: int, replica: Replica) -> Schedule:
    rng = random.Random(seed)
    nodes = range(rng.choice((2, 2, 2, 3, 3, 3, 3, 4, 5)))
    steps = rng.randint(4, 16)
    wait_s = rng.choices((10.0, 40.0), (19, 1))[0]
    # With few kinds in each schedule, their combinations are far more frequent ("swarm testing").
    kinds = rng.choices(list(Kind), [_WEIGHTS.get(kind, 1) for kind in Kind], k=4)
    return Schedule(
        seed=seed,
        replica=replica,
        nodes=nodes,
        leader=rng.choice((None, None, None, 0 if replica == "longest" else None)),
        steps=steps,
        save_every=rng.randint(1, 3),
        full_disks=tuple(node for node in nodes if rng.random() < 0.3),
        round_trip_s=rng.choices((0.01, 0.05, 0.1), (1, 4, 7))[0],
        wait_s=wait_s,
        retries=rng.random() < 0.5,
        calm_steps=rng.choice((0, rng.randint(1, 3), rng.randrange(steps))),
        faults=tuple(_draw_fault(rng, rng.choice(kinds), nodes, wait_s) for _ in range(rng.randint(2, 6))),
        is_resumable=rng.random() < 0.5,
    )


def _draw_fault(rng: random.Random, kind: Kind, nodes: range, wait_s: float) -> Fault:
    event = rng.choice([*_MAX_COUNTS, "round", "round"])
    num_nodes = len(nodes) if kind is Kind.KILL_ALL else rng.choice((1, rng.randrange(1, len(nodes))))
    return Fault(
        kind=kind,
        event=event,
        count=rng.randint(1, _MAX_COUNTS[event]),
        nodes=tuple(rng.sample(nodes, num_nodes)),
        hits_caller=num_nodes == 1 and rng.random() < 0.5,
        seconds=rng.uniform(0.0, rng.choice((TIMEOUT_S, 3.0 * TIMEOUT_S, 1.5 * wait_s))),
    )
