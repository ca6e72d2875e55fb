"""`SynchronousRun`, the object through which a script takes part in a run."""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Iterator, Mapping
from typing import Any, cast

from torch.optim import Optimizer

from dance.distributed.members import Members
from dance.synchronous.lockstep import LockstepState
from dance.synchronous.loop import Loop, Quorum
from dance.synchronous.training_state import Stateful, TrainingState, list_params
from dance.synchronous.watched import WatchedLockstep

_LOG = logging.getLogger("dance.synchronous")
_VERSION = 1


class SynchronousRun:
    """One node of a run in which all step on their mean gradient; `attach` returns it.

    Attributes:
        members: The nodes of the run. ``members.node`` is this one.
    """

    def __init__(
        self, state: TrainingState, members: Members, quorum: Quorum, lockstep: WatchedLockstep | None = None
    ) -> None:
        self.members = members
        self._state = state
        self._lockstep = lockstep or WatchedLockstep(state)
        self._loop = Loop(self._lockstep, members, quorum)
        self._handles = [each.register_step_pre_hook(self._before_step) for each in self._state.optimizers]

    @property
    def last_nodes(self) -> tuple[int, ...]:
        """The nodes whose gradients the last step has used; none if the others took it without this one."""
        return self._loop.last_nodes

    @property
    def step(self) -> int:
        """The number of the run's steps before the present one, equal at all nodes.

        Set it before the first step, to continue from a checkpoint that has no `state_dict` of a run.
        """
        return self._state.step

    @step.setter
    def step(self, step: int) -> None:
        if self._loop.has_started:
            raise ValueError("attach: set the step before the first one")
        self._state.step = step

    @property
    def steps_done(self) -> int:
        """The steps that a checkpoint would have now. One counts once its gradients are averaged."""
        return self._loop.steps_done

    @property
    def weight(self) -> float:
        """This node's share in the mean, relative to the others'; set it to the tokens of each batch, say."""
        return self._lockstep.weight

    @weight.setter
    def weight(self, weight: float) -> None:
        if not 0.0 < weight < math.inf:
            raise ValueError(f"attach: expected a finite weight above 0, got {weight!r}")
        self._lockstep.set_weight(weight)

    @property
    def nodes(self) -> tuple[int, ...]:
        """The nodes that train now. Only this one before its first step, and in a step that drops it."""
        return self._loop.nodes

    def register(self, **objects: Stateful) -> None:
        """Names further state that a new node must copy: schedulers, a GradScaler, a moving average.

        Raises:
            ValueError: An object lacks ``state_dict`` or ``load_state_dict``, or training has begun.
        """
        if self._loop.has_started:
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
            PeerError: Fewer than ``min_nodes`` nodes are left, and no other has come in time.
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
        if not self._loop.has_started:
            self._loop.meet()
            self._report_new_weights()
        return self._loop.begin_step(total)

    def _report_new_weights(self) -> None:
        if self.step == 0 and self._lockstep.team.arrived is not None:
            _LOG.warning(
                "dance: node %d takes the initial weights of another only now, so copies that the script has "
                "made keep its own. dance.attach gives all nodes equal weights before it returns",
                self.members.node,
            )

    def end_step(self) -> None:
        """Ends the step of `begin_step`. It sends nothing."""
        self._loop.end_step()

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        if self._lockstep.in_step or self._state.is_replaying:
            return
        # Checkpoint libraries make an optimizer's state by a step at the rate 0.
        has_rate = any(group.get("lr") != 0 for group in optimizer.param_groups)
        if has_rate and any(param.grad is not None for param in list_params(optimizer)):
            raise ValueError(
                "attach: an optimizer steps outside of the loop over run.steps(), where this node would "
                "train alone; write `for step in run.steps(total):`, or call run.close() first"
            )

    def stats(self) -> dict[str, Any]:
        """Returns this node's counters.

        Returns:
            ``steps``, ``nodes`` (those that train now), ``steps_by_node`` (in how many of the run's steps
            each has taken part), ``rounds``, ``bytes_sent``, ``raw_bytes`` (the same without compression),
            ``wait_s`` (seconds in rounds), ``codec``, with "lowrank" ``bits``, and the keys that describe the
            links in `dance.distributed.stats`.
        """
        return self._loop.stats()

    def state_dict(self) -> dict[str, Any]:
        """Returns the step, the bases and this node's residuals. Save it with the model and the optimizer.

        After the gradients of a step have been averaged, that step counts as done.
        """
        snapshot = self._loop.snapshot()
        return {"version": _VERSION, "state": (snapshot,)}  # checkpoint libraries do not flatten a tuple

    def load_state_dict(self, state: Mapping[str, Any], *, with_residuals: bool = True) -> None:
        """Loads a `state_dict` of any node, after the optimizer's. The nodes continue from the latest step.

        Leave out the residuals of another node, which would otherwise be delivered twice.

        Raises:
            ValueError: Training has begun, or the state is of something else.
        """
        if self._loop.has_started:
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
        for handle in self._handles:
            handle.remove()
        self._loop.close(finished=sys.exc_info()[1] is None)
