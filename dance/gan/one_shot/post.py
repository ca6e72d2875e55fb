"""Carries files between the hub and the nodes, and counts their packets.

A *topic* is a kind of file, perhaps followed by "/" and a name. A later file of a topic replaces the earlier.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from dance.base.records import convert
from dance.base.site_names import INVITATION_VARIABLE, get_site_names, is_invited
from dance.distributed.exchange import Traffic, raw_nbytes
from dance.errors import PeerError
from dance.gan.builtin.config import HUB
from dance.gan.builtin.meeting import SILENT_S, RunMeeting
from dance.gan.builtin.output.rows import REPORT, Row, is_spent, write_sent
from dance.gan.builtin.process import say
from dance.gan.builtin.session import Session
from dance.gan.builtin.simulate.network import Network
from dance.gan.one_shot.container import File, decode_file, encode_file
from dance.gan.one_shot.messages import Packets

_CHUNK_NBYTES = 1 << 16  # A request must end within the store's timeout, also on a slow link.
_MAX_CHUNKS = 1 << 14
_RETURN_S = 60.0  # for a lost node, before messages that are sent once

Accepts = Callable[[File], bool]


def open_post(session: Session) -> Post:
    return Post(session) if session.meeting is None else _StorePost(session, session.meeting)


class Post:
    """Carries files between simulated nodes. Those sent since the last was read cross their links together.

    Attributes:
        nodes: All nodes, without the hub.
        local_nodes: Those of this process.
        network: Counts the packets, and has the clocks of a simulation.
        losses: The last ones of D and G, by node, for its row.
    """

    def __init__(self, session: Session) -> None:
        self.local_nodes = [node for node in session.nodes if node != HUB]
        self.nodes = list(self.local_nodes)
        self.network = Network(session.config)
        self.losses: dict[int, tuple[float, float]] = {}
        self._session = session
        self._exchange = self.network.exchange
        self._files: dict[tuple[int, int, str], bytes] = {}

    def send(self, source: int, target: int, topic: str, packets: Packets, **metadata: Any) -> None:
        """Nobody waits for a file to be read."""
        self.network.used_codecs[source] |= {kind: str(packet.codec) for kind, packet in packets.items()}
        self._put(source, target, topic, packets, metadata)

    def _put(self, source: int, target: int, topic: str, packets: Packets, metadata: dict[str, Any]) -> None:
        self._files[source, target, topic] = encode_file(topic.partition("/")[0], metadata, packets.values())
        for kind, packet in packets.items():
            nbytes = raw_nbytes(packet.numel, packet.dtype)
            self.network.post_bytes(kind, (source, target), packet.nbytes, nbytes)

    def _take(self, source: int, target: int, topic: str) -> File:
        self.network.deliver()
        return decode_file(self._files[source, target, topic], _name_file(source, topic))

    def collect(self, topic: str, accepts: Accepts = bool, *, awaits_lost: bool = True) -> dict[int, File]:
        """At the hub, waits for a file that it ``accepts`` from each node. Lost nodes are left out."""
        return {node: self._take(node, HUB, topic) for node in self.nodes}

    def receive(self, node: int, topic: str, accepts: Accepts = bool) -> File:
        """At a node, waits for a file of the hub. Raises PeerError if the hub does not return."""
        return self._take(HUB, node, topic)

    def list_rows(self) -> list[Row]:
        """Returns the rows of this process's nodes, and of those in the hub's last `collect`."""
        return [self._make_row(node) for node in self._session.nodes]

    def _make_row(self, node: int) -> Row:
        return self.network.make_row(node, self.losses.get(node))

    def is_spent(self) -> bool:
        return is_spent(self._session.config, self.list_rows, self.network.virtual_s)

    def metrics(self) -> dict[str, Any]:
        """Returns the simulated time, for metrics.jsonl."""
        return {"virtual_s": self.network.virtual_s} if self._session.meeting is None else {}

    def write_sent(self) -> None:
        """Writes what a process has sent. For a simulation the `Output` does."""
        if self._session.meeting is not None:
            with self._session.stop.saving():
                write_sent([self._make_row(self._session.node)], self._session.config)

    def describe(self, node: int) -> dict[str, Any]:
        """Returns the entries for the metadata of a node's checkpoint."""
        traffic = self._exchange.counts.state_dict()
        traffic["rows"] = [row for row in traffic["rows"] if row[0] == node]
        meta = {"traffic": traffic, "codecs": self.network.used_codecs[node]}
        if node == HUB and self._session.meeting is None:
            meta["clock"] = self._exchange.state_dict()
        return meta

    def restore(self, node: int, meta: Mapping[str, Any]) -> None:
        """Takes what `describe` has returned."""
        exchange = self._exchange
        traffic = Traffic()
        traffic.load_state_dict(meta.get("traffic", {"rows": []}))
        for (owner, kind), count in traffic.items():
            if owner == node:
                exchange.counts.add(node, kind, count)
        self.network.used_codecs[node] = dict(meta.get("codecs", {}))
        clock = meta.get("clock")
        if clock is not None and len(clock["clock_s"]) == exchange.num_nodes:
            exchange.load_state_dict(clock)


def _name_file(source: int, topic: str) -> Path:
    return Path(f"the {topic.partition('/')[0]} of node {source}")


