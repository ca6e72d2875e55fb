"""Rendezvous, start and end of a run whose nodes are separate processes.

The hub hosts a TCPStore, unless torchrun does. Through it `Members` tracks heartbeats, and `Recovery` forms a
process group of the living nodes. Nodes whose invitations were withdrawn are not waited for.

A late node needs the results of the all-gathers before the first round. So node 0 records them, in order. The
store has these notes:

    run          the id of the current run: the generation of the group that began it
    trained      not empty if the run has trained, so that its folder's checkpoints are its own
    said/ID/N    the rows of all-gather number N
    failed/ID    set if a node has exited with an error before the first round
    pinned/ID    the newest checkpoint of node 0, while it cannot save
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta

import torch
from torch import Tensor

from dance.base.launch import check_launcher_variables
from dance.base.rendezvous import host_store
from dance.base.site_names import get_withdrawn_ranks
from dance.distributed.exchange import ProcessGroupExchange
from dance.distributed.members import Members, listens, without_store_logging
from dance.distributed.recovery import AbortError, Recovery, Roster
from dance.distributed.settings_check import GroupGather
from dance.distributed.torch_internals import TCPStore
from dance.errors import DanceError, PeerError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.process import say
from dance.gan.builtin.session.agreement import collect_shared_settings

_LONG_WAIT_S = 10.0  # after which a node says that it waits for the others
_LINGER_S = 15.0  # for which node 0 keeps its store, so that the others can read how the run has ended
_MIN_HUB_TIMEOUT_S = 60.0
_POLL_S = 0.1
_RECONNECT_S = 0.5
_MAX_TRIES = 3  # consecutive failures without a lost node


class RestartError(AbortError):
    """All nodes must go back to their last checkpoint: node 0 is lost, or no model is left to copy."""


class Rendezvous:
    """The store and the current members of a run, as seen by one node.

    Attributes:
        has_trained: Whether the run has trained before, so that it resumes from its own checkpoints. The
            argument of that name says whether this process has seen it train.
        has_progressed: Whether it has trained since this rendezvous.
        is_late: Whether this node joins a run in progress.
    """

    def __init__(self, config: RunConfig, *, has_trained: bool = False) -> None:
        check_launcher_variables()
        self.timeout_s = config.timeout
        self.node = int(os.environ["RANK"])
        self.num_nodes = int(os.environ["WORLD_SIZE"])
        self._expected_nodes = set(range(self.num_nodes)) - get_withdrawn_ranks()
        self._expected_nodes.add(self.node)
        self._has_own_models = config.spec.own_models
        self._d_ids = set(range(self.num_nodes - config.d_nodes, self.num_nodes))
        self._hosts_store = self.node == HUB and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
        with self._announce_long_wait(), without_store_logging():
            store = self._open_store()
        try:
            timeout = timedelta(seconds=config.timeout)
            self.members = Members(store, self.node, self._expected_nodes, group_timeout=timeout)
        except RuntimeError as error:
            raise RestartError(f"node {HUB} is lost: {_shorten(error)}") from error
        self.notes = self.members.notes()
        self.allow_silence(0.0)
        # A hub without D-Nodes has nothing to do; silent ones may come back with their models.
        min_nodes = 2 if self.node == HUB and HUB not in self._d_ids else 1
        self.recovery = Recovery(
            self.members,
            "settings",
            collect_shared_settings(config),
            min_nodes=min_nodes,
            wait_s=config.timeout,
            tries=_MAX_TRIES,
            leader=HUB,
            report=self.say,
        )
        self.run_id = self._read_run_id()
        self.has_trained = has_trained
        self.has_progressed = False
        self._has_finished = False
        if has_trained:  # Node 0 may have come back with an empty store.
            self._write_note("trained", "yes")
        self.is_late = self.run_id > 0
        self._num_gathers = 0

    def _open_store(self) -> TCPStore:
        """Returns the store at MASTER_ADDR and MASTER_PORT, which node 0 starts unless its launcher has."""
        address = os.environ["MASTER_ADDR"]
        port = int(os.environ["MASTER_PORT"])
        deadline_s = time.monotonic() + self.timeout_s
        while not self._hosts_store and not listens(address, port, _LONG_WAIT_S):
            if time.monotonic() > deadline_s:
                raise PeerError(f"node {HUB} has not come to {address}:{port} within {self.timeout_s:g} s")
            time.sleep(_RECONNECT_S)
        timeout = timedelta(seconds=self.timeout_s)
        try:
            if self._hosts_store:
                return host_store(address, port, timeout)
            return TCPStore(address, port, is_master=False, timeout=timeout, wait_for_workers=False)
        except (OSError, RuntimeError) as error:
            if not self._hosts_store:
                raise RestartError(f"node {HUB} is lost: {_shorten(error)}") from error
            raise DanceError(
                f"node {HUB} cannot listen at port {port}: {_shorten(error)}; if it is running "
                "already, give this process another RANK, else choose another MASTER_PORT"
            ) from error

    def enter(self) -> None:
        """Waits until all nodes have arrived, or until the training nodes admit this one."""
        with self._announce_long_wait():
            roster = self._wait_for_group()
        self.notes = self.members.notes()  # Node 0 may have been restarted meanwhile, with another store.
        self.run_id = self._read_run_id() if self.is_late else roster.group.generation
        if not self.has_trained:
            self.has_trained = bool(self._read_note("trained"))
        self._num_gathers = 0
        if self.is_late:
            return
        self._write_note("run", str(self.run_id))
        # Either all nodes resume, or none does.
        flag = torch.tensor([self.has_trained], dtype=torch.int64, device="cpu")
        try:
            gather = GroupGather(roster.group.message_group, flag.device)
            self.has_trained = bool(gather(flag).any())
        except RuntimeError as error:
            raise RestartError(str(self.members.explain(error))) from error

    def _wait_for_group(self) -> Roster:
        """Enters groups until one can train on, which makes this node late, or has all nodes at the start."""
        while True:
            roster = self.recovery.enter(min_nodes=len(self._expected_nodes))
            self.is_late = self.find_restart_reason(roster) is None
            is_anyone_training = bool(roster.statuses)
            is_complete = self._expected_nodes <= set(roster.nodes)
            if self.is_late or (is_complete and not is_anyone_training):
                return roster

    def allow_silence(self, seconds: float) -> None:
        """Sets this node's heartbeat timeout; node 0 gets at least a minute, as the others depend on it."""
        if self.node == HUB:
            seconds = max(seconds, _MIN_HUB_TIMEOUT_S)
        self.members.allow(seconds)

    def find_restart_reason(self, roster: Roster) -> str | None:
        """Returns why the nodes of `roster` cannot continue from their current state, or None."""
        up_to_date_nodes = roster.current
        if HUB not in up_to_date_nodes:
            reason = roster.group.left_out.get(HUB)
            if not reason:
                reason = "it was started again"
            return f"node {HUB} is lost: {reason}"
        # A D-Node with a model of its own needs no peer to copy one from.
        if not self._has_own_models and self._d_ids.isdisjoint(up_to_date_nodes):
            return "all D-Nodes were lost"
        return None

    @contextmanager
    def guard_startup(self) -> Iterator[None]:
        """Raises RestartError if a peer is lost within the block, unless it has exited with an error.

        An error of this node is noted in the store, so that its peers do not wait for it to return.
        """
        try:
            yield
        except PeerError as error:
            if self._has_startup_failed():
                raise
            reason = self.members.explain(error)
            if self._has_startup_failed():  # The note may have arrived while `explain` was waiting.
                raise
            raise RestartError(str(reason)) from error
        except BaseException:
            if not self.is_late:
                self._write_note(f"failed/{self.run_id}", "yes")
            raise

    def _has_startup_failed(self) -> bool:
        """Returns whether a node has exited with an error before the run has ever trained."""
        if self.has_trained or self.is_late:
            return False
        return bool(self._read_note(f"failed/{self.run_id}"))

    def record_progress(self) -> None:
        """Records that the checkpoints in the run's folder belong to this run, not to an earlier one."""
        if not self.has_progressed:
            self.has_trained = True
            self.has_progressed = True
            self._write_note("trained", "yes")

    def pin_checkpoint(self, round_index: int | None) -> None:
        """Asks all nodes to keep a round, because node 0 could not save a later one; None withdraws that."""
        if self.node == HUB:
            self._write_note(f"pinned/{self.run_id}", "" if round_index is None else str(round_index))

    def read_pinned_round(self) -> int | None:
        """Returns the round of `pin_checkpoint`, if there is one."""
        text = None if self.members.is_cut_off() else self._read_note(f"pinned/{self.run_id}")
        return int(text) if text else None

    def end(self) -> None:
        """Tells nodes that come back later that there is nothing left to do."""
        self._has_finished = True
        if self.node == HUB:
            self._write_note("trained", "")  # the processes may go on to train another GAN
            self.members.end_run()

    def make_exchange(self) -> ProcessGroupExchange:
        """Returns a new exchange between the current members."""
        group = self.recovery.roster.group
        exchange = ProcessGroupExchange(group.message_group, timeout_s=self.timeout_s)
        exchange.continue_in(group.message_group, group.nodes, self.num_nodes)
        return exchange

    def all_gather(self, values: Tensor) -> Tensor:
        """All-gathers a vector before the first round; returns one row per node.

        A late node gets the recorded rows. The row of a withdrawn node is a copy of the last node's.
        Raises PeerError if another node has ended.
        """
        key = f"said/{self.run_id}/{self._num_gathers}"
        self._num_gathers += 1
        if self.is_late:
            text = self._read_note(key)
            if text is None:
                raise DanceError(
                    f"the settings of node {self.node} are not those of the run that it joins; start it with "
                    "the same command as the others"
                )
            return torch.tensor(json.loads(text), dtype=values.dtype)
        group = self.recovery.roster.group
        rank_by_node = {node: rank for rank, node in enumerate(group.nodes)}
        last_rank = len(group.nodes) - 1
        ranks = [rank_by_node.get(node, last_rank) for node in range(self.num_nodes)]
        try:
            gather = GroupGather(group.message_group, values.device)
            rows = gather(values)[ranks]
        except RuntimeError as error:
            raise PeerError("another node ended before the first round; its own terminal says why") from error
        if self.node == HUB:
            self._write_note(key, json.dumps(rows.tolist()))
        return rows

    def say(self, text: str) -> None:
        """Prints a line at one node of each machine."""
        if os.environ.get("LOCAL_RANK", "0") == "0":
            say(text)

    def close(self, *, will_retry: bool = False) -> None:
        """Leaves the group. Unless it `will_retry`, the store's host first lets the others leave."""
        deadline_s = time.monotonic() + _LINGER_S
        self.members.end_group()
        if self._hosts_store and not will_retry:
            while len(self.members.alive()) > 1 and time.monotonic() < deadline_s:
                time.sleep(_POLL_S)
        with suppress(RuntimeError):
            self.members.close(finished=self._has_finished)

    def _read_run_id(self) -> int:
        """Returns the id of the run in the store, or 0 if none has begun."""
        text = self._read_note("run")
        return int(text) if text else 0

    def _read_note(self, key: str) -> str | None:
        """Returns a value from the store, or None. A lost store means a lost node 0, detected later."""
        with suppress(RuntimeError):
            return self.notes.get(key)
        return None

    def _write_note(self, key: str, text: str) -> None:
        """Sets a value in the store. The loss of the store is ignored here, and detected later."""
        with suppress(RuntimeError):
            self.notes.set(key, text)

    @contextmanager
    def _announce_long_wait(self) -> Iterator[None]:
        """Prints a line if the block takes long because nodes of other machines are late."""
        timer = threading.Timer(
            _LONG_WAIT_S, self.say, [f"waiting until all {self.num_nodes} nodes have started"]
        )
        timer.daemon = True
        if os.environ.get("LOCAL_WORLD_SIZE") != str(self.num_nodes):
            timer.start()
        try:
            yield
        finally:
            timer.cancel()


def _shorten(error: Exception) -> str:
    """Returns the first line of an error of torch, without the C++ stack trace."""
    return str(error).splitlines()[0]
