"""Only a pipeline of version 0.9 resumes without the rules that part the sites' batches."""

import pytest

from dance.gan.attached.saving.old_states import convert_checkpoint, convert_gan_state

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
