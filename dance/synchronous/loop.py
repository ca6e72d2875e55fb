"""`Loop`: takes one node through the steps of a run, from its entry to its end."""

from __future__ import annotations

import atexit
import hashlib
import json
import logging
import sys
import time
import traceback
import warnings
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from torch.optim import Optimizer

from dance.distributed.groups.connections import link_stats
from dance.distributed.members import Members
from dance.distributed.recovery import AbortError, Recovery
from dance.lowrank.settings import LowRankCodec, may_be_late
from dance.synchronous.catch_up import catch_up
from dance.synchronous.lockstep import Lockstep, LockstepState
from dance.synchronous.state_transfer import describe_unsendable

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


class Loop:
    """Drives a ``lockstep`` among ``members``, and closes both when the script ends.

    Attributes:
        has_started: Whether the script has reached its first step.
    """

    def __init__(self, lockstep: Lockstep, members: Members, quorum: Quorum) -> None:
        self.lockstep = lockstep
        self.members = members
        self.has_started = False
        self._state = lockstep.state
        self._quorum = quorum
        self._is_closed = False
        self._has_checked_scaler = False
        self._handles = [each.register_step_pre_hook(self._check_scaler) for each in self._state.optimizers]
        atexit.register(self._close_at_exit)

    @property
    def nodes(self) -> tuple[int, ...]:
        return self.lockstep.team.nodes

    def connect(self) -> None:
        """Enters the run. The script may load a checkpoint until the first `meet`."""
        recovery = Recovery(
            self.members, "attach", self._describe_settings(), wait_s=_REGROUP_S, report=_LOG.warning
        )
        tail = catch_up(self.members, self._state)
        recovery.enter()
        self.lockstep.connect(recovery, tail=tail)

    def meet(self, total: float) -> None:
        """Lets nodes leave and join, between two steps. Below ``total`` steps it waits for a quorum."""
        if self._is_closed:
            raise ValueError("attach: this run is closed; call close() only after the last step")
        if self.has_started:
            self.lockstep.meet()
        else:
            self._start()
        if self._state.step < total and self._must_wait():
            self._await_quorum()

    def _start(self) -> None:
        if refusal := describe_unsendable(self._state.snapshot()):
            warnings.warn(f"attach: no node can join or return: {refusal}", stacklevel=7)
        self.has_started = True
        self.lockstep.meet()
        look_ahead = "" if self._state.look_ahead.length == 0 else ", and a look-ahead in the optimizer"
        _LOG.warning(
            "dance: node %d trains from step %d with nodes %s; gradients travel as %s%s",
            self.members.node,
            self._state.step,
            list(self.nodes),
            self._describe_settings()["codec"],
            look_ahead,
        )

    def equalize(self, total: float) -> bool:
        """Ends a loop of ``total`` steps, just after `meet`. Returns False if this node must meet again."""
        state = self._state
        is_past_loop = state.step > total
        has_equal_buffers = state.shared_step == state.step
        if is_past_loop or has_equal_buffers:  # as at a node that has joined after the others left the loop
            return True
        team = self.lockstep.team
        team.defer_joins()  # a new node would begin these rounds again, alone
        self.lockstep.share_all()
        return team.has_common_state

    def end_step(self) -> None:
        """Ends the lockstep's step. It sends nothing."""
        if self.lockstep.in_step:
            self.lockstep.end_step()
            self._state.step += 1

    def _describe_settings(self) -> dict[str, object]:
        state = self._state
        averager, *_ = state.averagers.values()
        layout = [(name, list(param.shape), str(param.dtype)) for name, param in state.params.items()]
        return {
            "codec": str(averager.mean.codec),
            "equal_buffers": bool(state.changing.kept_names),
            "look_ahead": state.look_ahead.length,
            "min_nodes": self._quorum.min_nodes,
            "model": _hash(layout),
            "optimizers": [type(optimizer).__name__ for optimizer in state.optimizers],
        }

    def _must_wait(self) -> bool:
        """Returns whether too few nodes are left. They first complete a step that one of them has begun."""
        return len(self.nodes) < self._quorum.min_nodes and self.lockstep.team.may_pause

    def _await_quorum(self) -> None:
        """Saves, and waits for enough nodes. One that is copying the state is awaited to its end."""
        quorum = self._quorum
        _LOG.warning(
            "dance: only nodes %s are left at step %d; they wait up to %g s until there are %d",
            list(self.nodes),
            self._state.step,
            quorum.wait_s,
            quorum.min_nodes,
        )
        if quorum.save is not None:
            quorum.save(self._state.step)
        deadline_s = time.monotonic() + quorum.wait_s
        while self._must_wait():
            if time.monotonic() > deadline_s and len(self.members.alive()) <= len(self.nodes):
                self.close(finished=False)
                saved = (
                    "nothing was saved, since attach has no `save`" if quorum.save is None else "it is saved"
                )
                raise AbortError(
                    f"attach: only nodes {list(self.nodes)} are left at step {self._state.step}, but "
                    f"min_nodes is {quorum.min_nodes}; {saved}. Start all nodes again, or "
                    "lower that number"
                )
            time.sleep(_POLL_S)
            self.lockstep.meet()

    def _check_scaler(self, optimizer: Optimizer, *_: object) -> None:
        if self._has_checked_scaler or not self.lockstep.in_step:
            return
        self._has_checked_scaler = True
        if not self._state.list_scalers() and _is_stepped_by_scaler(optimizer):
            raise ValueError(
                "attach: a GradScaler scales the loss, but is not registered. The residuals cannot follow "
                "its scale, and a returning node would have another one; call run.register(scaler=scaler)"
            )

    def stats(self) -> dict[str, object]:
        averager, *_ = self._state.averagers.values()
        mean = averager.mean
        stats: dict[str, object] = {
            "steps": self._state.step,
            "nodes": self.nodes,
            "steps_by_node": dict(sorted(self._state.steps_by_node.items())),
            **vars(self.lockstep.team.traffic),
            "codec": mean.describe(),
        }
        if isinstance(mean.codec, LowRankCodec):
            stats["bits"] = mean.codec.bits or mean.setting.bits
        if may_be_late(mean.codec):
            stats["wait"] = mean.setting.wait
        return stats | link_stats(None)

    def snapshot(self, steps_done: int) -> LockstepState:
        """Returns the state of this node after so many steps, which may include the present one."""
        snapshot = self.lockstep.state_dict()
        snapshot["method"]["step"] = steps_done
        steps_by_node = self._state.steps_by_node + Counter(self.lockstep.step_nodes)
        snapshot["method"]["steps_by_node"] = dict(steps_by_node)
        return snapshot

    def _close_at_exit(self) -> None:
        self.close(finished=not hasattr(sys, "last_value"))  # an uncaught exception sets it

    def close(self, *, finished: bool) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        atexit.unregister(self._close_at_exit)
        for handle in self._handles:
            handle.remove()
        self.lockstep.close()
        self.members.close(finished=finished, resumable=True)


def _hash(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]


def _is_stepped_by_scaler(optimizer: Optimizer) -> bool:
    """Returns whether an enabled GradScaler has called the step that ``optimizer`` is about to take."""
    if hasattr(optimizer, "found_inf"):  # the scaler gives that to a fused optimizer
        return True
    return any(frame.f_code.co_name == "_maybe_opt_step" for frame, _ in traceback.walk_stack(None))
