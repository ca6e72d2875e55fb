"""A node may join a run before it has a loader, so the others wait for what it says of its data."""

from types import SimpleNamespace

import pytest

from dance.integrations.sources import Announcements


class Notes(dict):
    set = dict.__setitem__


def make_members(notes, find_training_nodes):
    return SimpleNamespace(node=0, notes=lambda: notes, training=find_training_nodes)


@pytest.mark.parametrize(("training_nodes", "expected"), [((0, 1), "late"), ((0,), None)])
def test_only_a_node_that_trains_is_awaited(training_nodes, expected):
    notes = Notes()

    def announce_meanwhile():
        notes["data/1"] = "late"
        return training_nodes

    assert Announcements(make_members(notes, announce_meanwhile), "data").read(1) == expected


def test_a_node_that_returns_with_other_data_is_heard_and_remembered():
    notes = Notes({"data/1": "first"})
    announcements = Announcements(make_members(notes, lambda: (0,)), "data")
    assert announcements.read(1) == "first"
    notes["data/1"] = "second"
    assert announcements.read(1) == "second"
    notes.clear()
    assert announcements.read(1) == "second"
