"""`ElasticLocalSGD`: local SGD that goes on without a restart while nodes are lost and come back."""

from __future__ import annotations

import hashlib
import json
import logging
import time
from collections.abc import Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import torch

from dance.distributed.group import group_and_state
from dance.distributed.members import Group, Members
from dance.distributed.model_tensors import Parameters
from dance.distributed.same import everyones, gather_over
from dance.distributed.work import capture_exception
from dance.elastic.packing import pack, unpack
from dance.errors import PeerError
from dance.local_sgd import LocalSGD
from dance.local_sgd.vectors import copy

_LOG = logging.getLogger("dance.elastic")
_TAG = 1
_FAILURES = 10  # in a row, with nobody lost
_LIMIT_S = 60.0  # of the first outer step; doubled after each failure with nobody lost
_FIRST_S = 30.0  # that a node may be silent before it is known how long an outer step takes
_CHUNK_NBYTES = 1 << 18  # of a model: at least 35 kbit/s


class ElasticLocalSGD(LocalSGD):
    """`LocalSGD` among nodes of which some are lost and some return, while the others train on.

        members = dance.distributed.members.Members.from_env()
        local = dance.elastic.ElasticLocalSGD(model, members, every=20)
        while local.round < 500:
            ...; optimizer.step()
            local.step()
        local.close()

    Nodes are started by hand, by systemd or the like, each with the same command, and need no process group.
    When one is lost, the others repeat the outer step that it broke, without it; their parameters and
    residuals are as if nothing had been sent. A node that begins while others train takes parameters,
    buffers and outer optimizer from one of them, and `round` is then theirs; its inner optimizer begins anew.
    All that it receives is checked, and never unpickled.

    ``members`` says who is alive, and ``options`` are those of `LocalSGD`, but for ``delay`` and automatic
    intervals. ``least`` is the number of nodes below which the others wait for more, for up to ``wait_s``;
    then PeerError is raised. A node whose settings or model differ from those of the others raises
    ValueError; the others go on.
    """

    _atomic = True

    def __init__(
        self,
        parameters: Parameters,
        members: Members,
        *,
        every: int,
        least: int = 1,
        wait_s: float = 600.0,
        **options: Any,
    ) -> None:
        if not isinstance(every, int) or options.get("delay") or "group" in options:
            raise ValueError("ElasticLocalSGD: expected a number as every, and neither delay nor group")
        self._members, self._least, self._wait_s = members, least, wait_s
        self._has_model = False
        self._broken = False  # whether the last outer step was sent, but has not ended here
        self._failures = 0
        self._limit_s = _LIMIT_S
        self._taken: Mapping[str, Any] | None = None  # what came from a peer before there was a place for it
        self._company = members.regroup(least=least, timeout_s=wait_s)
        members.allow(_FIRST_S)
        super().__init__(parameters, every=every, group=self._company.process_group, **options)
        if self._taken is not None:
            self._take(self._taken)
            self._taken = None

    def __getstate__(self) -> dict[str, Any]:
        raise TypeError("ElasticLocalSGD: cannot be copied or pickled; save state_dict()")

    @property
    def nodes(self) -> tuple[int, ...]:
        """The nodes that train together at present."""
        return self._company.nodes

    def step(self) -> bool:
        """Counts an inner step, as `LocalSGD.step` does, after a look at who was lost or wants to join."""
        if self._members.lost() or self._members.waiting():
            self._regroup()
        return super().step()

    def _synchronize(self, codec: Any) -> None:
        """Takes the outer step now, with the nodes that are there."""
        before = self.round
        while self.round == before:
            self._limit()
            start_s = time.monotonic()
            error = capture_exception(partial(super()._synchronize, codec))
            if error is None:
                self._failures = 0
                took_s = time.monotonic() - start_s
                self._limit_s = max(10.0 + 3.0 * took_s, 0.9 * self._limit_s)
                self._members.allow(2.0 * took_s)
            elif isinstance(error, (PeerError, RuntimeError)):
                self._mend(error)
            else:
                raise error

    def _limit(self) -> None:
        """Sets how long the next outer step may take.

        gloo does not end a receive of which a part has come when the sender is lost, only at its timeout.
        """
        group, state = group_and_state(self._group)
        state.wire.timeout_s = self._limit_s
        backend: Any = group._get_backend(torch.device("cpu"))
        backend._set_default_timeout(timedelta(seconds=self._limit_s))

    def _mend(self, error: BaseException) -> None:
        """Regroups after an outer step that failed, which nobody has ended or others have ended for all."""
        group_and_state(self._group)[1].worker.drain()  # nothing may change residuals any more
        self._broken = True
        explained = self._members.explain(error)
        if not self._members.lost():
            self._failures += 1
            self._limit_s *= 2.0  # the link may be slow
        if self._failures > _FAILURES:
            raise explained from error
        _LOG.warning("node %d, round %d: %s", self._members.node, self.round, explained)
        self._regroup()

    def close(self) -> None:
        """Leaves the others, who go on."""
        self._members.close()

    def _regroup(self) -> None:
        """Goes on in a new group whose nodes all have the same model."""
        former = len(self._company.nodes)
        while True:
            self._company = self._members.regroup(least=self._least, timeout_s=self._wait_s)
            self._group = self._company.process_group
            try:
                self._meet(self._company)
                break
            except (PeerError, RuntimeError) as error:
                _LOG.warning("node %d: %s", self._members.node, self._members.explain(error))
        if self.feedback is not None and former != len(self._company.nodes):
            # A rank owes a part of the mean (`dance.local_sgd.reshard`).
            snapshot = self.feedback.state_dict()
            for each in (*snapshot["residuals"].values(), *snapshot["velocities"].values()):
                each.mul_(len(self._company.nodes) / former)
            self.feedback.load_state_dict(snapshot)

    def _begin(self, settings: Mapping[str, Any]) -> None:
        """Makes the model equal at all nodes: called by the constructor."""
        model = self._model.tensors()
        kinds = model.trained, model.frozen, model.buffers
        layout = [[name, *each.shape] for kind in kinds for name, each in kind.items()]
        digest = hashlib.sha256(json.dumps(layout).encode()).hexdigest()
        self._settings = {**{name: str(value) for name, value in settings.items()}, "model": digest[:16]}
        try:
            self._meet(self._company)
        except (PeerError, RuntimeError):
            self._regroup()

    def _meet(self, company: Group) -> None:
        """Gives the model to the nodes of a new group that lack it, or whose last round others have ended."""
        group = company.process_group
        has_model = self._has_model and not self._members.joins
        own = {"round": self.round if has_model else -1, "settings": self._settings}
        given = everyones(own, gather_over(group, torch.device("cpu"))) or [own] * len(company.nodes)
        newest = max(each["round"] for each in given)
        source = next(rank for rank, each in enumerate(given) if each["round"] == newest)
        right = given[source]["settings"]
        if own["settings"] != right:
            self._members.close()
            wrong = ", ".join(
                f"{k}={self._settings[k]} ({v})" for k, v in right.items() if self._settings[k] != v
            )
            raise ValueError(f"ElasticLocalSGD: node {company.nodes[source]} has other settings: {wrong}")
        if any(each["settings"] != right for each in given):
            raise PeerError("a node came with other settings")  # it leaves
        if newest < 0:
            if self._members.joins:
                _LOG.warning("no node has the model of the former run any more: it begins anew")
            model = self._model.tensors()
            model.synchronize(model.trained, model.frozen, model.buffers, group=group)
        elif own["round"] < newest:
            self._take(_receive(group, source, most=self._most_nbytes()))
        elif company.nodes.index(self._members.node) == source:
            lacking = [rank for rank, each in enumerate(given) if each["round"] < newest]
            if lacking:
                packed = pack(self._given())
                for rank in lacking:
                    _send(group, rank, packed)
        if self._broken and own["round"] == newest and self.feedback is not None:
            self.feedback.forget_step()  # nobody has ended it
        self._broken = False
        self._has_model, self._members.joins = True, False

    def _given(self) -> dict[str, Any]:
        """Returns what another node needs to go on from the last outer step."""
        return {
            "start": self._start,
            "still": {**self._model.frozen, **self._model.tensors().buffers},
            "outer": self.outer_optimizer.state_dict(),
            "round": self.round,
            "since": self._since,
        }

    def _most_nbytes(self) -> int:
        """Returns more than `_given` takes, with an outer optimizer that has two vectors, as Adam has."""
        model = self._model.tensors()
        tensors = [*model.trained.values(), *model.frozen.values(), *model.buffers.values()]
        return sum(12 * each.numel() + each.nbytes + 4096 for each in tensors) + (1 << 20)

    def _take(self, state: Mapping[str, Any]) -> None:
        """Goes on from what `_given` returned at another node."""
        with self._inference_mode():
            copy(self._model.trained, state["start"])
            copy({**self._model.frozen, **self._model.tensors().buffers}, state["still"])
            if not hasattr(self, "outer_optimizer"):
                self._taken = state  # the constructor goes on
                return
            copy(self._start, state["start"])
            self._model.agree_on_all()
        self.outer_optimizer.load_state_dict(state["outer"])
        self.round, self._since = int(state["round"]), int(state["since"])


