"""The meeting of `dance train` lasts for the run: the hub posts a plan, and all give signs of life.

A process that is started again finds the plan and all that was gathered, so it takes the same steps as at
first. A plan is *open* until a node has stopped or failed, or the hub is done.
Requests to stop take this way too, so that they reach a node whose main thread waits in C++.
"""

from __future__ import annotations

import json
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from functools import partial
from typing import Annotated, Any

from msgspec import Meta

import dance
from dance.base.launch import is_orphaned
from dance.base.records import convert
from dance.distributed.groups.settings_check import make_version_error
from dance.distributed.members import Members, without_store_logging
from dance.errors import DanceError, PeerError, RunEndedError
from dance.gan.builtin.config import HUB
from dance.gan.builtin.output.commands import RUN
from dance.gan.builtin.process import say
from dance.gan.builtin.stopping import Stop
from dance.gan.common.meeting import Meeting
from dance.gan.common.ranks import note_begun

SILENT_S = 10.0  # without a sign of life, after which nobody waits for a node that is not needed
_BEAT_S = 0.5
_ANSWER_S = 5.0  # for the rounds that the others have begun; Docker kills 10 s after its signal


@dataclass(frozen=True)
class Plan:
    """The hub's description of a launch of the run ``run_id``. The settings have no paths."""

    run_id: Annotated[str, Meta(pattern=r"^[0-9a-z]+\Z")]  # It names a folder.
    resumes: bool
    settings: dict[str, Any]
    launch_id: str = ""


