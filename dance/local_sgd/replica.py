"""`LocalSGD` with ``members``: the replica that `Recovery` rebuilds when nodes are lost, return or join.

A message changes nothing until all of it has arrived. So after a failure a node either has the newest shared
start, or copies it from a node that has. If no node received the message, the residuals are reverted.
"""

from __future__ import annotations

import hashlib
import json
import logging
import time
from collections.abc import Callable, Mapping
from datetime import timedelta
from operator import itemgetter
from typing import Any

from dance.base.snapshot import rank_and_world, restored
from dance.distributed.group import group_and_state
from dance.distributed.members import Members
from dance.distributed.model_tensors import digest
from dance.distributed.recovery import Recovery, Roster, lacking, take_finite, transfer
from dance.distributed.torch_internals import set_timeout
from dance.errors import NonFiniteError, PeerError
from dance.local_sgd import snapshot
from dance.local_sgd.message import Message
from dance.local_sgd.model import TrackedModel
from dance.local_sgd.rounds import Rounds
from dance.local_sgd.vectors import copy

_LOG = logging.getLogger("dance.elastic")
_LIMIT_S = 60.0  # timeout of the first message; doubled after each failure with no node lost
_FIRST_S = 30.0  # how long a node may be silent until the duration of a message is known
_POLICY_NBYTES = 1 << 26  # bound on the state of a policy
_RESETS = 3  # consecutive resets of non-finite weights after which a node leaves


def enter(
    members: Members, model: TrackedModel, settings: Mapping[str, Any], *, min_nodes: int, wait_s: float
) -> Recovery:
    """Waits for the first group of nodes, which must have the same ``settings`` and layout of the model."""
    tensors = model.tensors()
    layout = {k: [*each.shape] for k, each in (tensors.trained | tensors.frozen | tensors.buffers).items()}
    compared = {name: str(value) for name, value in settings.items()}
    compared["model"] = hashlib.sha256(json.dumps(layout, sort_keys=True).encode()).hexdigest()[:16]
    recovery = Recovery(members, "local_sgd", compared, least=min_nodes, wait_s=wait_s, report=_LOG.warning)
    roster = recovery.enter()
    if members.joins and not roster.statuses:
        _LOG.warning("no node still has the previous run's model; resuming from the nodes' checkpoints")
    members.allow(_FIRST_S)
    return recovery


