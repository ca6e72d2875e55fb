"""Processes and threads on a virtual clock. One thread runs at a time, until it waits."""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from greenlet import GreenletExit, getcurrent, greenlet

START_S = 1000.0  # a real monotonic clock does not begin at 0 either


@dataclass(eq=False)
class Process:
    """One start of a node's program."""

    node: int
    is_alive: bool = True
    paused_until_s: float = 0.0
    news: int = 0  # a bit for each event of the run that it can know of; see `oracle`


class Clock:
    """Runs events in the order of their times, and stands in for the module ``time``."""

    def __init__(self) -> None:
        self.now_s = START_S
        self.is_stopped = False
        self.loop = getcurrent()
        self.threads: list[Thread] = []
        self.thread: Thread  # the one that is running
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.thread.suspend(seconds)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now_s + seconds, next(self._order), callback))

    def spawn(self, process: Process, target: Callable[[], None]) -> None:
        Thread(self, target=target, process=process).start()

    def run(self) -> None:
        """Runs until ``is_stopped`` is set. An exception in any thread is raised here."""
        try:
            while not self.is_stopped:
                self.now_s, _, callback = heapq.heappop(self._events)
                callback()
        finally:
            self.is_stopped = True
            for thread in self.threads:
                thread.unwind()


class Thread:
    """Stands in for ``threading.Thread``. It runs only while its process is alive and not paused."""

    def __init__(
        self,
        clock: Clock,
        *,
        target: Callable[..., None],
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
        name: str = "",
        daemon: bool = True,
        process: Process | None = None,
    ) -> None:
        self.process: Process = process or clock.thread.process
        self._clock = clock
        self._target = partial(target, *args, **(kwargs or {}))
        self._greenlet = greenlet(self._run, clock.loop)
        self._done = Event(clock)
        self._turn = 0  # of several alarms for one wait, only the first counts

    def start(self) -> None:
        self._clock.threads.append(self)
        self.wake()

    def is_alive(self) -> bool:
        return not self._done.is_set()

    def join(self, timeout: float | None = None) -> None:
        self._done.wait(timeout)

    def wake(self, after_s: float = 0.0) -> None:
        self._clock.call_later(after_s, partial(self._resume, self._turn))

    def suspend(self, seconds: float) -> None:
        """Lets other threads run for ``seconds``, or until `wake`."""
        if self._clock.is_stopped:
            raise GreenletExit
        if seconds < math.inf:
            self.wake(seconds)
        self._clock.loop.switch()

    def unwind(self) -> None:
        self._clock.thread = self
        self._greenlet.throw()

    def _resume(self, turn: int) -> None:
        if turn != self._turn or not self.process.is_alive:
            return
        pause_s = self.process.paused_until_s - self._clock.now_s
        if pause_s > 0.0:
            self.wake(pause_s)
            return
        self._turn += 1
        self._clock.thread = self
        self._greenlet.switch()

    def _run(self) -> None:
        self._target()
        self._done.set()


@dataclass
class Signal:
    """Lets threads wait for a condition; whoever changes it calls `notify`."""

    clock: Clock
    waiters: list[Thread] = field(default_factory=list)

    def notify(self) -> None:
        for thread in self.waiters:
            thread.wake()

    def wait_for(self, condition: Callable[[], object], timeout_s: float = math.inf) -> bool:
        clock = self.clock
        thread = clock.thread
        deadline_s = clock.now_s + timeout_s
        while not condition():
            if clock.now_s >= deadline_s:
                return False
            self.waiters.append(thread)
            thread.suspend(deadline_s - clock.now_s)
            self.waiters.remove(thread)
        return True


class Event:
    """Stands in for ``threading.Event``."""

    def __init__(self, clock: Clock) -> None:
        self._signal = Signal(clock)
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self._signal.notify()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        return self._signal.wait_for(self.is_set, math.inf if timeout is None else timeout)


class Lock:
    """Stands in for ``threading.Lock``."""

    def __init__(self, clock: Clock) -> None:
        self._signal = Signal(clock)
        self._is_held = False

    def __enter__(self) -> None:
        if self._is_held:
            self._signal.wait_for(lambda: not self._is_held)
        self._is_held = True

    def __exit__(self, *exception: object) -> None:
        self._is_held = False
        self._signal.notify()
