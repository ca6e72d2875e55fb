"""A thread that answers the sites while the script of rank 0 is elsewhere, for example in a collective.

Normally the script's own thread runs the generator for the sites. But a site may call the generator for
validation while rank 0 already waits for that site in a barrier, which would be a deadlock without this
thread.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

import torch

from dance.distributed.devices.streams import use_stream
from dance.errors import PeerError
from dance.gan.attached.base.role import LOG

_GRACE_S = 0.5  # a script that returns sooner serves the requests itself, in their fixed order
_POLL_S = 0.01
STALL_S = 20.0


class Standby:
    """Calls ``serve`` repeatedly while no thread is inside `pause`.

    ``serve`` must not wait for a message. It gets the GPU and the stream of the script.
    ``check_stall`` is called now and then, also during a pause.
    """

    def __init__(self, serve: Callable[[], None], check_stall: Callable[[], None]) -> None:
        self._check_stall = check_stall
        self._serve = serve
        self._stream: torch.cuda.Stream | None = None
        self._lock = threading.RLock()
        self._serve_from_s = math.inf  # infinite before the first pause, and after an error
        self._stop_event = threading.Event()
        self._thread = threading.Thread(target=self._poll, name="dance-gan-standby", daemon=True)
        self._thread.start()

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Keeps the thread from serving during a block and shortly after it, so that the caller can serve."""
        with self._lock:
            if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
                self._stream = torch.cuda.current_stream()
            try:
                yield
            finally:
                self._serve_from_s = time.monotonic() + _GRACE_S

    def stop(self) -> None:
        self._stop_event.set()
        self._thread.join()

    def _poll(self) -> None:
        """Runs the thread until `stop`: it serves when that is due, and checks for a stall."""
        wait_s = _GRACE_S
        while not self._stop_event.wait(wait_s):
            self._check_stall()
            if not self._lock.acquire(timeout=_GRACE_S):
                continue
            try:
                if time.monotonic() >= self._serve_from_s:
                    self._serve_once()
                remaining_s = self._serve_from_s - time.monotonic()
                wait_s = min(_GRACE_S, max(_POLL_S, remaining_s))
            finally:
                self._lock.release()

    def _serve_once(self) -> None:
        """Calls ``serve``.

        After an error it leaves the requests to the script's thread, which recovers or raises.
        """
        try:
            with nullcontext() if self._stream is None else use_stream(self._stream):
                self._serve()
        except PeerError:
            self._serve_from_s = math.inf
        except Exception as error:
            self._serve_from_s = math.inf
            LOG.warning(
                f"dance.gan: rank 0 could not run a copy of the generator for a site ({error!r:.200}). The "
                "site waits until rank 0 trains again; if a collective comes first, validate at rank 0 only"
            )


class StallWatch:
    """At the G-Node: a step that takes very long. A run whose steps all do so gets one line."""

    def __init__(self) -> None:
        self._last_round_s = time.monotonic()
        self._named_site: int | None = None

    def record_round(self) -> None:
        if time.monotonic() < self._last_round_s + STALL_S:
            self._named_site = None
        self.restart_clock()

    def restart_clock(self) -> None:
        self._last_round_s = time.monotonic()

    def check(self, awaited_site: int) -> None:
        if awaited_site != self._named_site and time.monotonic() > self._last_round_s + STALL_S:
            self._named_site = awaited_site
            LOG.warning(
                f"dance.gan: the run has waited {STALL_S:g} s for site {awaited_site}; look at its loader "
                "and its log. With patience_s in attach, the others go on without any late site but rank 0"
            )