class LocalReplica:
    """Runs ``rounds`` with the nodes that are currently present; ``recovery`` is the result of `enter`."""

    def __init__(self, rounds: Rounds, recovery: Recovery) -> None:
        self.recovery = recovery
        self._rounds, self._schedule, self._shared = rounds, rounds.schedule, rounds.shared
        self._model, self._placement = rounds.shared.model, rounds.shared.placement
        self._world = len(recovery.roster.nodes)
        self._limit_s = _LIMIT_S
        self._limited: Any = None  # the group and timeout that were last applied
        self._broken = False  # whether a message was sent but not applied at this node
        self._missed: Message | None = None  # that message, if it had a delay
        self._loaded = False  # whether a snapshot was loaded since the last regrouping
        self._resets, self._reset_at = 0, 0
        self._stuck = 0  # errors since a message was last applied
        feedback = self._shared.options.feedback
        if feedback is not None and rounds.pending is None:
            feedback.begin_step()  # `rebuild` reverts a step, also after a failure before the first message

    def step(self) -> bool:
        """Counts an inner step; returns whether a round has ended."""
        before = self._schedule.round
        met = self._meet_if_due()
        # If the step count decides what is sent, regrouping has already set it equally at all nodes.
        if not (self._rounds.needs_equal_steps() and (met or self._is_due())):
            self._guarded(self._rounds.step)
        while self._is_due():
            self._guarded(self._rounds.average)
        return self._schedule.round != before

    def sync(self) -> None:
        """Ends the round, unless regrouping shows that the others have ended it."""
        before = self._rounds.sync_count()
        self._meet_if_due()
        while self._rounds.sync_count() == before:
            self._guarded(self._rounds.sync)

    def size(self) -> int:
        """Returns the number of nodes that are present."""
        return self._world

    def wait(self) -> None:
        """Waits for the pending message, or reverts it on failure, so that a snapshot can be taken."""
        if self._rounds.pending is not None:
            self._guarded(self._rounds.pending.wait)

    def load(self, state: Mapping[str, Any]) -> None:
        """Loads a snapshot, whatever this node's rank was; the next step compares it with the others'."""
        self.wait()
        self._loaded = True
        if "ranks" not in state:
            rank, world = rank_and_world(self._placement.group)
            state = {**restored(state), "rank": rank, "world": world}
        snapshot.load(self._rounds, state)

    def meet(self) -> None:
        """Applies the pending message, then regroups to compare the start with the other nodes'."""
        if self._guarded(self._rounds.receive):
            self._recover(None)

    def _meet_if_due(self) -> bool:
        if due := self._loaded or self.recovery.changed():
            self.meet()
        return due

    def _is_due(self) -> bool:
        return not self._schedule.delay and self._schedule.is_over()

    def _guarded(self, work: Callable[[], object]) -> bool:
        """Calls ``work`` and recovers if it fails. Returns False if recovery has regrouped the nodes."""
        pending, landed, start_s = self._rounds.pending, self._shared.landed, time.monotonic()
        self._set_limit()
        try:
            work()
        except NonFiniteError as error:  # at all nodes, with nothing changed
            self._count(error, most=2 * _RESETS)
            self._reset_weights()
            return True
        except (PeerError, RuntimeError, ValueError) as error:
            group_and_state(self._placement.group)[1].worker.drain()  # nothing may change residuals any more
            # A ValueError may mean that nodes differ in their start, which regrouping repairs.
            failure = None if isinstance(error, ValueError) else error
            if failure is None:
                self._count(error, most=1)
            self._broken, self._missed, self._rounds.pending = True, pending, None
        else:
            if self._shared.landed > landed:
                took_s = max(time.monotonic() - start_s, pending.seconds if pending else 0.0)
                self._limit_s, self._stuck = max(10.0 + 3.0 * took_s, 0.9 * self._limit_s), 0
                self.recovery.members.allow(2.0 * took_s)
            return True
        self._recover(failure)
        return False

    def _count(self, error: Exception, *, most: int) -> None:
        self._stuck += 1
        if self._stuck > most:
            raise error

    def _recover(self, error: Exception | None) -> None:
        self.recovery.recover(error)
        if self.recovery.failures:
            self._limit_s *= 2.0  # the link may be slow

    def _set_limit(self) -> None:
        """Sets the timeout of a message: gloo aborts a half-received one only when it times out."""
        if self._limited != (self._placement.group, self._limit_s):
            group, state = group_and_state(self._placement.group)
            state.wire.timeout_s = self._limit_s
            set_timeout(group, timedelta(seconds=self._limit_s))
            self._limited = self._placement.group, self._limit_s

    def _reset_weights(self) -> None:
        """Resets this node's weights to the start if they are not finite; leaves the run if that recurs."""
        start, members = self._shared.tensors, self.recovery.members
        weights = self._model.weights()
        if all((each.isfinite() | (each == start[name])).all() for name, each in weights.items()):
            return
        recent = self._shared.landed - self._reset_at <= 1
        self._resets, self._reset_at = self._resets + 1 if recent else 1, self._shared.landed
        if self._resets >= _RESETS:
            members.close()
            raise NonFiniteError(
                f"local_sgd: the weights of node {members.node} were not finite {_RESETS} times in a row; "
                "the others continue without it. Its optimizer's state may be corrupt: restart it"
            )
        _LOG.warning("node %d: its weights are not finite; it is reset to the shared model", members.node)
        with self._model.inference_mode():
            copy(weights, start)

    def status(self) -> Mapping[str, Any]:
        shared = self._shared
        return self._rounds.progress() | {"landed": shared.landed, "start": digest(shared.start.values)}

    def rebuild(self, roster: Roster) -> None:
        """Sends the newest start to the nodes that lack it, and resumes all nodes from the same step."""
        shared, own, statuses = self._shared, self.recovery.members.node, roster.statuses
        self._placement.group = group = roster.group.process_group
        order = {n: (each["landed"], n in roster.current, each["round"], -n) for n, each in statuses.items()}
        source = max(order, key=order.__getitem__, default=roster.nodes[0])
        newest = statuses.get(source)
        alike = {n for n, each in statuses.items() if newest and _model_of(each) == _model_of(newest)}
        alike = {*roster.current} & alike | {source}
        donors = {node: source for node in roster.nodes if node not in alike}
        model = self._model.tensors()
        others = lacking(group, roster.nodes, donors, model.frozen | model.buffers)
        arrived = transfer(
            group, roster.nodes, donors, lambda: self._shared_state(others), self._most_nbytes()
        )
        if arrived is not None:
            was_sent = own in roster.current and newest is not None and newest["landed"] == shared.landed + 1
            self._take(arrived, self._missed if was_sent else None)
        elif self._broken and shared.options.feedback is not None:
            shared.options.feedback.forget_step()
        self._broken, self._missed, self._loaded, shared.resumed = False, None, False, None
        if statuses:
            self._model.touched = {*shared.tensors}
        if statuses and (self._rounds.needs_equal_steps() or own not in alike):
            self._rounds.catch_up(max((statuses[n] for n in sorted(alike)), key=itemgetter("round", "since")))
        self._resize(len(roster.nodes))
        self._share_policy(roster, source)
        if donors:  # no timeout may start while a model is still being transferred
            group.barrier().wait()

    def _share_policy(self, roster: Roster, source: int) -> None:
        """Gives all nodes the state of the policy at ``source``, so that they choose the same codecs."""
        policy = self._shared.options.codec
        if not hasattr(policy, "state_dict"):
            return
        others = {node: source for node in roster.nodes if node != source}
        state = transfer(roster.group.process_group, roster.nodes, others, policy.state_dict, _POLICY_NBYTES)
        try:  # the source, too, drops the measurements that the former group did not agree on
            policy.load_state_dict(policy.state_dict() if state is None else state)
        except (KeyError, TypeError, ValueError) as error:
            raise PeerError(f"a peer has sent no state of this policy: {error}") from error

    def _shared_state(self, others: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the state that another node needs to resume from the last outer step."""
        state = restored(snapshot.save(self._rounds))
        state.pop("learning", None)  # the status has it
        return {"local": {**state, "feedback": None}, "others": others}

    def _most_nbytes(self) -> int:
        """Returns a bound on the bytes of `_shared_state`, for an outer optimizer with up to five vectors."""
        model = self._model.tensors()
        tensors = (model.trained | model.frozen | model.buffers).values()
        return int(sum(24 * each.numel() + each.nbytes + 4096 for each in tensors)) + (1 << 20)

    def _take(self, state: Any, missed: Message | None) -> None:
        """Resumes from another node's `_shared_state`, which already includes the message ``missed``."""
        placement, checks = self._placement, self._rounds.checks
        counts = placement.bytes_sent, placement.raw_bytes, self._schedule.steps
        try:
            self.load(state["local"])
        except (KeyError, TypeError, ValueError) as error:
            raise PeerError(f"a peer has sent no state of this run: {error}") from error
        placement.bytes_sent, placement.raw_bytes, self._schedule.steps = counts
        checks.resumed, checks.stepped = None, True
        model = self._model.tensors()
        with self._model.inference_mode():
            if missed is not None and missed.update is not None and missed.update.before is not None:
                missed.update.keep_progress(missed.spans)  # keeps the inner steps taken during the delay
            else:
                copy(self._model.weights(), self._shared.tensors)
            take_finite(model.frozen | model.buffers, state["others"])
            self._model.agree_on_all()

    def _resize(self, world: int) -> None:
        """Rescales the residuals for a new number of nodes, so that their mean is preserved (`reshard`)."""
        self._rounds.regrouped(world)
        feedback = self._shared.options.feedback
        if feedback is not None and world != self._world:
            state = restored(feedback.state_dict())
            for each in (*state["residuals"].values(), *state["velocities"].values()):
                each.mul_(world / self._world)
            feedback.load_state_dict(state)
        self._world = world


def _model_of(status: Mapping[str, Any]) -> tuple[int, int]:
    return status["landed"], status["start"]
