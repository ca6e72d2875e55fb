"""Rendezvous, start and end of a run whose nodes are separate processes.

A node that joins a run in progress needs the results of the all-gathers before the first round. So node 0
records them in the store, in order, and a late node reads them from there.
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

from dance.base.site_names import withdrawn
from dance.distributed.exchange import ProcessGroupExchange
from dance.distributed.members import Members, listens, without_store_logging
from dance.distributed.recovery import AbortError, Recovery, Roster
from dance.distributed.settings_check import gather_over
from dance.distributed.torch_internals import TCPStore
from dance.errors import DanceError, PeerError
from dance.gan.config import RunConfig
from dance.gan.output.progress import say
from dance.gan.runner.agreement import shared_settings

HUB = 0
_SILENT_S = 10.0  # after which a node says that it waits for the others
_LINGER_S = 10.0  # for which node 0 keeps its store, so that the others can read how the run has ended
_HUB_SILENT_S = 60.0
_POLL_S = 0.1
_TRIES = 3  # consecutive failures without a lost node


class RestartError(AbortError):
    """All nodes must go back to their last checkpoint: node 0 is lost, or no model is left to copy."""


class MissedEndError(DanceError):
    """The run has ended while this node was away."""


_ended: set[int] = set()  # runs that this process has taken part in to their end


class Rendezvous:
    """The store and the current members of a run, as seen by one node.

    `again`: the run has trained before, so it resumes from its own checkpoints; as an argument, this process
    has seen it train. `progressed`: it has trained since this rendezvous. `late`: this node joins a run in
    progress.
    """

    def __init__(self, config: RunConfig, *, again: bool = False) -> None:
        self.timeout_s = config.timeout
        self.node, self.num_nodes = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        self._expected = {*range(self.num_nodes)} - withdrawn() | {self.node}
        self._own_models = config.spec.own_models
        self._d_ids = {*range(self.num_nodes - config.d_nodes, self.num_nodes)}
        self._hosts = self.node == HUB and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != str(True)
        with self._said_late(), without_store_logging():
            store = self._store()
        try:
            timeout = timedelta(seconds=config.timeout)
            self.members = Members(store, self.node, self._expected, group_timeout=timeout)
        except RuntimeError as error:
            raise RestartError(f"node {HUB} is lost: {str(error).splitlines()[0]}") from error
        self.notes = self.members.notes()
        self.allow(0.0)
        self.recovery = Recovery(
            self.members,
            "settings",
            shared_settings(config),
            # A hub without D-Nodes has nothing to do; silent ones may come back with their models.
            least=2 if self.node == HUB and HUB not in self._d_ids else 1,
            wait_s=config.timeout,
            tries=_TRIES,
            check=self.check_end,
            report=self.say,
        )
        self.run = int(self._note("run") or 0)  # the generation that began the run
        self.again, self.progressed = again, False
        if again:  # node 0 may have come back with an empty store
            self._write("trained", "yes")
        self.late = self.run > 0
        self._asked = 0

    def _store(self) -> TCPStore:
        """Returns the store at MASTER_ADDR and MASTER_PORT, which node 0 starts unless its launcher has."""
        address, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        until_s = time.monotonic() + self.timeout_s
        while not self._hosts and not listens(address, port, _SILENT_S):
            if time.monotonic() > until_s:
                raise PeerError(f"node {HUB} has not come to {address}:{port} within {self.timeout_s:g} s")
            time.sleep(5 * _POLL_S)
        timeout = timedelta(seconds=self.timeout_s)
        try:
            return TCPStore(address, port, None, self._hosts, timeout, False, multi_tenant=True)
        except RuntimeError as error:
            if not self._hosts:
                raise RestartError(f"node {HUB} is lost: {str(error).splitlines()[0]}") from error
            raise DanceError(
                f"node {HUB} cannot listen at port {port}: {str(error).splitlines()[0]}; if it is running "
                "already, give this process another RANK, else choose another MASTER_PORT"
            ) from error

    def enter(self) -> None:
        """Waits until all nodes have arrived, or until the training nodes admit this one."""
        with self._said_late():
            while True:
                roster = self.recovery.enter(least=len(self._expected))
                self.late = self.lacks(roster) is None
                if self.late or (not roster.statuses and self._expected <= {*roster.nodes}):
                    break
        self.notes = self.members.notes()  # node 0 may have been restarted meanwhile, with another store
        self.run = int(self._note("run") or 0) if self.late else roster.group.generation
        self.again, self._asked = self.again or bool(self._note("trained")), 0
        if not self.late:
            self._write("run", str(self.run))
            again = torch.tensor([self.again], dtype=torch.int64, device="cpu")
            try:  # all must resume, or none
                self.again = bool(gather_over(roster.group.process_group, again.device)(again).any())
            except RuntimeError as error:
                raise RestartError(str(self.members.explain(error))) from error

    def allow(self, seconds: float) -> None:
        """Sets this node's heartbeat timeout; node 0 gets at least a minute, as the others depend on it."""
        self.members.allow(max(seconds, _HUB_SILENT_S if self.node == HUB else 0.0))

    def lacks(self, roster: Roster) -> str | None:
        """Returns why the nodes of `roster` cannot continue from their current state, or None."""
        if HUB not in roster.current:
            return f"node {HUB} is lost: {roster.group.left_out.get(HUB) or 'it was started again'}"
        return None if self._own_models or self._d_ids & {*roster.current} else "all D-Nodes were lost"

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Raises RestartError if a node is lost within the block, unless it has exited with an error."""
        try:
            yield
        except PeerError as error:
            reason = error if self._has_failed() else self.members.explain(error)
            if self._has_failed():
                raise
            raise RestartError(str(reason)) from error
        except BaseException:
            if not self.late:
                self._write(f"failed/{self.run}", "yes")
            raise

    def _has_failed(self) -> bool:
        return not self.again and not self.late and bool(self._note(f"failed/{self.run}"))

    def has_trained(self) -> None:
        """Records that the checkpoints in the run's folder belong to this run, not to an earlier one."""
        if not self.progressed:
            self.again = self.progressed = True
            self._write("trained", "yes")

    def end(self) -> None:
        """Tells nodes that come back later that there is nothing left to do."""
        _ended.add(self.run)
        if self.node == HUB:
            self._write("trained", "")  # the processes may go on to train another GAN
            self._write(f"ended/{self.run}", "yes")

    def check_end(self) -> None:
        """Raises MissedEndError if node 0 has ended the run."""
        if self.run not in _ended and not self.members.is_cut_off() and self._note(f"ended/{self.run}"):
            raise MissedEndError(f"the run has ended without node {self.node}")

    def exchange(self) -> ProcessGroupExchange:
        """Returns a new exchange between the current members."""
        group = self.recovery.roster.group
        exchange = ProcessGroupExchange(group.process_group, timeout_s=self.timeout_s)
        exchange.continue_in(group.process_group, group.nodes, self.num_nodes)
        return exchange

    def all_gather(self, values: Tensor) -> Tensor:
        """All-gathers a vector before the first round; returns one row per node.

        A late node gets the recorded rows. The row of a withdrawn node is a copy of the last node's.
        Raises PeerError if another node has ended.
        """
        key, self._asked = f"said/{self.run}/{self._asked}", self._asked + 1
        if self.late:
            if (text := self._note(key)) is None:
                raise DanceError(
                    f"the settings of node {self.node} are not those of the run that it joins; start it with "
                    "the same command as the others"
                )
            return torch.tensor(json.loads(text), dtype=values.dtype)
        group = self.recovery.roster.group
        ranks = [group.nodes.index(node) if node in group.nodes else -1 for node in range(self.num_nodes)]
        try:
            rows = gather_over(group.process_group, values.device)(values)[ranks]
        except RuntimeError as error:
            raise PeerError("another node ended before the first round; its own terminal says why") from error
        if self.node == HUB:
            self._write(key, json.dumps(rows.tolist()))
        return rows

    def say(self, text: str) -> None:
        """Prints a line at one node of each machine."""
        if os.environ.get("LOCAL_RANK", "0") == "0":
            say(text)

    def close(self, *, for_good: bool = True) -> None:
        """Leaves the group. for_good: this process will not take part in the run again."""
        members, until_s = self.members, time.monotonic() + _LINGER_S
        members.end_group()
        while for_good and self._hosts and len(members.alive()) > 1 and time.monotonic() < until_s:
            time.sleep(_POLL_S)
        with suppress(RuntimeError):
            members.close()

    def _note(self, key: str) -> str | None:
        """Returns a value from the store, or None. A lost store means a lost node 0, detected later."""
        with suppress(RuntimeError):
            return self.notes.get(key)
        return None

    def _write(self, key: str, text: str) -> None:
        with suppress(RuntimeError):
            self.notes.set(key, text)

    @contextmanager
    def _said_late(self) -> Iterator[None]:
        """Prints a line if the block takes long because nodes of other machines are late."""
        timer = threading.Timer(
            _SILENT_S, self.say, [f"waiting until all {self.num_nodes} nodes have started"]
        )
        timer.daemon = True
        if os.environ.get("LOCAL_WORLD_SIZE") != str(self.num_nodes):
            timer.start()
        try:
            yield
        finally:
            timer.cancel()
