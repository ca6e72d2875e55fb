"""The state with which a script saves and resumes a rank by itself, between two epochs."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any, TypedDict

from dance.gan.attached.base.model_set import ModelState
from dance.gan.attached.base.rng import RandomState, get_random_state, set_random_state
from dance.gan.attached.base.role import Role
from dance.gan.attached.loop import Loop
from dance.gan.attached.methods import check_can_continue
from dance.gan.attached.methods.spec import MethodSpec
from dance.gan.noise.sectors import SectorState

_VERSION = 1


class GanState(TypedDict):
    """The contents of `AttachedGan.state_dict`."""

    version: int
    layout: str
    rank: int
    epoch: int
    step: int
    sectors: SectorState | None
    random: RandomState
    role: ModelState
    batch_counts: dict[str, int]
    method: dict[str, object]  # without its interval, which follows the arguments and the links


def capture_state(role: Role, loop: Loop, layout: str, rank: int) -> GanState:
    return GanState(
        version=_VERSION,
        layout=layout,
        rank=rank,
        epoch=role.progress.epoch,
        step=role.progress.step,
        sectors=role.sectors.state_dict(),
        random=get_random_state(role.models.device),
        role=deepcopy(role.state_dict()),
        batch_counts=loop.batch_counts.state_dict(),
        method={name: value for name, value in role.method.to_dict().items() if name != "every"},
    )


def check_state(state: Mapping[str, Any], spec: MethodSpec, layout: str, rank: int) -> None:
    """Raises ValueError unless this rank can continue from ``state``."""
    expected_values = {"version": _VERSION, "layout": layout, "rank": rank}
    for name, value in expected_values.items():
        if state.get(name) != value:
            raise ValueError(
                f"attach: the state has {name} {state.get(name)!r}, expected {value!r}; load what "
                "gan.state_dict() returned at this rank, with the same layout"
            )
    check_can_continue(spec, state["method"]["name"])


def restore_state(state: GanState, role: Role, loop: Loop) -> None:
    """Loads a checked state. A rank that has joined a run in progress cannot move ahead of that run."""
    if state["sectors"] is not None:
        role.sectors.load_state_dict(state["sectors"])
    role.load_state_dict(deepcopy(state["role"]))
    loop.batch_counts.load_state_dict(state["batch_counts"])
    set_random_state(state["random"], role.models.device)
    # `run_epoch` is the epoch of the other ranks when this one joined them; it skips earlier epochs.
    if role.has_joined:
        role.progress.epoch = min(state["epoch"], role.run_epoch)
    else:
        role.progress.epoch = state["epoch"]
        role.progress.step = state["step"]
        role.run_epoch = 0
