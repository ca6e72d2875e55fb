"""`LocalSGD` with ``members``: the replica that `Recovery` rebuilds when nodes are lost, return or join.

A message changes nothing until all of it has arrived. So after a failure a node either has the newest shared
weights, or copies them from a donor. If no node received the message, the residuals are reverted.

Sending changes the residuals, so they are provisional while ``has_unapplied`` is set.
"""

from __future__ import annotations

import hashlib
import json
import logging
import time
from collections.abc import Callable, Mapping
from datetime import timedelta
from operator import itemgetter
from typing import Any, TypedDict, cast

import torch

from dance.base.snapshot import rank_and_world, unwrap_snapshot
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.groups.model_tensors import digest
from dance.distributed.groups.settings_check import wait_for_ranks
from dance.distributed.groups.torch_internals import get_timeout, is_registered, set_timeout
from dance.distributed.members import Members
from dance.distributed.recovery import Recovery, Roster, lacking, take_finite, transfer
from dance.errors import NonFiniteError, PeerError
from dance.local_sgd import snapshot
from dance.local_sgd.hand_count import HandCount
from dance.local_sgd.message import Message
from dance.local_sgd.model import Tensors, TrackedModel
from dance.local_sgd.receipts import Receipts
from dance.local_sgd.rounds import Progress, Rounds
from dance.local_sgd.script_calls import DeadlockError
from dance.local_sgd.vectors import copy_tensors

_LOG = logging.getLogger("dance.elastic")
_FIRST_SILENCE_S = 30.0  # how long a node may be silent until the duration of a message is known
_POLICY_NBYTES = 1 << 26  # bound on the state of a policy
_MAX_RESETS = 3  # consecutive resets of non-finite weights after which a node leaves
_MIN_TIMEOUT_S = 10.0
_SILENCE_MESSAGES = 2.0  # a node may be silent for the duration of this many messages
_STATE_NBYTES_PER_ELEMENT = 24  # in float32: the start, and up to five vectors of an outer optimizer
_STATE_NBYTES_PER_TENSOR = 4096  # for its name and its shape
_STATE_BASE_NBYTES = 1 << 20


class _Status(Progress):
    """The report of a node to the others when they regroup."""

    landed: int  # the number of messages that it has applied
    start: int  # the digest of its start


class _DonorState(TypedDict):
    """The state that a node copies from its donor."""

    local: Mapping[str, object]  # a snapshot without residuals
    others: Mapping[str, torch.Tensor | None]  # frozen parameters and buffers; None if no node lacks one


def enter(
    members: Members, model: TrackedModel, settings: Mapping[str, object], *, min_nodes: int, wait_s: float
) -> Recovery:
    """Waits for the first group of nodes, which must have the same ``settings`` and layout of the model."""
    layout = {name: list(tensor.shape) for name, tensor in _list_tensors(model).items()}
    setting_texts = {name: str(value) for name, value in settings.items()}
    layout_json = json.dumps(layout, sort_keys=True)
    setting_texts["model"] = hashlib.sha256(layout_json.encode()).hexdigest()[:16]
    recovery = Recovery(
        members, "local_sgd", setting_texts, min_nodes=min_nodes, wait_s=wait_s, report=_LOG.warning
    )
    roster = recovery.enter()
    if members.joins and not roster.statuses:
        _LOG.warning("no node still has the previous run's model; resuming from the nodes' checkpoints")
    members.allow(_FIRST_SILENCE_S)  # the others wait that long for this node's heartbeats
    return recovery