def _send(group: Any, rank: int, packed: bytes) -> None:
    """Sends a packed state: its length and SHA-256, then its bytes."""
    head = len(packed).to_bytes(8, "little") + hashlib.sha256(packed).digest()
    for chunk in (torch.frombuffer(bytearray(head), dtype=torch.uint8), *_chunks(bytearray(packed))):
        group.send([chunk], rank, _TAG).wait(timedelta(seconds=_LIMIT_S))


def _receive(group: Any, rank: int, *, most: int) -> Any:
    head = torch.empty(40, dtype=torch.uint8, device="cpu")
    group.recv([head], rank, _TAG).wait()
    size = int.from_bytes(bytes(head[:8].tolist()), "little")
    if not 0 < size <= most:
        raise PeerError(f"rank {rank} announced a model of {size} bytes, which is not one like that here")
    packed = bytearray(size)
    for chunk in _chunks(packed):
        group.recv([chunk], rank, _TAG).wait(timedelta(seconds=_LIMIT_S))
    if hashlib.sha256(packed).digest() != bytes(head[8:].tolist()):
        raise PeerError(f"rank {rank} sent a model with wrong bytes")
    try:
        return unpack(packed)
    except ValueError as error:
        raise PeerError(f"rank {rank} sent no model: {error}") from error


def _chunks(data: bytearray) -> Sequence[torch.Tensor]:
    return torch.split(torch.frombuffer(data, dtype=torch.uint8), _CHUNK_NBYTES)
