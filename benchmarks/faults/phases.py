"""The phases of a synchronous run, and traps that let a fault strike a process in one of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from dance.distributed.recovery import Recovery
from dance.distributed.transports.gloo.messages import Outgoing
from dance.distributed.transports.gloo.sender import Sender
from dance.synchronous import catch_up, state_transfer, team
from dance.synchronous.lockstep import Lockstep
from dance.synchronous.pipe import Pipe
from dance.synchronous.rounds import LiveRound

_MAX_SINGLE_SENDS = 16  # a node that adds up no part of a tiny message never sends to several peers


@dataclass(frozen=True)
class _Call:
    owner: object
    name: str
    moment: Literal["before", "after", "within"]


STEP = {
    "between steps": _Call(team.Team, "meet", "before"),
    "before the round": _Call(LiveRound, "_all_reduce", "before"),
    "within the round": _Call(Sender, "send", "within"),  # only the lowest peer has its message
    "after the round": _Call(LiveRound, "_all_reduce", "after"),
    "before the update": _Call(Lockstep, "_prepare_step", "after"),
}
LATE = {
    "before the late round": _Call(LiveRound, "start", "before"),
    "with a late round in flight": _Call(LiveRound, "start", "after"),
    "after the late round": _Call(LiveRound, "finish", "after"),
}
REPAIR = {
    "regrouping": _Call(Recovery, "_gather_roster", "before"),
    "repairing": _Call(team.Team, "rebuild", "before"),
}
NEWCOMER = {
    "asking": _Call(catch_up, "_ask_for_feed", "after"),
    "copying": _Call(Pipe, "_receive_burst", "after"),
    "replaying": _Call(catch_up, "replay", "after"),
    "joining": _Call(team.Team, "_repair", "before"),
    "comparing": _Call(team.Team, "_replay_rest", "after"),
    "joined": _Call(team.Team, "_repair", "after"),
}
FEEDER = {
    "taking the snapshot": _Call(catch_up.Feeder, "_take_snapshot", "before"),
    "sending the snapshot": _Call(Pipe, "_resize_burst", "after"),
    "sending the journal": _Call(catch_up._Feed, "take_part", "after"),
    "admitting": _Call(catch_up.Feeder, "take_rests", "before"),
    "giving the rest": _Call(state_transfer, "receive_states", "before"),
    "admitted": _Call(team, "give_state", "after"),
}
PHASES = STEP | LATE | REPAIR | NEWCOMER | FEEDER | {"forgetting": _Call(Pipe, "abort", "after")}


def set_trap(phase: str, is_due: Callable[[], bool], strike: Callable[[], None]) -> None:
    """Makes this process call ``strike`` whenever it is in ``phase`` and ``is_due`` returns True."""
    call = PHASES[phase]
    original = getattr(call.owner, call.name)
    num_single_sends = 0

    def strike_around(*args: Any, **kwargs: Any) -> Any:
        if call.moment == "before" and is_due():
            strike()
        result = original(*args, **kwargs)
        if call.moment == "after" and is_due():
            strike()
        return result

    def strike_within(
        sender: Sender, message: Outgoing, targets: Sequence[int], *args: Any, **kwargs: Any
    ) -> None:
        nonlocal num_single_sends
        num_single_sends = 0 if len(targets) > 1 else num_single_sends + 1
        if (len(targets) > 1 or num_single_sends > _MAX_SINGLE_SENDS) and is_due():
            targets = sorted(targets)
            original(sender, message, targets[:1], *args, **kwargs)
            strike()
            targets = targets[1:]
        original(sender, message, targets, *args, **kwargs)

    setattr(call.owner, call.name, strike_within if call.moment == "within" else strike_around)
