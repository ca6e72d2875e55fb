"""The processes of a run meet at its store: the hub posts a plan, and all follow each other's signs of life.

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
from datetime import timedelta
from itertools import count
from typing import Annotated, Any

import torch
import torch.distributed as dist
from msgspec import Meta
from torch import Tensor

import dance
from dance.base.launch import check_launcher_variables, is_orphaned
from dance.base.records import convert
from dance.base.site_names import get_withdrawn_ranks
from dance.distributed.groups.settings_check import make_version_error
from dance.distributed.groups.torch_internals import Store, TCPStore, get_store
from dance.distributed.members import Members, listens, without_store_logging
from dance.errors import DanceError, NonFiniteError, PeerError, RunEndedError
from dance.gan.builtin.config import HUB
from dance.gan.builtin.data.folders import Gather
from dance.gan.builtin.notices import Notices
from dance.gan.builtin.output.commands import RUN
from dance.gan.builtin.process import say
from dance.gan.builtin.stopping import Stop

SILENT_S = 10.0  # without a sign of life, after which nobody waits for a node that is not needed
_BEAT_S = 0.5
_ANSWER_S = 5.0  # for the rounds that the others have begun; Docker kills 10 s after its signal
_FIRST_POLL_S = 0.01
_LAST_POLL_S = 0.25
_LONG_WAIT_S = 10.0  # after which a node says what it waits for
_NUM_PROJECTIONS = 4
_DIVERGED = "training has diverged"


@dataclass(frozen=True)
class Plan:
    """The hub's description of a launch of the run ``run_id``. The settings have no paths."""

    run_id: Annotated[str, Meta(pattern=r"^[0-9a-z]+\Z")]  # It names a folder.
    resumes: bool
    settings: dict[str, Any]
    launch_id: str = ""