class LocalReplica:
    """Runs ``rounds`` with the nodes that are currently present; ``recovery`` is the result of `enter`."""

    def __init__(self, rounds: Rounds, recovery: Recovery, *, wait_s: float) -> None:
        self.recovery = recovery
        self.hand_count = HandCount()
        self._rounds = rounds
        self._schedule = rounds.schedule
        self._shared = rounds.shared
        self._model = rounds.shared.model
        self._placement = rounds.shared.placement
        self._world = len(recovery.roster.nodes)
        self._wait_s = wait_s
        self._receipts: Receipts | None = None  # of the latest round, until they are awaited
        self._missed_message: Message | None = None  # a delayed message that failed at this node
        self._has_loaded = False  # whether a snapshot was loaded since the last regrouping
        self._has_outdated_weights = False  # whether the script has loaded an older model than the run's
        self._has_trained = False
        self._num_resets = 0
        self._num_applied_at_reset = 0
        self._num_errors = 0  # errors since a message was last applied
        rounds.after_round = self._record_round

    def step(self) -> bool:
        """Counts an inner step; returns whether a round has ended."""
        schedule = self._schedule
        round_before = schedule.round
        steps_before = schedule.steps
        position = self._get_position()
        self._begin_call()
        if self.hand_count.missed_steps > schedule.extra_steps:  # so many would lead far from the others
            self._restore_weights()
        # Regrouping may move this node ahead. A further step could then be one beyond the end of the run.
        while self._get_position() == position and not self.hand_count.missed_steps:
            self._run_or_recover(self._rounds.step)
        self._finish_round()
        if schedule.extra_steps and not self._rounds.is_late():
            self.hand_count.record_step(schedule.steps - steps_before, schedule.every)
        return schedule.round != round_before

    def _get_position(self) -> tuple[int, int, int, bool]:
        """Returns a value that every step changes."""
        schedule = self._schedule
        return schedule.round, schedule.steps, schedule.extra_steps_taken, self._rounds.is_done()

    def sync(self) -> None:
        """Ends the round, unless regrouping shows that the others have, and waits until all have."""
        self.finish_loading()
        self._finish_round()  # this node may have joined at the very end of a round
        syncs_before = self._rounds.sync_count()
        self._begin_call()
        while self._rounds.sync_count() == syncs_before:
            self._run_or_recover(self._rounds.sync)
        self._run_or_recover(self._await_receipts)

    def close(self, *, finished: bool | None) -> None:
        """Leaves the run. After a round that has just ended, it first serves nodes that have missed it."""
        if self._has_outdated_weights:  # it has joined in the last round, and taken no step
            self._has_outdated_weights = False
            self._restore_weights()
        is_orderly = not self._rounds.emergencies.is_emergency() if finished is None else finished
        if is_orderly and self._rounds.is_idle() and is_registered(self.recovery.roster.group.message_group):
            try:
                self._run_or_recover(self._await_receipts)
            except PeerError as error:
                _LOG.warning("other nodes may lack the last round: %s", error)
        self.recovery.members.close(finished=finished)

    def _record_round(self) -> None:
        """Tells the others that this node has applied the last message of a round."""
        self.recovery.record_round()
        self._receipts = Receipts(self.recovery.roster.group.message_group, self._schedule.steps)
        self._placement.bytes_sent += self._receipts.bytes_sent

    def _await_receipts(self) -> None:
        """Waits until all nodes have applied the round that has just ended, and takes the latest step."""
        receipts = self._receipts
        self._receipts = None
        if receipts is not None:
            self._schedule.steps = receipts.wait()

    def size(self) -> int:
        """Returns the number of nodes that are present."""
        return self._world

    def wait(self) -> None:
        """Waits for the pending message, or reverts it on failure, so that a snapshot can be taken."""
        if self._rounds.pending is not None:
            self._run_or_recover(self._rounds.pending.wait)

    def load(self, state: Mapping[str, Any]) -> None:
        """Loads a snapshot, whatever this node's rank was; the next step compares it with the others'."""
        self.wait()
        state = self._relabel(state)
        is_new_process = not self._has_trained and not self._has_loaded
        self._has_outdated_weights = is_new_process and snapshot.load_if_outdated(self._rounds, state)
        if not self._has_outdated_weights:
            snapshot.load(self._rounds, state)
            self._has_loaded = True
            self._shared.has_unapplied = False

    def _relabel(self, state: Mapping[str, Any]) -> Mapping[str, Any]:
        """Returns a snapshot as one of this node's present rank."""
        if "ranks" in state:  # a result of full_state_dict
            return state
        rank, world = rank_and_world(self._placement.group)
        return {**unwrap_snapshot(state), "rank": rank, "world": world}

    def finish_loading(self) -> None:
        """Gives this node the newest model after `load`. It regroups only if that needs the others."""
        if self._has_outdated_weights:
            self._has_outdated_weights = False
            survey = self._model.survey(buffers=False)
            self._restore_weights()
            if survey.changed_digests:  # of frozen parameters, which only a peer can restore
                self.recovery.members.joins = True
                self._meet()
        if self._has_loaded:
            self._meet()

    def _restore_weights(self) -> None:
        """Puts the shared weights and buffers into the model."""
        with self._model.inference_mode():
            copy_tensors(self._model.weights(), self._shared.tensors)
            self._model.restore_buffers()
        self._model.loaded = {}

    def _meet(self) -> None:
        """Applies the pending message, then regroups to compare the start with the other nodes'."""
        if self._run_or_recover(self._rounds.receive):
            self.recovery.recover()

    def _begin_call(self) -> None:
        """Regroups if a snapshot was loaded or the nodes have changed, and completes an interrupted round."""
        self._has_trained = True
        self.finish_loading()
        if self.recovery.changed():
            self._meet()
        self._finish_round()

    def _finish_round(self) -> None:
        """Averages if all steps of a round without a delay are taken."""
        while not self._schedule.delay and self._schedule.is_over():
            self._run_or_recover(self._rounds.average)

    def _run_or_recover(self, work: Callable[[], object]) -> bool:
        """Calls ``work`` and recovers if it fails. Returns False if recovery has regrouped the nodes."""
        pending = self._rounds.pending
        num_applied_before = self._shared.num_applied
        start_s = time.monotonic()
        try:
            work()
        except DeadlockError:
            raise
        except NonFiniteError as error:  # at all nodes, with nothing changed
            self._count_error(error, max_errors=2 * _MAX_RESETS)
            self._reset_weights()
            return True
        except (PeerError, RuntimeError, ValueError) as error:
            _, group_state = get_group_and_state(self._placement.group)
            group_state.worker.drain()  # waits for the group's calls, which may still change residuals
            # A ValueError may mean that nodes differ in their start, which regrouping repairs.
            failure = None if isinstance(error, ValueError) else error
            if failure is None:
                self._count_error(error, max_errors=1)
            # The failure may have come after the pending message was applied or refused.
            if (
                pending is not None
                and not pending.is_refused
                and self._shared.num_applied == num_applied_before
            ):
                self._missed_message = pending
            self._rounds.pending = None
        else:
            if self._shared.num_applied > num_applied_before:
                self._num_errors = 0
                background_s = 0.0 if pending is None else pending.cost.seconds
                message_s = max(time.monotonic() - start_s, background_s)
                self.recovery.members.allow(_SILENCE_MESSAGES * message_s)
            return True
        self.recovery.recover(failure)
        return False

    def _count_error(self, error: Exception, *, max_errors: int) -> None:
        """Raises ``error`` after more than ``max_errors`` without a successful message between them."""
        self._num_errors += 1
        if self._num_errors > max_errors:
            raise error

    def _reset_weights(self) -> None:
        """Resets this node's weights to the start if they are not finite; leaves the run if that recurs."""
        start = self._shared.tensors
        members = self.recovery.members
        weights = self._model.weights()
        # An infinite constant, such as a mask, is valid if the start has it too.
        if all((weight.isfinite() | (weight == start[name])).all() for name, weight in weights.items()):
            return
        messages_since_reset = self._shared.num_applied - self._num_applied_at_reset
        if messages_since_reset > 1:
            self._num_resets = 0
        self._num_resets += 1
        self._num_applied_at_reset = self._shared.num_applied
        if self._num_resets >= _MAX_RESETS:
            members.close(finished=False)
            raise NonFiniteError(
                f"local_sgd: the weights of node {members.node} were not finite {_MAX_RESETS} times in a "
                "row; the others continue without it. Its optimizer's state may be corrupt: restart it"
            )
        _LOG.warning("node %d: its weights are not finite; it is reset to the shared model", members.node)
        with self._model.inference_mode():
            copy_tensors(weights, start)

    def status(self) -> _Status:
        """Returns this node's report to the others when they regroup."""
        shared = self._shared
        return {**self._rounds.progress(), "landed": shared.num_applied, "start": digest(shared.start.values)}

    def rebuild(self, roster: Roster) -> None:
        """Sends the newest start to the nodes that lack it, and resumes all nodes from the same step."""
        group = roster.group.message_group
        self._placement.group = group
        self._placement.user_group = roster.group.process_group
        self._receipts = None
        source = _find_newest_node(roster)
        up_to_date_nodes = _find_nodes_like(source, roster)
        donors = {node: source for node in roster.nodes if node not in up_to_date_nodes}
        self._share_start(roster, source, donors)
        if roster.statuses:  # there are none at the beginning of a run
            self._model.touched = set(self._shared.tensors)  # the next messages send all parameters
            self._catch_up(roster, up_to_date_nodes)
        self._rescale_residuals(len(roster.nodes))
        self._share_policy(roster, source)
        if donors:  # no node may leave, and no timeout may start, while a model is being transferred
            wait_for_ranks(group)
        # Heartbeats find lost nodes. This bounds the wait for a deadlocked one, and grows for a slow link.
        timeout_s = max(self._wait_s, _MIN_TIMEOUT_S) * 2**self.recovery.failures
        if timeout_s < get_timeout(group).total_seconds():
            set_timeout(group, timedelta(seconds=timeout_s))

    def _share_start(self, roster: Roster, source: int, donors: Mapping[int, int]) -> None:
        """Copies the state of ``source`` to the nodes that have a donor; the others revert a lost message."""
        shared = self._shared
        group = roster.group.message_group
        tensors = self._model.tensors()
        # At a donor, this puts None in place of the tensors that its receivers have already.
        untrained_tensors = lacking(group, roster.nodes, donors, tensors.frozen | tensors.buffers)
        state = transfer(
            group,
            roster.nodes,
            donors,
            lambda: self._export_state(untrained_tensors),
            self._max_state_nbytes(),
        )
        if state is not None:  # this node has a donor
            missed_message = self._missed_message if self._is_one_message_behind(source, roster) else None
            self._import_state(state, missed_message)
        elif shared.has_unapplied and shared.options.feedback is not None:
            shared.options.feedback.forget_step()  # restores the residuals from before that message
        shared.has_unapplied = False
        self._missed_message = None
        self._has_loaded = False
        shared.resume_point = None  # the next message need not compare a loaded start among the nodes

    def _catch_up(self, roster: Roster, up_to_date_nodes: set[int]) -> None:
        """Takes the counters of the most advanced node. Without a delay a node keeps its place in a round."""
        statuses = [_read_status(roster, node) for node in sorted(up_to_date_nodes)]
        latest_status = max(statuses, key=itemgetter("round", "since"))  # the round, and the steps within it
        if self._rounds.needs_equal_steps() or self.recovery.members.node not in up_to_date_nodes:
            self._rounds.catch_up(latest_status)
        else:
            steps_before_round = latest_status["steps"] - latest_status["since"]
            self._schedule.steps = steps_before_round + self._schedule.steps_in_round

    def _is_one_message_behind(self, source: int, roster: Roster) -> bool:
        """Returns whether ``source`` has applied the message that this node has sent last."""
        if self.recovery.members.node not in roster.current or source not in roster.statuses:
            return False
        return _read_status(roster, source)["landed"] == self._shared.num_applied + 1

    def _share_policy(self, roster: Roster, source: int) -> None:
        """Gives all nodes the state of the policy at ``source``, so that they choose the same codecs."""
        policy = self._shared.options.codec
        if not hasattr(policy, "state_dict"):
            return
        donors = {node: source for node in roster.nodes if node != source}
        state = transfer(roster.group.message_group, roster.nodes, donors, policy.state_dict, _POLICY_NBYTES)
        try:  # the source, too, drops the measurements that the former group did not agree on
            policy.load_state_dict(policy.state_dict() if state is None else state)
        except (KeyError, TypeError, ValueError) as error:
            raise PeerError(f"a peer has sent no state of this policy: {error}") from error

    def _export_state(self, untrained_tensors: Mapping[str, torch.Tensor | None]) -> _DonorState:
        """Returns the state that another node needs to resume from the last outer step."""
        state = unwrap_snapshot(snapshot.save(self._rounds))
        state.pop("learning", None)  # the state of every="auto", which travels in the status
        state["feedback"] = None  # every node keeps its own residuals
        return _DonorState(local=state, others=untrained_tensors)

    def _max_state_nbytes(self) -> int:
        """Returns a bound on the bytes of `_export_state`, for an outer optimizer with up to five vectors."""
        nbytes = _STATE_BASE_NBYTES
        for tensor in _list_tensors(self._model).values():
            nbytes += _STATE_NBYTES_PER_ELEMENT * tensor.numel() + tensor.nbytes + _STATE_NBYTES_PER_TENSOR
        return nbytes

    def _import_state(self, state: _DonorState, missed_message: Message | None) -> None:
        """Resumes from another node's `_export_state`, which already includes ``missed_message``."""
        placement = self._placement
        # These counters describe this node, so the donor's must not replace them.
        bytes_sent = placement.bytes_sent
        raw_bytes = placement.raw_bytes
        try:
            snapshot.load(self._rounds, self._relabel(state["local"]))
        except (KeyError, TypeError, ValueError) as error:
            raise PeerError(f"a peer has sent no state of this run: {error}") from error
        placement.bytes_sent = bytes_sent
        placement.raw_bytes = raw_bytes
        # The weights are set below, so the first step need not compare them with the snapshot.
        self._rounds.saved_digests = None
        self._rounds.has_stepped = True
        tensors = self._model.tensors()
        with self._model.inference_mode():
            if missed_message is not None and missed_message.is_delayed:
                # The weights become the new start plus their change since they were copied for sending, which
                # keeps the steps taken during the delay.
                missed_message.update.rebase_weights(missed_message.update.spans)
            else:
                copy_tensors(self._model.weights(), self._shared.tensors)
            # Copy the finite elements of the donor's untrained tensors, and mark these as equal at all nodes.
            take_finite(tensors.frozen | tensors.buffers, state["others"])
            self._model.record_full_agreement()

    def _rescale_residuals(self, world: int) -> None:
        """Rescales the residuals for a new number of nodes, so that their mean is preserved."""
        self._rounds.on_regroup(world)
        feedback = self._shared.options.feedback
        if feedback is not None and world != self._world:
            state = unwrap_snapshot(feedback.state_dict())
            for tensor in (*state["residuals"].values(), *state["velocities"].values()):
                tensor.mul_(world / self._world)
            feedback.load_state_dict(state)
        self._world = world


def _list_tensors(model: TrackedModel) -> Tensors:
    """Returns all parameters and buffers of ``model`` by name."""
    tensors = model.tensors()
    return tensors.trained | tensors.frozen | tensors.buffers


def _read_status(roster: Roster, node: int) -> _Status:
    """Returns the result of `LocalReplica.status` at ``node``."""
    return cast(_Status, roster.statuses[node])


def _find_newest_node(roster: Roster) -> int:
    """Returns the node that has applied the most messages; of several, one that has stayed in the run."""

    def make_sort_key(node: int) -> tuple[int, bool, int, int]:
        """Orders nodes by applied messages, by having stayed, by round, and last by the lowest number."""
        status = _read_status(roster, node)
        return status["landed"], node in roster.current, status["round"], -node

    return max(roster.statuses, key=make_sort_key, default=roster.nodes[0])


def _find_nodes_like(source: int, roster: Roster) -> set[int]:
    """Returns ``source``, and the nodes that have stayed in the run and hold the same start."""
    nodes = {source}
    for node, status in roster.statuses.items():
        has_same_start = all(status[key] == roster.statuses[source][key] for key in ("landed", "start"))
        if has_same_start and node in roster.current:
            nodes.add(node)
    return nodes
