"""`Loop`: the lockstep of a machine's delegate, which takes its node into a run and out of it."""

from __future__ import annotations

import atexit
import hashlib
import json
import logging
import sys
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass

from dance.distributed.groups.model_tensors import digest
from dance.distributed.members import Members
from dance.distributed.recovery import AbortError, Recovery
from dance.gradients.scalers import find_stepping_scaler
from dance.synchronous.catch_up import catch_up
from dance.synchronous.lockstep import Lockstep
from dance.synchronous.state_transfer import describe_unsendable
from dance.synchronous.training_state import Snapshot, TrainingState

_LOG = logging.getLogger("dance.synchronous")
_REGROUP_S = 600.0  # for nodes to start, and for a store to be restarted
_POLL_S = 0.25


@dataclass(frozen=True, kw_only=True)
class Quorum:
    """The arguments of `attach` that say when too few ranks are left."""

    min_nodes: int = 1
    wait_s: float = 600.0
    save: Callable[[int], object] | None = None

    def __post_init__(self) -> None:
        if isinstance(self.min_nodes, bool) or not isinstance(self.min_nodes, int) or self.min_nodes < 1:
            raise ValueError(
                f"attach: expected min_nodes to be a number of nodes, at least 1, got {self.min_nodes!r}"
            )


class Loop(Lockstep):
    """With ``equal_buffers`` the buffers that change travel in every round, and else in every tenth step."""

    def __init__(
        self, state: TrainingState, members: Members, quorum: Quorum, *, equal_buffers: bool
    ) -> None:
        super().__init__(state)
        if equal_buffers:
            state.changing.kept_names = set(state.list_names()) - state.params.keys()
        self._members = members
        self._quorum = quorum
        self._has_started = False
        self._is_closed = False
        self._has_checked_scaler = False
        self._replaced: Snapshot | None = None  # by `join`
        self._joined_digests: list[int] = []
        atexit.register(self._leave_at_exit)

    def join(self) -> None:
        """Takes the weights of the others. The script may load a checkpoint until the first `assemble`."""
        settings = self._describe_settings()
        recovery = Recovery(self._members, "attach", settings, wait_s=_REGROUP_S, report=_LOG.warning)
        tail = catch_up(self._members, self.state)
        recovery.enter()
        self.connect(recovery, tail=tail)
        self._replaced = self.team.equalize()
        if self._replaced is not None:
            self._joined_digests = self._compute_digests()

    def assemble(self, total: float) -> bool:
        """Does `meet`, and below ``total`` steps waits for a quorum. Returns whether a state has arrived."""
        if self._is_closed:
            raise ValueError("attach: this run is closed; call close() only after the last step")
        if self._has_started:
            self.meet()
        else:
            self._start()
        if self.state.step < total and self._must_wait():
            self._await_quorum()
        has_arrived = self.team.arrived is not None
        if not self.team.has_just_joined:  # its script is where the others' are, so its next changes count
            self.team.arrived = None
        return has_arrived

    def _start(self) -> None:
        self._restore_own_checkpoint()
        if refusal := describe_unsendable(self.state.snapshot()):
            warnings.warn(f"attach: no node can join or return: {refusal}", stacklevel=7)
        self._has_started = True
        self.meet()
        _LOG.warning(
            "dance: node %d trains from step %d with nodes %s",
            self._members.node,
            self.state.step,
            list(self.team.nodes),
        )

    def _restore_own_checkpoint(self) -> None:
        """Takes back what `join` has replaced, if the script resumes and has loaded no weights since.

        The weights of the other node may be those of an older checkpoint, or of none.
        """
        state = self.state
        replaced = self._replaced
        self._replaced = None
        if replaced and (state.step or state.epoch) and self._compute_digests() == self._joined_digests:
            snapshot = state.snapshot()
            snapshot["tensors"] = replaced["tensors"]
            snapshot["optimizers"] = replaced["optimizers"]
            state.load(snapshot)

    def _compute_digests(self) -> list[int]:
        return [digest(param) for param in self.state.params.values()]

    def equalize(self, total: float) -> bool:
        """Ends a loop of ``total`` steps, just after `assemble`. Returns False if that must be repeated."""
        state = self.state
        is_past_loop = state.step > total
        has_equal_buffers = state.shared_step == state.step
        if is_past_loop or has_equal_buffers:  # as at a node that has joined after the others left the loop
            return True
        self.team.defer_joins()  # a new node would begin these rounds again, alone
        self.share_all()
        return self.team.has_common_state

    def _describe_settings(self) -> dict[str, object]:
        state = self.state
        mean, *_ = state.means.values()
        layout = [(name, list(param.shape), str(param.dtype)) for name, param in state.params.items()]
        return {
            "codec": str(mean.codec),
            "equal_buffers": bool(state.changing.kept_names),
            "look_ahead": state.look_ahead.length,
            "min_nodes": self._quorum.min_nodes,
            "model": _hash(layout),
            "optimizers": [type(optimizer).__name__ for optimizer in state.optimizers],
        }

    def _must_wait(self) -> bool:
        """Returns whether too few nodes are left. They first complete a step that one of them has begun."""
        return len(self.team.nodes) < self._quorum.min_nodes and self.team.may_pause

    def _await_quorum(self) -> None:
        """Saves, and waits for enough nodes. One that is copying the state is awaited to its end."""
        quorum = self._quorum
        _LOG.warning(
            "dance: only nodes %s are left at step %d; they wait up to %g s until there are %d",
            list(self.team.nodes),
            self.state.step,
            quorum.wait_s,
            quorum.min_nodes,
        )
        if quorum.save is not None:
            quorum.save(self.state.step)
        deadline_s = time.monotonic() + quorum.wait_s
        while self._must_wait():
            if time.monotonic() > deadline_s and len(self._members.alive()) <= len(self.team.nodes):
                self.leave(finished=False)
                saved = (
                    "nothing was saved, since attach has no `save`" if quorum.save is None else "it is saved"
                )
                raise AbortError(
                    f"attach: only nodes {list(self.team.nodes)} are left at step {self.state.step}, but "
                    f"min_nodes is {quorum.min_nodes}; {saved}. Start all nodes again, or "
                    "lower that number"
                )
            time.sleep(_POLL_S)
            self.meet()

    def _prepare_step(self, index: int) -> None:
        if not self._has_checked_scaler:
            self._has_checked_scaler = True
            self._check_scaler()
        super()._prepare_step(index)

    def _check_scaler(self) -> None:
        if not self.state.list_scalers() and find_stepping_scaler() is not None:
            raise ValueError(
                "attach: a GradScaler scales the loss, but is not registered. The residuals cannot follow "
                "its scale, and a returning node would have another one; call run.register(scaler=scaler)"
            )

    def stats(self) -> dict[str, object]:
        mean, *_ = self.state.means.values()
        return {
            "steps_by_node": dict(sorted(self.state.steps_by_node.items())),
            **vars(self.team.traffic),
            "codec": mean.describe(),
            **mean.read_figures(),
        }

    def _leave_at_exit(self) -> None:
        self.leave(finished=not hasattr(sys, "last_exc"))  # an uncaught exception sets it

    def leave(self, *, finished: bool) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        atexit.unregister(self._leave_at_exit)
        self.close()
        self._members.close(finished=finished, resumable=True)


def _hash(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]
