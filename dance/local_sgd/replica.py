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
from typing import Any

from dance.base.snapshot import rank_and_world, restored
from dance.distributed.members import Members
from dance.distributed.model_tensors import digest
from dance.distributed.recovery import Recovery, Roster, lacking, take_finite, transfer
from dance.distributed.toolkit import group_and_state
from dance.distributed.torch_internals import set_timeout
from dance.errors import NonFiniteError, PeerError
from dance.local_sgd.learning import from_list
from dance.local_sgd.message import Message
from dance.local_sgd.vectors import copy

_LOG = logging.getLogger("dance.elastic")
_LIMIT_S = 60.0  # timeout of the first message; doubled after each failure with no node lost
_FIRST_S = 30.0  # how long a node may be silent until the duration of a message is known
_RESETS = 3  # consecutive resets of non-finite weights after which a node leaves


class LocalReplica:
    """Runs the steps of ``local``, a `LocalSGD`, with the nodes that are currently present."""

    def __init__(self, local: Any, members: Members, settings: Mapping[str, Any]) -> None:
        self._local = local
        model = local._model.tensors()
        layout = {
            name: [*each.shape] for name, each in (model.trained | model.frozen | model.buffers).items()
        }
        compared = {name: str(value) for name, value in settings.items()}
        compared["model"] = hashlib.sha256(json.dumps(layout, sort_keys=True).encode()).hexdigest()[:16]
        self.recovery = Recovery(
            members, "local_sgd", compared, least=local._least, wait_s=local._wait_s, report=_LOG.warning
        )
        self._limit_s = _LIMIT_S
        self._limited: Any = None  # the group and timeout that were last applied
        self._broken = False  # whether a message was sent but not applied at this node
        self._missed: Message | None = None  # that message, if it had a delay
        self._loaded = False  # whether a snapshot was loaded since the last regrouping
        self._resets, self._reset_at = 0, 0
        self._stuck = 0  # errors since a message was last applied
        roster = self.recovery.enter()
        if members.joins and not roster.statuses:
            _LOG.warning("no node still has the previous run's model; resuming from the nodes' checkpoints")
        members.allow(_FIRST_S)
        self._world = len(roster.nodes)
        local._group = roster.group.process_group

    def step(self, count: Callable[[], object]) -> bool:
        """Counts an inner step with ``count``; returns whether a round has ended."""
        local, before = self._local, self._local.round
        met = self._meet_if_due()
        # If the step count decides what is sent, regrouping has already set it equally at all nodes.
        if not (self._is_aligned() and (met or self._is_due())):
            self._guarded(count)
        while self._is_due():
            self._guarded(lambda: local._synchronize(None))
        return bool(local.round != before)

    def sync(self, synchronize: Callable[[], object]) -> None:
        """Ends the round with ``synchronize``, unless regrouping shows that the others have ended it."""
        before = self._local.round
        self._meet_if_due()
        while self._local.round == before:
            self._guarded(synchronize)

    def wait(self) -> None:
        """Waits for the pending message, or reverts it on failure, so that a snapshot can be taken."""
        if self._local._message is not None:
            self._guarded(self._local._message.wait)

    def placed(self, state: Mapping[str, Any]) -> Mapping[str, Any]:
        """Relabels a snapshot with this node's current rank; the next step compares it with the others'."""
        self.wait()
        self._loaded = True
        if "ranks" in state:
            return state
        rank, world = rank_and_world(self._local._group)
        return {**restored(state), "rank": rank, "world": world}

    def meet(self) -> None:
        """Applies the pending message, then regroups to compare the start with the other nodes'."""
        if self._guarded(self._local._receive):
            self._recover(None)

    def _meet_if_due(self) -> bool:
        if due := self._loaded or self.recovery.changed():
            self.meet()
        return due

    def _is_aligned(self) -> bool:
        return bool(self._local.delay or self._local._learning)

    def _is_due(self) -> bool:
        return bool(not self._local.delay and self._local._since >= self._local.every)

    def _guarded(self, work: Callable[[], object]) -> bool:
        """Calls ``work`` and recovers if it fails. Returns False if recovery has regrouped the nodes."""
        local = self._local
        pending, landed, start_s = local._message, local._landed, time.monotonic()
        self._set_limit()
        try:
            work()
        except NonFiniteError as error:  # at all nodes, with nothing changed
            self._count(error, most=2 * _RESETS)
            self._reset_weights()
            return True
        except (PeerError, RuntimeError, ValueError) as error:
            group_and_state(local._group)[1].worker.drain()  # nothing may change residuals any more
            # A ValueError may mean that nodes differ in their start, which regrouping repairs.
            failure = None if isinstance(error, ValueError) else error
            if failure is None:
                self._count(error, most=1)
            self._broken, self._missed, local._message = True, pending, None
        else:
            if local._landed > landed:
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
        if self._limited != (self._local._group, self._limit_s):
            group, state = group_and_state(self._local._group)
            state.wire.timeout_s = self._limit_s
            set_timeout(group, timedelta(seconds=self._limit_s))
            self._limited = self._local._group, self._limit_s

    def _reset_weights(self) -> None:
        """Resets this node's weights to the start if they are not finite; leaves the run if that recurs."""
        local, members = self._local, self.recovery.members
        weights = local._model.weights()
        if all((each.isfinite() | (each == local._start[name])).all() for name, each in weights.items()):
            return
        recent = local._landed - self._reset_at <= 1
        self._resets, self._reset_at = self._resets + 1 if recent else 1, local._landed
        if self._resets >= _RESETS:
            members.close()
            raise NonFiniteError(
                f"local_sgd: the weights of node {members.node} were not finite {_RESETS} times in a row; "
                "the others continue without it. Its optimizer's state may be corrupt: restart it"
            )
        _LOG.warning("node %d: its weights are not finite; it is reset to the shared model", members.node)
        with local._inference_mode():
            copy(weights, local._start)

    def status(self) -> Mapping[str, Any]:
        local = self._local
        status = {"round": local.round, "since": local._since, "landed": local._landed}
        status["start"] = digest(local._start_vector.values)
        if local._learning is not None:
            used = [str(local.codec), local.every, local.delay]
            status["learning"] = {**local._learning.state_dict(), "used": used}
        return status

    def rebuild(self, roster: Roster) -> None:
        """Sends the newest start to the nodes that lack it, and resumes all nodes from the same step."""
        local, own, statuses = self._local, self.recovery.members.node, roster.statuses
        local._group = roster.group.process_group
        order = {n: (each["landed"], n in roster.current, each["round"], -n) for n, each in statuses.items()}
        source = max(order, key=order.__getitem__, default=roster.nodes[0])
        newest = statuses.get(source)
        alike = {n for n, each in statuses.items() if newest and _model_of(each) == _model_of(newest)}
        alike = {*roster.current} & alike | {source}
        donors = {node: source for node in roster.nodes if node not in alike}
        model, route = local._model.tensors(), (local._group, roster.nodes, donors)
        others = lacking(*route, model.frozen | model.buffers)
        arrived = transfer(*route, lambda: self._shared_state(others), self._most_nbytes())
        if arrived is not None:
            was_sent = own in roster.current and newest is not None and newest["landed"] == local._landed + 1
            self._take(arrived, self._missed if was_sent else None)
        elif self._broken and local.feedback is not None:
            local.feedback.forget_step()
        self._broken, self._missed, self._loaded, local._resumed = False, None, False, None
        if statuses:
            local._trained = {*local._start}
        if statuses and (self._is_aligned() or own not in alike):
            self._follow(max((statuses[n] for n in sorted(alike)), key=lambda s: (s["round"], s["since"])))
        self._resize(len(roster.nodes))
        if donors:  # no timeout may start while a model is still being transferred
            local._group.barrier().wait()

    def _shared_state(self, others: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the state that another node needs to resume from the last outer step."""
        local = self._local
        state = {name: value for name, value in restored(local.state_dict()).items() if name != "learning"}
        return {"local": {**state, "feedback": None}, "others": others}

    def _most_nbytes(self) -> int:
        """Returns a bound on the bytes of `_shared_state`, for an outer optimizer with up to five vectors."""
        model = self._local._model.tensors()
        tensors = (model.trained | model.frozen | model.buffers).values()
        return int(sum(24 * each.numel() + each.nbytes + 4096 for each in tensors)) + (1 << 20)

    def _take(self, state: Any, missed: Message | None) -> None:
        """Resumes from another node's `_shared_state`, which already includes the message ``missed``."""
        local = self._local
        counts = local.bytes_sent, local.raw_bytes
        try:
            local.load_state_dict(state["local"])
        except (KeyError, TypeError, ValueError) as error:
            raise PeerError(f"a peer has sent no state of this run: {error}") from error
        local.bytes_sent, local.raw_bytes = counts
        local._resuming, local._checked = None, True
        model = local._model.tensors()
        with local._inference_mode():
            if missed is not None and missed.update is not None and missed.update.before is not None:
                missed.update.keep_progress(missed.spans)  # keeps the inner steps taken during the delay
            else:
                copy(local._model.weights(), local._start)
            take_finite(model.frozen | model.buffers, state["others"])
            local._model.agree_on_all()

    def _follow(self, status: Mapping[str, Any]) -> None:
        """Adopts the round, step and automatic choices of the most advanced node."""
        local = self._local
        local.round, local._since = status["round"], status["since"]
        if local._learning is not None:
            local._learning.load_state_dict(status["learning"])
            local._learning.last, local._learning.limits_are_new = status["learning"]["last"], False
            used = from_list(status["learning"]["used"])
            local.codec, local.every, local.delay = used.codec, used.every, used.delay
        if local.delay and local._since >= local.every:
            local._end_round()

    def _resize(self, world: int) -> None:
        """Rescales the residuals for a new number of nodes, so that their mean is preserved (`reshard`)."""
        local = self._local
        if local._learning is not None:
            local._learning._world = world
        if local.feedback is not None and world != self._world:
            snapshot = restored(local.feedback.state_dict())
            for each in (*snapshot["residuals"].values(), *snapshot["velocities"].values()):
                each.mul_(world / self._world)
            local.feedback.load_state_dict(snapshot)
        self._world = world


def _model_of(status: Mapping[str, Any]) -> tuple[int, int]:
    return status["landed"], status["start"]