class RunMeeting(Meeting):
    """Leaving its block without an error waits for the hub's end.

    Attributes:
        is_returning: Whether the training had begun before this process came.
        rounds_done: This node's progress, which its signs of life carry.
    """

    def __init__(self, stop: Stop, timeout_s: float) -> None:
        super().__init__(timeout_s, "raise --timeout")
        self.is_returning = False
        self.rounds_done = 0
        self._stop = stop
        self._num_gathers = 0
        self._last_round: int | None = None
        self._lock = threading.Lock()
        self._beats: dict[int, tuple[bytes | None, float]] = {}  # the latest of a node, and when it was new
        self._is_closed = threading.Event()

    def __exit__(self, _: object, error: BaseException | None, __: object) -> bool:
        self._is_closed.set()
        try:
            if self._launch_id:
                self._leave(error)
        finally:
            if self.members is not None:
                self.members.close(finished=error is None, resumable=True)
        if isinstance(error, RunEndedError):  # It is no error, since a launcher would start this node again.
            say(f"the run has ended without node {self.node}")
        return isinstance(error, RunEndedError)

    def _leave(self, error: BaseException | None) -> None:
        self._repeat_failure(error)
        if self._stop.is_requested:
            self.post("stop", b"yes")
            if isinstance(error, PeerError):  # The others have obeyed at once.
                raise KeyboardInterrupt from None
        self._post_failure(error)
        if self.node == HUB:
            self.post("done", b"yes")
        elif error is None:  # A launcher would not wait for the hub's files.
            while not self.read("done") and self.measure_silence_s(HUB) < SILENT_S and not is_orphaned():
                time.sleep(_BEAT_S / 2)

    def agree(self, proposal: Plan) -> Plan:
        """Returns the open plan, or else the hub's ``proposal``. Raises RunEndedError if it is too late."""
        self._notices.post(f"version/{self.node}", dance.__version__.encode())
        if self.node == HUB:
            # At a restarted store, the nodes of a run in progress post its plan before their versions.
            self._collect("version")
            if self._read_open_plan() is None:
                fields = asdict(proposal) | {"launch_id": secrets.token_hex(8)}
                self._notices.post("plan", json.dumps(fields).encode())
        text = self.wait_for(self._read_open_plan, f"node {HUB}")
        plan = convert(json.loads(text), Plan)
        self._notices.keep("plan", text)
        self._launch_id = plan.launch_id
        self.is_returning = self.read("begun") is not None
        self.is_needed = not self.is_returning
        threading.Thread(target=self._watch, name="dance-meeting", daemon=True).start()
        note_begun()
        self.gather(None)  # A refusal would close the plan, and a node without it would wait for the next.
        versions = self._collect("version")
        if len(set(versions.values())) > 1:
            listing = ", ".join(f"{version.decode()} at node {node}" for node, version in versions.items())
            raise make_version_error(listing, "node")
        return plan

    def begin(self) -> None:
        """Waits until all nodes are ready to train."""
        self.gather(None)
        self.post("begun", b"yes")

    def renew_members(self) -> None:
        """Replaces the members that an `attach` has closed, once all other live nodes have closed theirs."""
        if self.members is None:
            return
        self.post(f"closed/{self.node}", b"yes")
        self.wait_for(
            lambda: all(self.read(f"closed/{n}") or self.measure_silence_s(n) > SILENT_S for n in self.nodes),
            "the end of the first layout",
        )
        with without_store_logging():
            self.members = Members.from_env()

    def _read_open_plan(self) -> bytes | None:
        text = self._notices.read("plan")
        if text is None:
            return None
        launch_id = json.loads(text)["launch_id"]
        if not any(self._notices.read(f"{launch_id}/{key}") for key in ("stop", "failure", "done")):
            return text
        if RUN in os.environ:  # Our own launcher has only one plan.
            raise RunEndedError(f"the run has ended without node {self.node}")
        return None

    def gather(self, value: object) -> list[Any]:
        """Returns the JSON values of all nodes. A withdrawn node may have that of the last one."""
        key = f"gather/{self._num_gathers}"
        self._num_gathers += 1
        text = json.dumps(value).encode()
        if self.read(f"{key}/{self.node}") not in (None, text):
            raise DanceError(
                f"node {self.node} has other images than when the run began here; give it the same, or stop "
                "the run and resume it"
            )
        self.post(f"{key}/{self.node}", text)
        texts = self._collect(f"{self._launch_id}/{key}")
        last_text = texts[self.nodes[-1]]
        rows = [texts.get(node) or self.read(f"{key}/{node}") or last_text for node in range(self.num_nodes)]
        return list(map(json.loads, rows))

    def _collect(self, key: str) -> dict[int, bytes]:
        """Waits for a notice of each node. Once there is a plan, it keeps them for a restarted store."""
        texts = {}
        for node in self.nodes:
            texts[node] = self.wait_for(partial(self._notices.read, f"{key}/{node}"), f"node {node}")
            if self._launch_id:
                self._notices.keep(f"{key}/{node}", texts[node])
        return texts

    def measure_silence_s(self, node: int) -> float:
        """Returns for how long this process has seen no new sign of life from a node."""
        beat = self.read(f"beat/{node}")
        if node not in self._beats or beat not in (None, self._beats[node][0]):
            self._beats[node] = (beat, time.monotonic())
        return time.monotonic() - self._beats[node][1]

    def get_rounds_done(self, node: int) -> int:
        """Returns a node's `rounds_done`, as `measure_silence_s` has last seen it."""
        beat, _ = self._beats.get(node, (None, 0.0))
        return int(beat.split()[0]) if beat else 0

    def may_begin(self, round_index: int, list_nodes: Callable[[], Iterable[int]]) -> bool:
        """After a stop, the nodes that train go on to the latest round that any of them has begun."""
        with self._lock:
            if not self._stop.is_requested:
                self.rounds_done = round_index + 1
                return True
        if self._last_round is None:
            keys = [f"last/{node}" for node in list_nodes()]
            deadline_s = time.monotonic() + _ANSWER_S
            for _ in self.poll():
                answers = list(map(self.read, keys))
                if all(answers) or time.monotonic() > deadline_s:
                    break
            self._last_round = max(int(answer or 0) for answer in answers)
        return round_index < self._last_round

    def _watch(self) -> None:
        """Gives signs of life, and passes on requests to stop. Without a partner no round would end."""
        partners = [node for node in self.nodes if node != HUB] if self.node == HUB else [HUB]
        while not self._is_closed.is_set():
            self.post(f"beat/{self.node}", f"{self.rounds_done} {secrets.token_hex(4)}".encode())
            is_alone = all(self.measure_silence_s(node) > SILENT_S for node in partners)
            has_failed = self._read_failure() is not None
            should_stop = self._stop.is_requested or self.read("stop") is not None
            if self._is_closed.is_set():
                return
            if has_failed or (is_alone and self._stop.is_requested):
                self._stop.abort()
            elif should_stop:
                if not self._stop.is_requested and self.read("begun") is None and not self._shares_terminal:
                    say("another node was stopped before the training began; repeat this command")
                with self._lock:  # From now on `rounds_done` stays as it is.
                    self._stop.request()
                self.post("stop", b"yes")
                self.post(f"last/{self.node}", str(self.rounds_done).encode())
            self._is_closed.wait(_BEAT_S)