class Meeting:
    """This process's part. Leaving its block tells the others of an error, or else waits for the hub's end.

    Attributes:
        members: None in a process group that the script has made, whose run ends with a lost node.
        is_needed: Whether the others must end if this node fails.
        is_returning: Whether the training had begun before this process came.
        rounds_done: This node's progress, which its signs of life carry.
    """

    def __init__(self, stop: Stop, timeout_s: float) -> None:
        check_launcher_variables()
        self.node = int(os.environ["RANK"])
        self.num_nodes = int(os.environ["WORLD_SIZE"])
        self.nodes = sorted(set(range(self.num_nodes)) - get_withdrawn_ranks() | {self.node})
        self.timeout_s = timeout_s
        self.is_needed = True
        self.is_returning = False
        self.rounds_done = 0
        self.members: Members | None = None
        self._stop = stop
        self._launch_id = ""
        self._num_gathers = 0
        self._last_round: int | None = None
        self._lock = threading.Lock()
        self._failure: str | None = None
        self._beats: dict[int, tuple[bytes | None, float]] = {}  # the latest of a node, and when it was new
        self._is_closed = threading.Event()
        self._notices = Notices(get_store() if dist.is_initialized() else self._join_store())

    def _join_store(self) -> Store:
        address = os.environ["MASTER_ADDR"]
        port = int(os.environ["MASTER_PORT"])
        if self.node != HUB:
            self.wait_for(lambda: listens(address, port, _LONG_WAIT_S), f"node {HUB} at {address}:{port}")
        with without_store_logging():
            self.members = Members.from_env()
            timeout = timedelta(seconds=self.timeout_s)
            return TCPStore(address, port, is_master=False, wait_for_workers=False, timeout=timeout)

    def __enter__(self) -> Meeting:
        return self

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
        if isinstance(error, (KeyboardInterrupt, PeerError)) and (failure := self._read_failure()):
            raise (NonFiniteError if _DIVERGED in failure else PeerError)(failure) from PeerError(failure)
        if self._stop.is_requested:
            self.post("stop", b"yes")
            if isinstance(error, PeerError):  # The others have obeyed at once.
                raise KeyboardInterrupt from None
        if isinstance(error, NonFiniteError):
            self.post("failure", str(error).encode())
        elif isinstance(error, Exception) and (self.is_needed or self.node == HUB):
            # Other messages may name real images.
            reason = error if isinstance(error, SharedError) else "its own terminal says why"
            self.post("failure", f"node {self.node} has ended: {reason}".encode())
        if self.node == HUB:
            self.post("done", b"yes")
        elif error is None:  # A launcher would not wait for the hub's files.
            while not self.read("done") and self.measure_silence_s(HUB) < SILENT_S and not is_orphaned():
                time.sleep(_LAST_POLL_S)

    def agree(self, proposal: Plan) -> Plan:
        """Returns the open plan, or else the hub's ``proposal``. Raises RunEndedError if it is too late."""
        self._notices.post(f"version/{self.node}", dance.__version__.encode())
        if self.node == HUB:
            # At a restarted store, the nodes of a run in progress post its plan before their versions.
            self._collect(lambda node: self._notices.read(f"version/{node}"), "version", keeps=False)
            if self._read_open_plan() is None:
                fields = asdict(proposal) | {"launch_id": secrets.token_hex(8)}
                self._notices.post("plan", json.dumps(fields).encode())
        self.wait_for(self._read_open_plan, f"node {HUB}")
        text = self._notices.read("plan") or b"{}"
        plan = convert(json.loads(text), Plan)
        self._notices.keep("plan", text)
        self._launch_id = plan.launch_id
        self.is_returning = self.read("begun") is not None
        self.is_needed = not self.is_returning
        threading.Thread(target=self._watch, name="dance-meeting", daemon=True).start()
        versions = self._collect(lambda node: self._notices.read(f"version/{node}"), "version", keeps=True)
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

    def post(self, key: str, value: bytes) -> None:
        self._notices.post(f"{self._launch_id}/{key}", value)

    def read(self, key: str) -> bytes | None:
        return self._notices.read(f"{self._launch_id}/{key}")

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
        texts = self._collect(lambda node: self.read(f"{key}/{node}"), f"{self._launch_id}/{key}", keeps=True)
        last_text = texts[self.nodes[-1]]
        rows = [texts.get(node) or self.read(f"{key}/{node}") or last_text for node in range(self.num_nodes)]
        return list(map(json.loads, rows))

    def _collect(self, read: Callable[[int], bytes | None], key: str, *, keeps: bool) -> dict[int, bytes]:
        texts = {}
        for node in self.nodes:
            self.wait_for(lambda: read(node), f"node {node}")  # noqa: B023  # it is called here
            texts[node] = read(node) or b""
            if keeps:
                self._notices.keep(f"{key}/{node}", texts[node])
        return texts

    def wait_for(self, is_done: Callable[[], object], subject: str) -> None:
        """Raises PeerError after `timeout_s`, and says what it waits for if that is on another machine."""
        start_s = time.monotonic()
        has_told = os.environ.get("LOCAL_WORLD_SIZE") == str(self.num_nodes) or self._launch_id != ""
        for _ in self.poll():
            if is_done():
                return
            if time.monotonic() > start_s + self.timeout_s:
                raise PeerError(f"{subject} has not come within {self.timeout_s:g} s; raise --timeout")
            if not has_told and time.monotonic() > start_s + _LONG_WAIT_S:
                has_told = True
                say(f"waiting for {subject}")

    def poll(self) -> Iterable[None]:
        """Yields at growing intervals. Raises PeerError once another node has ended the run."""
        for number in count():
            yield
            if self._failure is not None:
                raise PeerError(self._failure)
            time.sleep(min(_FIRST_POLL_S * (number + 1), _LAST_POLL_S))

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

    def _read_failure(self) -> str | None:
        if self._failure is None and (text := self.read("failure")):
            self._failure = text.decode(errors="replace")
        return self._failure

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
                with self._lock:  # From now on `rounds_done` stays as it is.
                    self._stop.request()
                self.post("stop", b"yes")
                self.post(f"last/{self.node}", str(self.rounds_done).encode())
            self._is_closed.wait(_BEAT_S)


class SharedError(DanceError):
    """An error whose message names nothing private, so that the other nodes may print it."""


def find_differing_node(matrix: Tensor, tolerance: float, gather: Gather) -> int | None:
    """Returns the first node whose matrix differs from node 0's, judging by a few random projections."""
    generator = torch.Generator().manual_seed(0)
    num_rows, num_columns = matrix.shape
    projections = []
    for _ in range(_NUM_PROJECTIONS):
        row_signs = torch.randint(2, (num_rows,), generator=generator).to(matrix) * 2 - 1
        column_signs = torch.randint(2, (num_columns,), generator=generator).to(matrix) * 2 - 1
        projections.append(float(row_signs @ matrix @ column_signs) / matrix.numel() ** 0.5)
    rows = torch.tensor(gather(projections), dtype=torch.float64)
    return next((node for node, row in enumerate(rows) if ((row - rows[0]).abs() > tolerance).any()), None)
