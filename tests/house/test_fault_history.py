"""The checks of `benchmarks.faults.sequences` notice each kind of loss."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.faults.history import find_violations
from benchmarks.faults.scripts import Report

pytestmark = pytest.mark.benchmarks

_SAVE = Report(kind="saved", node=0, time_s=1.0, epoch=2, step=8, nodes=(0, 1), digest="a", odometer=1.0)
_NEXT = replace(_SAVE, epoch=3, step=12)
_RIVAL = replace(_SAVE, node=2, nodes=(2, 3), digest="b")
_END = replace(_SAVE, kind="finished")


@pytest.mark.parametrize(
    ("reports", "text"),
    [
        ([replace(_SAVE, node=1, digest="b")], "differ in the model of epoch 2"),
        ([replace(_SAVE, node=1, step=9)], "differ in the step"),
        ([_RIVAL, _NEXT, replace(_RIVAL, epoch=3)], "differ in the model of epoch 3"),
        ([replace(_NEXT, nodes=(0,))], "trained alone"),
        ([replace(_SAVE, kind="step", time_s=6.0, step=4)], "step 8 was saved"),
        ([replace(_NEXT, time_s=6.0, odometer=0.5)], "less work"),
        ([_END, replace(_END, node=1, digest="b")], "final models differ"),
        ([_END, replace(_END, node=1, step=9)], "steps differ"),
    ],
)
def test_a_loss_is_named(reports: list[Report], text: str) -> None:
    (violation,) = find_violations([_SAVE, *reports], restarts_s=[5.0])
    assert text in violation
