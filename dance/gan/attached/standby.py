"""A thread that answers the sites while the script of rank 0 is elsewhere, for example in a collective."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from dance.errors import PeerError
from dance.gan.attached.role import LOG

_GRACE_S = 0.5  # a script that returns sooner serves the requests itself, in their fixed order
_POLL_S = 0.01


class Standby:
    """Calls ``serve`` again and again while nobody is in `pause`. It must not wait for a message.

    During a long pause it calls ``check_stall`` instead.
    """

    def __init__(self, serve: Callable[[], None], check_stall: Callable[[], None]) -> None:
        self._check_stall = check_stall
        self._serve = serve
        self._lock = threading.RLock()
        self._due_s = math.inf
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._poll, name="dance-gan-standby", daemon=True)
        self._thread.start()

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Gives the caller the links and the queues of the G-Node."""
        with self._lock:
            try:
                yield
            finally:
                self._due_s = time.monotonic() + _GRACE_S

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def _poll(self) -> None:
        wait_s = _GRACE_S
        while not self._stopped.wait(wait_s):
            if not self._lock.acquire(timeout=_GRACE_S):
                self._check_stall()
                continue
            try:
                if time.monotonic() >= self._due_s:
                    self._serve_once()
                wait_s = min(_GRACE_S, max(_POLL_S, self._due_s - time.monotonic()))
            finally:
                self._lock.release()

    def _serve_once(self) -> None:
        """After an error the requests wait for the script's thread, which recovers or raises."""
        try:
            self._serve()
        except PeerError:
            self._due_s = math.inf
        except Exception as error:
            self._due_s = math.inf
            LOG.warning(
                f"dance.gan: rank 0 could not run a copy of the generator for a site ({error!r:.200}). The "
                "site waits until rank 0 trains again; if a collective comes first, validate at rank 0 only"
            )
