"""`Members`: tracks live and lost nodes, and forms new process groups of the live ones."""

from __future__ import annotations

import atexit
import math
import os
import sys
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import NoReturn

import torch.distributed as dist

from dance.base import slurm
from dance.base.launch import check_launcher_variables
from dance.base.patching import PatchSet
from dance.base.site_names import get_withdrawn_ranks
from dance.distributed.groups.torch_internals import Store
from dance.distributed.groups.tracebacks import unmark_tracebacks
from dance.distributed.groups.trainer_group import expect_trainer
from dance.distributed.members.board import Board
from dance.distributed.members.connection import Notes
from dance.distributed.members.machine import Machine, Placement
from dance.distributed.members.presence import Presence
from dance.distributed.members.progress import Position, Progress
from dance.distributed.members.proposal import Expulsion, Proposer
from dance.distributed.members.records import History
from dance.distributed.members.seat import Group, Seat, pause_polling
from dance.distributed.members.world import init_world
from dance.errors import PeerError

_POLL_S = 0.01
_LOADING_S = 10.0  # for which a node without a checkpoint waits for those of the others


class Members:
    """Tracks which nodes of a run are alive, and forms a new process group of them after a failure.

        members = Members(store, node, range(4))
        group = members.regroup()
        while training:
            try: ...                                  # over group.process_group
            except PeerError: group = members.regroup()

    All nodes must reach ``store``, for example a TCPStore. While it is down `regroup` waits, and then raises
    PeerError; at a restarted TCPStore the nodes meet again and keep their models. ``nodes`` are the initial
    nodes, and ``node`` is this one. With ``joins`` it never starts a run but waits until the others admit it,
    as does every node that finds a run in progress. A second process for a live node raises ValueError.

    A node is lost 0.4 s after its process ends, or after ``timeout_s`` without a heartbeat. Operations of the
    current group then fail, even those that wait for other nodes, and `explain` names the lost node. They
    also fail when a connection is reset, but then no node is lost. A slow node is not lost either: a
    background thread sends its heartbeats, and `allow` extends their deadline.

    ``group_timeout`` is the timeout of the groups' operations; None uses torch.distributed's default.

    ``group.joined`` names the nodes that need the model. Call `regroup` also when `waiting` names a node. A
    collective of your own fails if a node is lost or joins during it, except after `per_machine`.

    If all nodes are lost, or have saved and closed, start them again in any order. They wait up to a minute
    for each other, and longer for the node with the newest checkpoint, unless DANCE_ABSENT_NODES names it. A
    node that starts after the run has ended raises `dance.errors.RunEndedError`: after a minute, or after 10
    seconds if the others have called ``close(finished=True)``. The nodes wait ten minutes for a lost store,
    and in gossip one. If the store is lost together with all nodes, a restart needs all of them.

    If a node dies between a save and its next heartbeat, the others do not know of that checkpoint. If its
    own kernel aborts a connection during a write, as ``ss -K`` does, gloo can crash or freeze it; start it
    again.
    """

    def __init__(
        self,
        store: Store,
        node: int,
        nodes: Collection[int],
        *,
        timeout_s: float = 5.0,
        joins: bool = False,
        group_timeout: timedelta | None = None,
    ) -> None:
        if not timeout_s > 0.0:
            raise ValueError(f"members: expected timeout_s above 0, got {timeout_s}")
        if node not in nodes and not joins:
            raise ValueError(f"members: node {node} is none of {sorted(nodes)}; pass joins=True to add it")
        self.node = node
        self.machine = Machine()
        self.progress = Progress(nodes)
        self._nodes = frozenset(nodes)
        self._timeout_s = timeout_s
        self._num_rounds = 0
        self._num_saved_rounds = 0
        self._seat = Seat(store, node, timeout_s, group_timeout or dist.default_pg_timeout, joins=joins)
        self._patches = PatchSet()
        self._patches.on_undo(unmark_tracebacks)  # a group marks them if it becomes the default one
        atexit.register(self._close_at_exit)  # threads must not wake up in an interpreter that is gone

    @classmethod
    def from_env(cls, *, timeout_s: float = 5.0, joins: bool = False) -> Members:
        """Returns the members of a run that RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT describe.

        It replaces ``init_process_group``, which a restarted process cannot call again: the first `regroup`
        creates the default group. The store is torchrun's, or else a separate process on the machine of rank
        0, which survives when rank 0 is killed (see `dance.distributed.members.host`). Under srun, Slurm's
        variables stand in for those that are not set.

        The store has no password, and listens only at MASTER_ADDR, which must be the same at all nodes. It
        listens on all interfaces if that address is not rank 0's own, as behind NAT, or is a host name that
        resolves to loopback there, as on Debian. torchrun's own store always listens on all interfaces. Rank
        0 should not be preemptible. Its store keeps the port for ten minutes after the last heartbeat.

        Raises:
            ValueError: A variable is missing.
        """
        from dance.distributed.members import host  # imported late, since it also runs as a program

        slurm.export_torchrun_variables()
        check_launcher_variables()
        rank = int(os.environ["RANK"])
        world_size = max(int(os.environ["WORLD_SIZE"]), rank + 1)
        nodes = set(range(world_size)) - get_withdrawn_ranks()  # those are no longer invited to the run
        nodes.add(rank)
        members = cls(host.join(rank), rank, nodes, timeout_s=timeout_s, joins=joins)
        expect_trainer(members._patches, all_start=not members.joins and len(nodes) == world_size)
        return members

    @staticmethod
    def per_machine(*, timeout_s: float = 5.0) -> Members:
        """Returns the members of a run in which each machine is one node, for `dance.attach`.

        All ranks call it in place of ``init_process_group``. ``dist.get_rank()`` and
        ``dist.get_world_size()`` then return the launcher's numbers, whichever machines are present.
        torchrun, srun and ``dance join`` tell which ranks share a machine; with only RANK and WORLD_SIZE,
        each process is one.

        Machines may differ in their number of ranks. Behind NAT, give ``dance join`` the flag ``--ranks``.
        While all machines are present, torch.distributed gives the results of DDP, also in groups from
        ``dist.new_group``. While one is absent:

        - In a sum, each absent rank counts with the mean of the others. In a gather, it appears with the
          value of the first rank that is present.
        - An absent source of a broadcast, a scatter or an ``all_to_all`` causes a ValueError. Within the loop
          and under trainers, the first rank that is present broadcasts in place of rank 0.
        - ``dist.barrier`` waits for the live ranks. Without a trainer, it raises PeerError at a machine that
          has lost a rank. Within the loop, a machine whose first rank holds the GIL for ``timeout_s`` may
          count as lost.
        - ``torch.distributed.checkpoint.save`` writes a whole checkpoint. Ranks that name the same folder
          must share a disk.

        Before the loop, a returning machine gets the results that the same calls had at the start of the run,
        which the store keeps in memory. So let each machine find its latest checkpoint by itself. Any other
        call before its first step gets a warning, and the results of that machine's ranks.

        Within the loop, barriers, and reductions and broadcasts from rank 0 of up to 1 MiB, wait for the late
        directions. A machine that makes such a call alone leaves the run. They compute in float64, so
        broadcast or gather integers above 2^53. Other calls, and all under a trainer, go through the store. A
        small one takes one or two round trips, and goes on with a warning if a rank leaves it out.

        ``dist.send``, ``dist.recv``, ``neighbor_exchange`` and sums of sparse tensors are refused, and
        without a trainer so is ``async_save``. The collectives of `dance.distributed` do not compress in
        these groups. Before torch 2.13, ``dist.new_group`` takes no ``backend``.

        Raises:
            ValueError: A variable is missing, or there is a default process group already.
            PeerError: The other ranks of this machine have not come within five minutes.
        """
        from dance.distributed.members import host  # imported late, since it also runs as a program

        if dist.is_initialized():
            raise ValueError(
                "members: per_machine() makes the default process group; remove init_process_group, and call "
                "it before TrainingArguments or Accelerator"
            )
        slurm.export_torchrun_variables()
        check_launcher_variables()
        placement = Placement.from_env()
        machine, siblings = Machine.meet(placement)
        store = host.join(placement.rank)
        members: Members = _Follower(placement.node)
        if machine.is_delegate:
            members = Members(store, placement.node, placement.nodes, timeout_s=timeout_s)
        members.machine = machine
        members.progress = Progress(placement.nodes)
        start_id = machine.draw_start_id()  # only now, since the members refuse a node that is running
        presence = Presence(
            store, placement, members.progress, siblings, start_id=start_id, timeout_s=timeout_s
        )
        init_world(Board(presence))
        return members

    @property
    def joins(self) -> bool:
        """Whether this node lacks the model. Set it to False once the node has received it from a peer."""
        return self._seat.joins

    @joins.setter
    def joins(self, joins: bool) -> None:
        self._seat.joins = joins
        self._record_training()

    @property
    def is_resuming(self) -> bool:
        """Set it from before the first `regroup` until the first round, if checkpoints are loaded between.

        The loss of the node with the newest checkpoint then makes the others wait for it.
        """
        return self._seat.is_resuming

    @is_resuming.setter
    def is_resuming(self, is_resuming: bool) -> None:
        self._seat.is_resuming = is_resuming
        self._record_training()

    def expects_checkpoint(self) -> bool:
        """Tells a starting group that this node has no checkpoint; returns whether to regroup for another's.

        It waits a while for the others, who say the same, or load theirs and regroup.
        """
        if not self._seat.is_resuming:
            return False
        keys = {node: f"empty/{self._seat.generation.number}/{node}" for node in self._seat.generation.nodes}
        notes = self.notes()
        start_s = time.monotonic()
        with suppress(RuntimeError):  # a lost store makes all nodes regroup
            notes.set(keys[self.node], "yes")
            while not self._seat.is_over:
                asked_s = time.monotonic()
                if notes.get_all(list(keys.values())) is not None:
                    return False
                if asked_s - start_s > _LOADING_S:  # they are slow, or do not resume at all
                    return self._seat.generation.number > 1
                pause_polling(start_s, asked_s)
        return True

    def record_round(self) -> None:
        """Notes that a round is complete, so that this node's model is the run's, not just a checkpoint."""
        self._num_rounds += 1
        self.is_resuming = False

    def record_checkpoint(self, step: int) -> None:
        """Notes that this node has the model of ``step`` on disk. A restart needs a node with the newest."""
        self._num_saved_rounds = self._num_rounds
        self._publish(replace(self._seat.heartbeats.history, checkpoint=step))

    def end_run(self, *, resumable: bool = False) -> None:
        """Declares the run complete: the current group stays usable, but `regroup` raises RunEndedError.

        Pass ``resumable`` if it may only have been stopped. New processes can then restart it.
        """
        history = self._seat.heartbeats.history
        self._publish(replace(history, ended_in=self._seat.generation.number, is_resumable=resumable))

    def alive(self) -> tuple[int, ...]:
        """Returns the live nodes, including this one and those that wait to join."""
        return tuple(sorted(process.node for process in self._seat.liveness.find_live_processes().values()))

    def training(self) -> tuple[int, ...]:
        """Returns the live nodes of the run's latest group, which lacks this one if it is new or dropped."""
        return self._seat.liveness.find_training_nodes()

    def lost(self) -> dict[int, str]:
        """Returns the nodes that the current group has lost, and the reasons."""
        return self._seat.liveness.find_lost_nodes()

    def is_cut_off(self) -> bool:
        """Returns whether the store has long been silent: its host is lost, or this node is cut off."""
        return self._seat.heartbeats.describe_outage() is not None

    def is_called(self) -> bool:
        """Returns whether the current group has ended, or another node has left it for a new one."""
        return self._seat.is_over

    def notes(self, *, lasting: bool = False) -> Notes:
        """Returns a key-value store of strings that all nodes share; it opens its own connection.

        After a restart of the store it raises RuntimeError, or with ``lasting`` continues empty.
        """
        return Notes(self._seat.meeting, (lambda: self._seat.meeting) if lasting else None)

    def waiting(self) -> tuple[int, ...]:
        """Returns the nodes that ask to join or to return; the next `regroup` admits them."""
        return self._seat.liveness.find_waiting_nodes()

    def regroup(
        self,
        *,
        min_nodes: int = 1,
        timeout_s: float = 60.0,
        unless: Callable[[], bool] | None = None,
        late_s: float = math.inf,
        leader: int | None = None,
        rejoins: bool = True,
    ) -> Group:
        """Agrees with all live nodes on the new membership, and returns the new group.

        All of them call it; at nodes that have not yet, operations of the previous group fail. Raises
        PeerError if that takes longer than ``timeout_s``, or once ``unless``, which is polled every second,
        returns True. It waits for at least ``min_nodes`` nodes.
        Live nodes that have not called it after ``late_s`` are left out, if a node with the model has; they
        rejoin when they call it. Until then the node ``leader`` is awaited even if it is silent. Without
        ``rejoins``, a node that the others have left out raises DroppedError instead of asking to return.

        If no live node has the running model, it waits up to 12 heartbeat timeouts for all nodes, and beyond
        that for those with the newest work. Raises RunEndedError if the run has ended without this node.
        """
        if self.progress.position == Position():  # only `dance.attach` tells where its ranks are
            self.progress.has_left = True
        proposer = Proposer(
            self._nodes,
            min_nodes=min_nodes,
            timeout_s=timeout_s,
            late_s=late_s,
            leader=leader,
        )
        group = self._seat.regroup(proposer, timeout_s, unless, rejoins=rejoins)
        self._record_training()
        return group

    def expel(self, reasons: Mapping[int, str]) -> None:
        """Excludes nodes whose values must not spread from the next group; call `regroup` afterwards.

        Each is told its entry in ``reasons``, and rejoins as a node that lacks the model.
        """
        self._seat.expulsion = Expulsion(after=self._seat.generation.number, reasons=dict(reasons))

    def explain(self, error: BaseException) -> PeerError:
        """Converts the ``error`` of an operation of the current group into one that names the lost node.

        gloo blames the peer that closed a connection, often a healthy neighbour. Waits up to 1.5 timeouts for
        the lost node to be identified.
        """
        deadline_s = time.monotonic() + 1.5 * self._timeout_s
        while not (cause := self._seat.find_cause()):
            if time.monotonic() > deadline_s:
                reason = (str(error) or type(error).__name__).splitlines()[0]
                return PeerError(f"all nodes are alive, but an operation has failed: {reason}")
            time.sleep(_POLL_S)
        return PeerError(cause)

    def allow(self, seconds: float) -> None:
        """Lets the others wait ``seconds`` for this node's heartbeat, if that exceeds the timeout.

        Call it after each exchange with twice its duration: heartbeats wait behind messages on a slow
        link. Later calls lower it by half at most.
        """
        self._seat.heartbeats.patience_s = max(seconds, 0.5 * self._seat.heartbeats.patience_s)

    def tell_slow(self, seconds: float) -> None:
        """Tells the others how long this node's last messages took; 0 if no longer than usual."""
        self._seat.heartbeats.slow_s = seconds

    def slowest_s(self) -> float:
        """Returns the longest duration that a node of the current group has reported with `tell_slow`."""
        durations_s = [process.slow_s for process in self._seat.liveness.list_group_processes()]
        return max([self._seat.heartbeats.slow_s, *durations_s])

    def end_group(self) -> None:
        """Aborts all operations of the current group, at all of its nodes."""
        self._seat.end_group()

    def close(self, *, finished: bool | None = None, resumable: bool = False) -> None:
        """Leaves the run, which has ended if this node has ``finished`` and no other member goes on.

        By default it has finished unless an exception is being handled. As it may only have been stopped,
        the run is then ``resumable``: new processes with its newest work can restart it.
        """
        atexit.unregister(self._close_at_exit)
        if finished is None:
            finished = sys.exc_info()[1] is None
            resumable = True
        with self._patches:
            self._seat.close(partial(self._record_finish, resumable=resumable) if finished else None)

    def _close_at_exit(self) -> None:
        self.close(finished=not hasattr(sys, "last_exc"), resumable=True)  # an uncaught exception sets it

    # ----------------------------------------------------------------------------------------------- history

    @property
    def _has_running_model(self) -> bool:
        return not (self._seat.is_new or self._seat.joins or self._seat.is_resuming)

    def _record_training(self) -> None:
        history = self._seat.heartbeats.history
        if self._has_running_model and self._seat.generation.number not in (0, history.trained_in):
            self._publish(replace(history, trained_in=self._seat.generation.number))

    def _record_finish(self, *, resumable: bool) -> None:
        history = self._seat.heartbeats.history
        number = self._seat.generation.number
        if history.ended_in != number:  # or else `end_run` has decided
            history = replace(history, is_resumable=resumable)
        is_saved = self._num_saved_rounds == self._num_rounds > 0
        self._publish(replace(history, finished_in=number, is_saved=is_saved))

    def _publish(self, history: History) -> None:
        self._seat.heartbeats.history = history
        self._seat.heartbeats.hurry()


class _Follower(Members):
    """The members at a further rank of a machine, whose delegate speaks for the node."""

    def __init__(self, node: int) -> None:
        self.node = node

    def __getattr__(self, name: str) -> NoReturn:
        if name != "_seat":
            raise AttributeError(name)
        raise ValueError(
            "members: only the first rank of a machine is a member, and only dance.attach connects the "
            "others; for any other method use Members.from_env()"
        )

    def record_checkpoint(self, step: int) -> None:
        pass

    def close(self, *, finished: bool | None = None, resumable: bool = False) -> None:
        pass
