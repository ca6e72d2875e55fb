"""The membership of a run: generations, each decided by one compare_set in the store."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from functools import lru_cache

from dance.base.records import convert
from dance.distributed.groups.torch_internals import Store

KEY = "generation"


@dataclass(frozen=True, kw_only=True)
class Generation:
    """The processes of a run from one regrouping to the next. Number 0 is the empty one before a run.

    Attributes:
        starts: The process number of each node; a restarted node gets a new one.
        joined: The nodes that lack the model.
        left_out: The nodes of the previous generation that are missing, and why.
        holders: The nodes that had the newest model when it was decided, in memory or on disk.
        added: All nodes beyond the initial ones that the run has ever admitted.
        start_number: The number of the generation with which the run last started or restarted.
        expected: Only in the placeholder at a restarted store, which has no ``starts``: the nodes of the
            generation that it stands for.
        is_certain: False for a placeholder after which the lost store may have decided another generation.
        has_moved: Whether the run has lost a store, and with it the records of its nodes.
    """

    number: int = 0
    starts: dict[int, int] = field(default_factory=dict)
    joined: tuple[int, ...] = ()
    left_out: dict[int, str] = field(default_factory=dict)
    holders: tuple[int, ...] = ()
    added: tuple[int, ...] = ()
    start_number: int = 0
    expected: tuple[int, ...] = ()
    is_certain: bool = True
    has_moved: bool = False

    @property
    def nodes(self) -> tuple[int, ...]:
        return tuple(sorted(self.starts)) or self.expected

    @property
    def is_start(self) -> bool:
        return self.number == self.start_number

    def to_json(self) -> str:
        return json.dumps(vars(self), sort_keys=True, separators=(",", ":"))


@lru_cache(maxsize=16)  # every heartbeat reads it
def parse(text: bytes) -> Generation:
    """A field that an earlier release has not written gets its default."""
    return convert(json.loads(text), Generation, strict=False)  # the keys of JSON are texts


def initialize(store: Store) -> bytes:
    """Returns the stored generation. It writes the empty one if there is none, so that reads never wait."""
    return store.compare_set(KEY, "", Generation().to_json())


def decide(store: Store, before: bytes, proposal: Generation) -> bytes:
    """Replaces the text ``before`` by ``proposal``, unless another one came first. Returns the winner."""
    return store.compare_set(KEY, before.decode(), proposal.to_json())


def restore(store: Store, placeholder: Generation) -> None:
    """Puts ``placeholder`` into a restarted store, unless that has a newer one or a real generation."""
    text = initialize(store)
    while True:
        stored = parse(text)
        if stored.starts or (stored.number, stored.is_certain) >= (
            placeholder.number,
            placeholder.is_certain,
        ):
            return
        text = decide(store, text, placeholder)
