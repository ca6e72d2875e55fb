"""`SynchronousRun`, the object through which a script takes part in a run."""

from __future__ import annotations

import atexit
import hashlib
import json
import logging
import math
import sys
import time
import traceback
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, cast

from torch.optim import Optimizer

from dance.distributed.connections import link_stats
from dance.distributed.members import Members
from dance.distributed.recovery import AbortError, Recovery
from dance.lowrank.settings import LowRankCodec
from dance.synchronous.catch_up import catch_up
from dance.synchronous.lockstep import Lockstep, LockstepState
from dance.synchronous.state_transfer import describe_unsendable
from dance.synchronous.team import Traffic
from dance.synchronous.training_state import Stateful, TrainingState

_LOG = logging.getLogger("dance.synchronous")
_VERSION = 1
_REGROUP_S = 600.0  # for nodes to start, and for a store to be restarted
_POLL_S = 0.25


@dataclass(frozen=True, kw_only=True)
class Quorum:
    """The arguments of `attach` that say when too few ranks are left."""

    min_ranks: int
    wait_s: float
    save: Callable[[int], object] | None


class SynchronousRun:
    """One node of a run in which all step on their mean gradient; `attach` returns it.

    Attributes:
        members: The nodes of the run. ``members.node`` is this one.
        last_nodes: Those whose gradients the last step has used; none if the others took it without this one.
    """

    def __init__(self, state: TrainingState, members: Members, quorum: Quorum) -> None:
        self.members = members
        self.last_nodes: tuple[int, ...] = ()
        self._state = state
        self._quorum = quorum
        self._lockstep = Lockstep(state)
        self._is_connected = False
        self._is_closed = False
        self._warns_outside_step = True
        self._has_checked_scaler = False
        self._handles = [
            optimizer.register_step_pre_hook(self._before_step) for optimizer in state.optimizers
        ]
        atexit.register(self._close_at_exit)

    @property
    def step(self) -> int:
        """The number of the run's steps before the present one, equal at all nodes.

        Set it before the first step, to continue from a checkpoint that has no `state_dict` of a run.
        """
        return self._state.step

    @step.setter
    def step(self, step: int) -> None:
        if self._is_connected:
            raise ValueError("attach: set the step before the first one")
        self._state.step = step

    @property
    def steps_done(self) -> int:
        """The steps that a checkpoint would have now. One counts once its gradients are averaged."""
        return self.step + self._lockstep.has_averaged

    @property
    def weight(self) -> float:
        """This node's share in the mean, relative to the others'; set it to the tokens of each batch, say."""
        return self._lockstep.weight

    @weight.setter
    def weight(self, weight: float) -> None:
        if not 0.0 < weight < math.inf:
            raise ValueError(f"attach: expected a finite weight above 0, got {weight!r}")
        self._lockstep.weight = weight

    @property
    def nodes(self) -> tuple[int, ...]:
        """The nodes that train now. Only this one before its first step, and in a step that drops it."""
        return self._lockstep.team.nodes if self._is_connected else (self.members.node,)

    def register(self, **objects: Stateful) -> None:
        """Names further state that a new node must copy: schedulers, a GradScaler, a moving average.

        Raises:
            ValueError: An object lacks ``state_dict`` or ``load_state_dict``, or training has begun.
        """
        if self._is_connected:
            raise ValueError("attach: call register before the first step")
        for name, target in objects.items():
            if not isinstance(target, Stateful):
                raise ValueError(
                    f"attach: expected {name} to have state_dict and load_state_dict, got a "
                    f"{type(target).__name__}; pass each scheduler or module under a name of its own"
                )
        self._state.objects.update(objects)

    def steps(self, total: int) -> Iterator[int]:
        """Yields the run's step numbers below ``total``. They jump at a node that joins, or has been away.

        Raises:
            PeerError: Fewer than ``min_ranks`` nodes are left, and no other has come in time.
            RunEndedError: The others have ended the run while this node was away.
            ValueError: The nodes differ in their settings, or in the optimizer steps that they take.
        """
        while self.begin_step(total):
            try:
                yield self.step
            finally:
                self.end_step()

    def begin_step(self, total: int) -> bool:
        """Lets nodes leave and join, and begins `step` if that is below ``total``. `steps` calls it.

        Returns:
            Whether a step has begun. If not, all nodes have equal weights and buffers.
        """
        if self._is_closed:
            raise ValueError("attach: this run is closed; call close() only after the last step")
        if not self._is_connected:
            self._connect()
        lockstep = self._lockstep
        while True:
            lockstep.meet()
            if self.step < total:
                break
            lockstep.share_all()
            if not lockstep.team.is_away:
                return False
        if self._must_wait():
            self._await_quorum()
            return self.begin_step(total)
        lockstep.begin_step()
        return True

    def end_step(self) -> None:
        """Ends the step of `begin_step`. It sends nothing."""
        if self._lockstep.in_step:
            self.last_nodes = self._lockstep.step_nodes
            self._lockstep.end_step()
            self._state.step += 1

    def _connect(self) -> None:
        """Enters the run, with whatever the script has loaded by now."""
        recovery = Recovery(
            self.members, "attach", self._describe_settings(), wait_s=_REGROUP_S, report=_LOG.warning
        )
        if refusal := describe_unsendable(self._state.snapshot()):
            warnings.warn(f"attach: no node can join or return: {refusal}", stacklevel=4)
        saved_step = self.step
        if saved_step:
            self.members.record_checkpoint(saved_step)
        tail = catch_up(self.members, self._state)
        recovery.enter()
        self._lockstep.connect(recovery, tail=tail)
        self._is_connected = True
        self._lockstep.meet()
        look_ahead = "" if self._state.look_ahead.length == 0 else ", and a look-ahead in the optimizer"
        _LOG.warning(
            "dance: node %d trains from step %d with nodes %s; gradients travel as %s%s",
            self.members.node,
            self.step,
            list(self.nodes),
            self._describe_settings()["codec"],
            look_ahead,
        )

    def _describe_settings(self) -> dict[str, object]:
        state = self._state
        [averager] = state.averagers.values()
        layout = [(name, list(param.shape), str(param.dtype)) for name, param in state.params.items()]
        return {
            "codec": str(averager.compression.settings),
            "look_ahead": state.look_ahead.length,
            "min_ranks": self._quorum.min_ranks,
            "model": hashlib.sha256(json.dumps(layout).encode()).hexdigest()[:16],
            "optimizers": [type(optimizer).__name__ for optimizer in state.optimizers],
        }

    def _must_wait(self) -> bool:
        """Returns whether too few nodes are left. They first complete a step that one of them has begun."""
        return len(self.nodes) < self._quorum.min_ranks and self._lockstep.team.may_pause

    def _await_quorum(self) -> None:
        """Saves, and waits for enough nodes. One that is copying the state is awaited to its end."""
        quorum = self._quorum
        _LOG.warning(
            "dance: only nodes %s are left at step %d; they wait up to %g s until there are %d",
            list(self.nodes),
            self.step,
            quorum.wait_s,
            quorum.min_ranks,
        )
        if quorum.save is not None:
            quorum.save(self.step)
        deadline_s = time.monotonic() + quorum.wait_s
        while self._must_wait():
            if time.monotonic() > deadline_s and len(self.members.alive()) <= len(self.nodes):
                self._close(finished=False)
                saved = (
                    "nothing was saved, since attach has no `save`" if quorum.save is None else "it is saved"
                )
                raise AbortError(
                    f"attach: only nodes {list(self.nodes)} are left at step {self.step}, but min_ranks is "
                    f"{quorum.min_ranks}; {saved}. Start all nodes again, or lower min_ranks"
                )
            time.sleep(_POLL_S)
            self._lockstep.meet()

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        if self._lockstep.in_step and not self._has_checked_scaler:
            self._check_scaler(optimizer)
        if self._warns_outside_step and not self._lockstep.in_step and not self._state.is_replaying:
            self._warns_outside_step = False
            warnings.warn(
                "attach: an optimizer steps outside of the loop over run.steps(), so this node trains alone; "
                "write `for step in run.steps(total):`",
                stacklevel=3,
            )

    def _check_scaler(self, optimizer: Optimizer) -> None:
        self._has_checked_scaler = True
        if not self._state.list_scalers() and _is_stepped_by_scaler(optimizer):
            warnings.warn(
                "attach: a GradScaler scales the loss, but is not registered. The residuals cannot follow "
                "its scale, and a returning node would have another one; call run.register(scaler=scaler)",
                stacklevel=4,
            )

    def stats(self) -> dict[str, Any]:
        """Returns this node's counters.

        Returns:
            ``steps``, ``nodes`` (those that train now), ``steps_by_node`` (in how many of the run's steps
            each has taken part), ``rounds``, ``bytes_sent``, ``raw_bytes`` (the same without compression),
            ``wait_s`` (seconds in rounds), ``codec``, with "lowrank" ``bits``, and the keys that describe the
            links in `dance.distributed.stats`.
        """
        traffic = self._lockstep.team.traffic if self._is_connected else Traffic()
        [averager] = self._state.averagers.values()
        compression = averager.compression
        stats: dict[str, object] = {
            "steps": self.step,
            "nodes": self.nodes,
            "steps_by_node": dict(sorted(self._state.steps_by_node.items())),
            **vars(traffic),
            "codec": compression.describe(),
        }
        if isinstance(compression.settings, LowRankCodec):
            stats["bits"] = compression.settings.bits or compression.bits
        return stats | link_stats(None)

    def state_dict(self) -> dict[str, Any]:
        """Returns the step, the bases and this node's residuals. Save it with the model and the optimizer.

        After the gradients of a step have been averaged, that step counts as done.
        """
        snapshot = self._lockstep.state_dict()
        snapshot["method"]["step"] = self.steps_done
        steps_by_node = self._state.steps_by_node + Counter(self._lockstep.step_nodes)
        snapshot["method"]["steps_by_node"] = dict(steps_by_node)
        return {"version": _VERSION, "state": (snapshot,)}  # checkpoint libraries do not flatten a tuple

    def load_state_dict(self, state: Mapping[str, Any], *, with_residuals: bool = True) -> None:
        """Loads a `state_dict` of any node, after the optimizer's. The nodes continue from the latest step.

        Leave out the residuals of another node, which would otherwise be delivered twice.

        Raises:
            ValueError: Training has begun, or the state is of something else.
        """
        if self._is_connected:
            raise ValueError("attach: load the state before the first step")
        if state.get("version") != _VERSION or "state" not in state:
            raise ValueError(
                f"attach: expected a state of version {_VERSION} from SynchronousRun.state_dict(), got one "
                f"with the keys {sorted(state)}"
            )
        [snapshot] = state["state"]
        if not with_residuals:
            snapshot = {**snapshot, "residuals": {}}
        self._lockstep.load_state_dict(cast(LockstepState, snapshot))

    def rejoin(self, state: Mapping[str, Any]) -> None:
        """The name under which `Checkpoints` calls `load_state_dict` of a part with ``members``."""
        self.load_state_dict(state)

    def close(self) -> None:
        """Removes the hooks, and leaves the run. The end of the script does so, too."""
        self._close(finished=sys.exc_info()[1] is None)

    def _close_at_exit(self) -> None:
        self._close(finished=not hasattr(sys, "last_value"))  # an uncaught exception sets it

    def _close(self, *, finished: bool) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        atexit.unregister(self._close_at_exit)
        for handle in self._handles:
            handle.remove()
        self._lockstep.close()
        self.members.close(finished=finished, resumable=True)


def _is_stepped_by_scaler(optimizer: Optimizer) -> bool:
    """Returns whether an enabled GradScaler has called the step that ``optimizer`` is about to take."""
    if hasattr(optimizer, "found_inf"):  # the scaler gives that to a fused optimizer
        return True
    return any(frame.f_code.co_name == "_maybe_opt_step" for frame, _ in traceback.walk_stack(None))
