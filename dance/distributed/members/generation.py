"""The membership of a run: generations, each decided by one compare_set in the store."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field

from dance.distributed.torch_internals import Store

KEY = "generation"


@dataclass(frozen=True, kw_only=True)
class Generation:
    """The processes of a run from one regrouping to the next.

    ``starts`` maps each node to its process number; a restarted node gets a new one. ``joined`` are the nodes
    that lack the model. ``left_out`` has the nodes of the previous generation that are missing, and why.
    ``expected`` is set only after a restart of the store, to the former nodes, which are awaited again.
    """

    number: int = 0
    starts: dict[int, int] = field(default_factory=dict)
    joined: tuple[int, ...] = ()
    left_out: dict[int, str] = field(default_factory=dict)
    expected: tuple[int, ...] = ()

    @property
    def nodes(self) -> tuple[int, ...]:
        return tuple(sorted(self.starts))

    def to_json(self) -> str:
        return json.dumps(asdict(self), sort_keys=True)


def parse(text: bytes) -> Generation:
    values = json.loads(text)
    return Generation(
        number=int(values["number"]),
        starts={int(node): int(start) for node, start in values["starts"].items()},
        joined=tuple(map(int, values["joined"])),
        left_out={int(node): str(reason) for node, reason in values["left_out"].items()},
        expected=tuple(map(int, values["expected"])),
    )


def initialize(store: Store) -> None:
    """Writes the empty generation 0, unless there is one already, so that reading never waits."""
    store.compare_set(KEY, "", Generation().to_json())


def read(store: Store) -> Generation:
    return parse(store.get(KEY))


def decide(store: Store, before: Generation, proposal: Generation) -> None:
    """Makes ``proposal`` the generation after ``before``, unless another proposal came first."""
    store.compare_set(KEY, before.to_json(), proposal.to_json())
