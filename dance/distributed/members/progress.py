"""`Progress`: how far a rank has come in its script, by which others see that it has left out a call."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

_BETWEEN_STEPS, _IN_STEP, _CLOSED = range(3)


class Position(NamedTuple):
    """It only grows, and is equal at ranks that make the same call.

    Attributes:
        step: Counts the steps that were opened, also those without an update; -1 before the loop.
        num_waits: How often the run has begun to wait for other ranks in this phase of the step.
    """

    step: int = -1
    phase: int = _BETWEEN_STEPS
    num_waits: int = 0

    @property
    def is_before_loop(self) -> bool:
        return self.step < 0

    @property
    def is_closed(self) -> bool:
        return self.phase == _CLOSED


class Progress:
    """The run updates it, and gives its `state_dict` to machines that return.

    Attributes:
        nodes: Those that train now; before the loop, those that start the run.
        has_stepped: Whether this process has begun a step.
        has_left: Whether this rank meets no other any more.
    """

    def __init__(self, nodes: Collection[int]) -> None:
        self.position = Position()
        self.nodes = nodes
        self.has_stepped = False
        self.has_left = False
        self._num_opened = 0

    @property
    def is_untracked(self) -> bool:
        """Whether the members serve a method that does not tell its position."""
        return self.has_left and self.position == Position()

    def count_wait(self) -> None:
        """Call it before the run waits for other ranks, which may be waiting for this one."""
        self.position = self.position._replace(num_waits=self.position.num_waits + 1)

    def end_meeting(self, nodes: Collection[int]) -> None:
        self.nodes = nodes
        if self._num_opened != self.position.step:
            self.position = Position(self._num_opened)

    def open_step(self) -> None:
        self.position = Position(self._num_opened, _IN_STEP)
        self._num_opened += 1
        self.has_stepped = True

    def close(self, *, finished: bool) -> None:
        """Notes the end of the run. A rank that has ``finished`` still meets the others."""
        self.position = Position(self.position.step, _CLOSED)
        self.has_left |= not finished

    def state_dict(self) -> dict[str, int]:
        return {"num_opened": self._num_opened}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        self._num_opened = state["num_opened"]
