"""The states of earlier releases get the present form, and their runs keep their rules."""

import pytest

from dance.gan.attached.saving.migration import convert_checkpoint, convert_gan_state
from dance.gan.noise.sectors import Sectors

JOINING = {"joins_calls": True, "has_joined_calls": False}


@pytest.mark.parametrize(
    ("settings", "role", "is_pinned"),
    [
        ({"pipeline": 0}, {}, True),
        ({"pipeline": 0, "patience_s": None}, {"joining": JOINING}, False),
        ({}, {"joining": JOINING}, False),
    ],
)
def test_a_checkpoint_is_known_by_its_settings(settings, role, is_pinned):
    fields = convert_checkpoint({"settings": settings, "role": role})
    assert fields["role"]["joining"] == {**JOINING, "is_pinned": is_pinned}
    assert convert_checkpoint(fields) == fields


@pytest.mark.parametrize("later_keys", [{}, {"rhythm": (2, 1)}])
def test_a_state_is_known_by_its_rhythm(later_keys):
    state = convert_gan_state({"role": {"joining": JOINING, "velocity": [], **later_keys}})
    assert state["role"]["joining"]["is_pinned"] == (not later_keys)
    assert "is_pinned" not in JOINING


@pytest.mark.parametrize("later_keys", [{}, {"is_halved": False}], ids=["0.5", "0.6"])
def test_a_run_keeps_the_sectors_of_its_release(later_keys):
    state = convert_gan_state({"sectors": {"weights": {0: 1.0}, "is_used": True, **later_keys}})
    sectors = Sectors()
    sectors.load_state_dict(state["sectors"])
    assert sectors.is_halved == (not later_keys)
    assert sectors.without == {"label_groups"}
    assert convert_gan_state(state) == state


@pytest.mark.parametrize(("follows_labels", "without"), [(True, []), (False, ["label_groups"])])
def test_a_run_that_ignored_labels_goes_on_without_that_rule(follows_labels, without):
    state = convert_gan_state(
        {"sectors": {"weights": {}, "is_halved": False, "follows_labels": follows_labels}}
    )
    assert state["sectors"]["without"] == without
    assert "follows_labels" not in state["sectors"]


def test_a_state_of_version_0_4_begins_like_a_new_run():
    state = convert_gan_state({"role": {}})
    assert state["sectors"] is None
    assert state["method"] == {"name": "auto"}
    assert state["role"]["joining"] == {**JOINING, "is_pinned": False}