class _Seals:
    """With invitations, keeps a site's files from the other sites, and lets none write those of another."""

    def __init__(self, run_id: str) -> None:
        from dance.sites import invitation, sealing  # They need the extra "sites".

        self._sealing = sealing
        self._read_invitation = partial(invitation.read, Path(os.environ[INVITATION_VARIABLE]))
        self._invitation = self._read_invitation()
        self._run_id = run_id

    def seal(self, data: bytes, key: str) -> bytes:
        return self._sealing.seal(self._invitation, data, f"{self._run_id}/{key}")

    def unseal(self, source: int, data: bytes, key: str) -> bytes | None:
        with suppress(ValueError, OSError):  # A site may have a new key, and the file may be half edited.
            self._invitation = self._read_invitation()
        (site,) = get_site_names([source])
        return self._sealing.unseal(self._invitation, site, data, f"{self._run_id}/{key}")


class _StorePost(Post):
    """Files wait in the run's store, so a process that returns finds them. Those of a node have its row."""

    def __init__(self, session: Session, meeting: RunMeeting) -> None:
        super().__init__(session)
        self.nodes = [node for node in meeting.nodes if node != HUB]
        self._meeting = meeting
        self._latest: dict[str, tuple[bytes, File | None]] = {}  # by key, with its head
        self._seals = _Seals(session.run_id) if is_invited() else None
        self._rows: dict[int, Row] = {}
        self._return_s = min(_RETURN_S, session.config.timeout / 2)

    def _put(self, source: int, target: int, topic: str, packets: Packets, metadata: dict[str, Any]) -> None:
        for kind, packet in packets.items():
            self._exchange.counts.sent(source, kind, packet.nbytes, raw_nbytes(packet.numel, packet.dtype))
        if source != HUB:
            metadata["row"] = self._make_row(source)
        data = encode_file(topic.partition("/")[0], metadata, packets.values())
        key = f"{topic}/{source}/{target}"
        if self._seals is not None and target == HUB:
            data = self._seals.seal(data, key)
        other_nbytes = len(data) - sum(packet.nbytes for packet in packets.values())
        self._exchange.counts.sent(source, REPORT, other_nbytes, other_nbytes)
        starts = range(0, len(data), _CHUNK_NBYTES)
        for index, start in enumerate(starts):
            self._meeting.post(f"{key}/{index}", data[start : start + _CHUNK_NBYTES])
        self._meeting.post(key, json.dumps([len(starts), hashlib.sha256(data).hexdigest()]).encode())

    def _read(self, source: int, target: int, topic: str) -> File | None:
        """Returns the latest complete file. Its sender may be replacing it."""
        key = f"{topic}/{source}/{target}"
        head = self._meeting.read(key)
        known_head, file = self._latest.get(key, (None, None))
        if head is None or head == known_head:
            return file
        num_chunks, digest = convert(json.loads(head), tuple[int, str])
        chunks = [
            self._meeting.read(f"{key}/{index}") or b"" for index in range(min(num_chunks, _MAX_CHUNKS))
        ]
        data = b"".join(chunks)
        if hashlib.sha256(data).hexdigest() != digest:
            return file
        content = self._seals.unseal(source, data, key) if self._seals and target == HUB else data
        if content is None:
            say(f"{_name_file(source, topic)} is left out, since it was not sealed by that node's invitation")
        else:
            file = decode_file(content, _name_file(source, topic))
            nbytes = sum(map(len, file.packets))
            self._exchange.counts.received(target, "all", nbytes, nbytes)
        self._latest[key] = (head, file)
        return file

    def collect(self, topic: str, accepts: Accepts = bool, *, awaits_lost: bool = True) -> dict[int, File]:
        files: dict[int, File] = {}
        for _ in self._meeting.poll():
            is_patient = awaits_lost and not self._session.stop.is_requested
            patience_s = self._return_s if is_patient else min(SILENT_S, self._return_s)
            live_nodes = [node for node in self.nodes if self._meeting.measure_silence_s(node) < patience_s]
            for node in set(self.nodes).difference(files):
                file = self._read(node, HUB, topic)
                if file is not None and accepts(file):
                    files[node] = file
            if files.keys() >= set(live_nodes):
                break
            if self._session.output is not None:
                self._session.output.advance(min(map(self._meeting.get_rounds_done, live_nodes)))
        for node in sorted(self._rows.keys() - files.keys()):
            say(f"node {node} is lost; the others go on")
        self._rows = {
            node: convert({**file.metadata["row"], "node": node}, Row) for node, file in files.items()
        }
        return dict(sorted(files.items()))

    def receive(self, node: int, topic: str, accepts: Accepts = bool) -> File:
        config = self._session.config
        patience_s = self._return_s if config.is_private else config.timeout
        for _ in self._meeting.poll():
            is_lost = self._meeting.measure_silence_s(HUB) > patience_s
            file = self._read(HUB, node, topic)
            if file is not None and accepts(file):
                return file
            if is_lost:
                break
        raise PeerError(f"node {HUB} is lost, and has not returned within {patience_s:g} s")

    def list_rows(self) -> list[Row]:
        return [*super().list_rows(), *self._rows.values()]
