"""The nodes of a run in processes of their own: a process group that is made anew when some are lost or join.

Who joins a run that goes on must know what all have agreed on before the first round. So the first node keeps
the answers of those questions in the store, in their order, and a late node asks the store instead.
"""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.distributed_c10d import PrefixStore
from torch.distributed.rendezvous import rendezvous

from dance.distributed.exchange import ProcessGroupExchange
from dance.distributed.members import Group, Members, OutlierError
from dance.errors import DanceError, PeerError
from dance.gan.config import RunConfig
from dance.gan.output.progress import say

# A node that waits for its peers prints so after this time.
_SILENT_S = 10.0
HUB = 0


class HubLostError(PeerError):
    """Node 0 or all D-Nodes are lost. The run goes on from a checkpoint once they are back."""


class MissedEndError(DanceError):
    """The run has ended while this node was away."""


_ended: set[int] = set()  # runs that this process has taken part in to their end


class Crew:
    """The nodes that train together at present, as one of them sees it.

    `again` says that the run began before this process, `late` that it goes on and this node joins it.
    `timeout_s` is how long others are waited for.
    """

    def __init__(self, config: RunConfig) -> None:
        self.timeout_s = config.timeout
        self.node, self.num_nodes = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        self._keep_own = config.spec.own_models
        self._d_ids = {*range(self.num_nodes - config.d_nodes, self.num_nodes)}
        with _said_late(self.num_nodes):
            try:
                store, _, _ = next(rendezvous("env://", timeout=timedelta(seconds=config.timeout)))
            except dist.DistError as error:
                raise PeerError(f"node {HUB} has not come within {config.timeout:g} s: {error}") from error
        self.store = PrefixStore("dance/gan", store)
        self.members = Members(
            store, self.node, range(self.num_nodes), group_timeout=timedelta(seconds=config.timeout)
        )
        self.store.compare_set("run", "", "0")
        self.run = int(self.store.get("run"))  # the generation that began the run
        self.again = self.run > 0  # this run has begun before
        self.late = self.members.joins and self.again
        self.asked = 0
        self.group: Group | None = None

    def enter(self) -> None:
        """Waits until all nodes have come, or until those who train let this one join."""
        with _said_late(self.num_nodes):
            try:
                group = self.members.regroup(
                    least=self.num_nodes, timeout_s=self.timeout_s, unless=self._missed_end
                )
            except PeerError as error:
                if self._missed_end():
                    raise MissedEndError(f"the run has ended without node {self.node}") from error
                raise
        self.group = group
        self.late = self.members.joins and {*group.joined} != {*group.nodes}
        if self.late:
            self._check_models(group)
        if not self.late:
            self.members.joins = False
            self.run, self.asked = group.generation, 0
            self.store.set("run", str(self.run))

    def end(self) -> None:
        """Tells nodes that come back later that there is nothing left to do."""
        _ended.add(self.run)
        if self.node == HUB:
            with suppress(RuntimeError):
                self.store.set(f"ended/{self.run}", "")

    def _missed_end(self) -> bool:
        # A process that trains several GANs has been there.
        if not self.again or self.run in _ended or self.members.is_cut_off():
            return False
        return bool(self.store.check([f"ended/{self.run}"]))

    @property
    def present(self) -> Group:
        """The nodes that train together, and their process group."""
        assert self.group is not None
        return self.group

    def exchange(self) -> ProcessGroupExchange:
        """Returns a new exchange between the nodes that are there."""
        group = self.present.process_group
        exchange = ProcessGroupExchange(group, timeout_s=self.timeout_s)
        exchange.continue_in(group, self.present.nodes, self.num_nodes)
        return exchange

    def everyone(self, values: Tensor) -> Tensor:
        """Returns the vectors of all nodes, a row each: a question before the first round.

        A late node gets the rows of those who train. Raises PeerError if another node has ended.
        """
        key, self.asked = f"said/{self.run}/{self.asked}", self.asked + 1
        if self.late:
            if not self.store.check([key]):
                raise DanceError(
                    f"the settings of node {self.node} are not those of the run that it joins; start it with "
                    "the same command as the others"
                )
            return torch.tensor(json.loads(self.store.get(key)), dtype=values.dtype)
        try:
            rows = self.gather(values)
        except PeerError as error:
            if self.again:  # its settings were right before, so it was lost
                raise HubLostError(str(error)) from error
            raise
        if self.node == HUB:
            self.store.set(key, json.dumps(rows.tolist()))
        return rows

    def gather(self, values: Tensor) -> Tensor:
        """Returns the vectors of the nodes of the group, a row each in their order."""
        group = self.present.process_group
        rows = [torch.empty_like(values) for _ in self.present.nodes]
        try:
            dist.all_gather(rows, values, group=group)
        except RuntimeError as error:
            raise PeerError("another node ended before the first round; its own terminal says why") from error
        return torch.stack(rows)

    def changed(self) -> bool:
        """Returns whether a node of the group is lost, or another one waits to join it."""
        return bool(self.members.lost() or self.members.waiting())

    def regroup(self, error: Exception) -> tuple[list[int], dict[int, str]]:
        """Makes a new group of all who are there, after an error.

        Returns the nodes that join, and those that are lost with the reasons.

        Raises HubLostError if node 0 is not among them.
        """
        before = self.present.nodes
        if isinstance(error, OutlierError):
            self.members.expel(error.reasons)
        if not self.changed() and not self.members.joins:
            self.members.explain(error)  # waits until it is known who is lost
        lost = self.members.lost()
        try:
            # A hub without D-Nodes has nothing to do; silent ones may come back with their models.
            least = 2 if self.node == HUB and HUB not in self._d_ids else 1
            self.group = self.members.regroup(least=least, timeout_s=self.timeout_s)
        except PeerError as error:
            raise HubLostError(f"node {HUB} cannot be reached: {error}") from error
        group = self.group
        lost = {**lost, **group.left_out}
        gone = {node: lost.get(node, "it has left") for node in before if node not in group.nodes}
        if HUB not in group.nodes or HUB in group.joined:
            raise HubLostError(f"node {HUB} is lost: {gone.get(HUB, 'its process has ended')}")
        self._check_models(group)
        return list(group.joined), gone

    def _check_models(self, group: Group) -> None:
        """Raises HubLostError if no D-Node of `group` has a model that others could take over."""
        if not self._keep_own and not self._d_ids & ({*group.nodes} - {*group.joined}):
            raise HubLostError("all D-Nodes were lost")

    def say(self, text: str) -> None:
        """Prints a line at one node of each machine."""
        if os.environ.get("LOCAL_RANK", "0") == "0":
            say(text)

    def close(self) -> None:
        with suppress(RuntimeError):
            self.members.close()


class _said_late:  # noqa: N801  # used like a function
    """Prints a line if the block takes long because nodes of other machines are late."""

    def __init__(self, num_nodes: int) -> None:
        text = f"waiting until all {num_nodes} nodes have started"
        self.timer = threading.Timer(_SILENT_S, say, [text])
        self.timer.daemon = True
        apart = os.environ.get("LOCAL_WORLD_SIZE") != str(num_nodes)
        self.wanted = apart and os.environ.get("LOCAL_RANK", "0") == "0"

    def __enter__(self) -> Callable[[], None]:
        if self.wanted:
            self.timer.start()
        return self.timer.cancel

    def __exit__(self, *_: object) -> None:
        self.timer.cancel()
