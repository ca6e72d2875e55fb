"""Checks from the reports of a run's scripts that it had one history, and lost no saved work."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import combinations, pairwise

from benchmarks.faults.scripts import Report


def find_violations(reports: Sequence[Report], restarts_s: Sequence[float]) -> Iterator[str]:
    """Yields what is wrong with ``reports``, which are in order of time.

    At ``restarts_s`` no process was alive. At all other times two or more had the model.
    """
    saves = [report for report in reports if report.kind == "saved"]
    for start_s, end_s in pairwise([0.0, *restarts_s, math.inf]):
        yield from _find_forks([save for save in saves if start_s < save.time_s < end_s])
        saved_step = max((save.step for save in saves if save.digest and save.time_s < start_s), default=0)
        for report in reports:
            if report.kind == "step" and start_s < report.time_s < end_s and report.step < saved_step:
                yield f"node {report.node} resumed at step {report.step}, but step {saved_step} was saved"
    for earlier, later in combinations([save for save in saves if save.digest], 2):
        if later.epoch > earlier.epoch and later.odometer < earlier.odometer:
            yield f"node {later.node} had less work in epoch {later.epoch} than was saved in {earlier.epoch}"
    ends = [report for report in reports if report.kind == "finished"]
    if len({end.digest for end in ends if end.digest}) > 1:
        yield f"the final models differ: {[(end.node, end.digest) for end in ends]}"
    if len({(end.epoch, end.step) for end in ends}) > 1:
        yield f"the final epochs or steps differ: {[(end.node, end.epoch, end.step) for end in ends]}"


def _find_forks(saves: Sequence[Report]) -> Iterator[str]:
    """Yields the disagreements between nodes that have ended the same epoch.

    A node may complete a round just before it is lost, which the others then repeat without it. So it may
    differ from them in one epoch, but not in the next.
    """
    for save in saves:
        if len(save.nodes) == 1:
            yield f"node {save.node} trained alone in epoch {save.epoch}"
    repeated_epochs = set()
    for first, second in combinations(saves, 2):
        has_other_model = bool(first.digest and second.digest) and first.digest != second.digest
        if first.epoch != second.epoch or not (has_other_model or first.step != second.step):
            continue
        if first.nodes == second.nodes or first.epoch - 1 in repeated_epochs:
            subject = "model" if has_other_model else "step"
            yield f"nodes {first.node} and {second.node} differ in the {subject} of epoch {first.epoch}"
        repeated_epochs.add(first.epoch)
