"""How the processes of `dance fit` and `dance train` meet before they train: at the store of their run."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from itertools import count
from typing import Self

import torch.distributed as dist

from dance.base.launch import check_launcher_variables
from dance.base.site_names import add_site_names, get_withdrawn_ranks
from dance.base.transcript import say
from dance.distributed.groups.torch_internals import Store, TCPStore, get_store
from dance.distributed.members import Members, listens, without_store_logging
from dance.errors import DanceError, NonFiniteError, PeerError
from dance.gan.common.notices import Notices

HUB = 0
_FIRST_POLL_S = 0.01
_LAST_POLL_S = 0.25
_LONG_WAIT_S = 10.0  # after which a node says what it waits for
_DIVERGED = "training has diverged"


class SharedError(DanceError):
    """An error whose message names nothing private, so that the other nodes may print it."""


class Meeting:
    """This process's part. An error that leaves its block ends the waiting of the nodes that need it.

    It waits up to ``timeout_s`` for a node, and then advises the ``remedy``.

    Attributes:
        nodes: All that have not been withdrawn.
        members: None in a process group that the script has made, whose run ends with a lost node.
        is_needed: Whether the others must end if this node fails. They always need the hub.
    """

    def __init__(self, timeout_s: float, remedy: str) -> None:
        check_launcher_variables()
        self.node = int(os.environ["RANK"])
        self.num_nodes = int(os.environ["WORLD_SIZE"])
        self.nodes = sorted(set(range(self.num_nodes)) - get_withdrawn_ranks() | {self.node})
        self.members: Members | None = None
        self.is_needed = False
        self._timeout_s = timeout_s
        self._remedy = remedy
        self._shares_terminal = os.environ.get("LOCAL_WORLD_SIZE") == str(self.num_nodes)
        self._launch_id = ""  # keeps apart the notices of several launches at one store
        self._failure: str | None = None
        self._notices = Notices(get_store() if dist.is_initialized() else self._join_store())

    def _join_store(self) -> Store:
        address = os.environ["MASTER_ADDR"]
        port = int(os.environ["MASTER_PORT"])
        if self.node != HUB:
            subject = f"node {HUB} at {address}:{port}"
            self._wait(lambda: listens(address, port, _LONG_WAIT_S), subject, _tick())
        with without_store_logging():
            self.members = Members.from_env()
            timeout = timedelta(seconds=self._timeout_s)
            return TCPStore(address, port, is_master=False, wait_for_workers=False, timeout=timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> bool | None:
        self._repeat_failure(error)
        self._post_failure(error)
        return None

    def _repeat_failure(self, error: BaseException | None) -> None:
        """Raises the failure of another node, if that has caused ``error``."""
        if isinstance(error, (KeyboardInterrupt, PeerError)) and (failure := self._read_failure()):
            cause = PeerError(failure) if self._shares_terminal else None  # It is then not printed again.
            raise (NonFiniteError if _DIVERGED in failure else PeerError)(failure) from cause

    def _post_failure(self, error: BaseException | None) -> None:
        if isinstance(error, NonFiniteError):
            self.post("failure", str(error).encode())
        elif isinstance(error, Exception) and (self.is_needed or self.node == HUB):
            # Other messages may name real images.
            reason = error if isinstance(error, SharedError) else "its own terminal says why"
            self.post("failure", f"node {self.node} has ended: {reason}".encode())

    def _read_failure(self) -> str | None:
        if self._failure is None and (text := self.read("failure")):
            self._failure = text.decode(errors="replace")
        return self._failure

    def post(self, key: str, value: bytes) -> None:
        """A restarted store gets the notice again, until this process calls `forget`."""
        self._notices.post(f"{self._launch_id}/{key}", value)

    def forget(self, key: str) -> None:
        self._notices.forget(f"{self._launch_id}/{key}")

    def read(self, key: str) -> bytes | None:
        return self._notices.read(f"{self._launch_id}/{key}")

    def wait_for[T](self, read: Callable[[], T | None], subject: str) -> T:
        """Returns the first true result of ``read``. Raises PeerError as `poll`, or after the timeout."""
        return self._wait(read, subject, self.poll())

    def _wait[T](self, read: Callable[[], T | None], subject: str, ticks: Iterator[None]) -> T:
        start_s = time.monotonic()
        has_told = self._shares_terminal or self._launch_id != ""
        for _ in ticks:
            if result := read():
                return result
            if time.monotonic() > start_s + self._timeout_s:
                break
            if not has_told and time.monotonic() > start_s + _LONG_WAIT_S:
                has_told = True
                say(add_site_names(f"waiting for {subject}"))
        raise PeerError(f"{subject} has not come within {self._timeout_s:g} s; {self._remedy}")

    def poll(self) -> Iterator[None]:
        """Yields at growing intervals. Raises PeerError once another node has ended the run."""
        for _ in _tick():
            yield
            if failure := self._read_failure():
                raise PeerError(failure)


def _tick() -> Iterator[None]:
    for number in count(1):
        yield
        time.sleep(min(_FIRST_POLL_S * number, _LAST_POLL_S))
