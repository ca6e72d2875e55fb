"""The division of data among nodes that come and go."""

from __future__ import annotations

import random

import pytest

from dance.integrations.synchronous.schedule import Schedule, Source

SOURCES = [Source(name=name, length=50, is_stream=False) for name in "aaabb"]


@pytest.mark.parametrize("seed", range(5))
def test_every_slot_is_used_once_although_nodes_begin_a_step_with_different_groups(seed: int) -> None:
    generator = random.Random(seed)
    everyone = list(range(len(SOURCES)))
    schedule = Schedule(3, SOURCES.__getitem__)
    used: dict[str, list[int]] = {"a": [], "b": []}
    last_nodes: list[int] = []
    for step in range(200):
        nodes = sorted(generator.sample(everyone, generator.randint(1, 5))) if step < 190 else everyone
        for node in nodes:
            has_missed_change = node in last_nodes and generator.random() < 0.5
            slot, _ = schedule.find_slot(node, last_nodes if has_missed_change else nodes)
            used[SOURCES[node].name].append(slot)
        schedule.advance(nodes)
        last_nodes = nodes
        state = schedule.state_dict()
        schedule = Schedule(3, SOURCES.__getitem__)
        schedule.load_state_dict(state)
    for slots in used.values():
        assert sorted(slots) == list(range(0, 3 * len(slots), 3))
