"""Threads that execute the calls of a group in order, and threads that wait for its peers."""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue

import torch
import torch.distributed as dist

from dance.codecs import _native
from dance.distributed.groups.lifetime import POLL_S, is_gone, is_interruptible


class Worker:
    """Daemon thread that executes tasks in the order of their submission; tasks handle their own errors.

    It starts with the first task.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._tasks: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._busy = threading.Lock()  # held while a task is executed, by whatever thread
        self._pending = 0
        self._thread: threading.Thread | None = None

    def submit(self, task: Callable[[], None]) -> None:
        """Executes ``task`` after all tasks that were submitted before it, in the caller's inference mode."""
        if torch.is_inference_mode_enabled():  # outside of it torch refuses to write to its tensors
            task = torch.inference_mode()(task)
        if threading.current_thread() is threading.main_thread():
            # The codecs adopt torch's number of threads here, because reading it is slow in other threads.
            _native.sync_threads_with_torch()
        with self._lock:
            self._pending += 1
            if self._thread is None:
                arguments = (self._tasks, self._busy, self._count_finished)
                self._thread = threading.Thread(
                    target=_run_tasks, args=arguments, name=self._name, daemon=True
                )
                self._thread.start()
        self._tasks.put(task)

    def run[T](self, task: Callable[[], T]) -> T:
        """Executes ``task`` after all earlier ones and returns its result; on this thread if there are none.

        Raises RuntimeError on the worker's own thread (in a callback of a task), which would wait for itself.
        """
        if self._thread is not None and threading.get_ident() == self._thread.ident:
            raise RuntimeError(
                f"{self._name}: a call that waits, made in the group's own thread (a future's callback?), "
                "would wait for itself; wait for the Work in the thread that started it and call there"
            )
        with self._lock:
            is_idle = self._pending == 0 and self._busy.acquire(blocking=False)
        if is_idle:
            try:
                return task()
            finally:
                self._busy.release()
        results: SimpleQueue[T] = SimpleQueue()
        self.submit(lambda: results.put(task()))
        return results.get()

    def drain(self) -> None:
        """Waits until all submitted tasks are done."""
        if self._pending:
            self.run(lambda: None)

    def wait_until_idle(self, timeout_s: float) -> None:
        """Like `drain`, but it gives up after ``timeout_s``, and also works after `close`."""
        deadline_s = time.monotonic() + timeout_s
        while self._pending and time.monotonic() < deadline_s:
            time.sleep(0.001)

    def close(self) -> None:
        """Ends the thread after the submitted tasks."""
        self._tasks.put(None)

    def _count_finished(self) -> None:
        with self._lock:
            self._pending -= 1


def _run_tasks(
    tasks: SimpleQueue[Callable[[], None] | None], busy: threading.Lock, finished: Callable[[], None]
) -> None:
    """The loop of a `Worker`'s thread; a task of None ends it."""
    _native.leave_threads_to_others()  # only the program's threads set the codecs' number of threads
    while (task := tasks.get()) is not None:
        with busy:
            task()
        del task  # it may hold a process group
        finished()


class Waiters:
    """Daemon threads that wait for the peers of ``group``, one for each.

    If a group can be interrupted while its process keeps running, only these threads wait in gloo. So a
    regroup does not depend on the `Watchdog`, which needs functions that a build of torch may hide.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        self.is_interruptible = is_interruptible(group)
        self._group = weakref.ref(group)
        self._workers: dict[int, Worker] = {}

    def is_gone(self) -> bool:
        """Returns whether the group has ended, so that operations still waiting in gloo are stuck."""
        return self.is_interruptible and is_gone(self._group())

    def submit(self, peer: int, task: Callable[[], None]) -> None:
        if peer not in self._workers:
            self._workers[peer] = Worker(f"dance-from-{peer}")
        self._workers[peer].submit(task)

    def run(self, tasks: Mapping[int, Callable[[], None]]) -> bool:
        """Runs one task per peer concurrently, and waits.

        Returns False if the group is gone and a task will not end before its timeout.
        """
        if len(tasks) == 1 and not self.is_interruptible:
            next(iter(tasks.values()))()
            return True
        done: SimpleQueue[None] = SimpleQueue()
        for peer, task in tasks.items():
            self.submit(peer, partial(_run_and_signal, task, done))
        return all(self._wait_for_task(done) for _ in tasks)

    def _wait_for_task(self, done: SimpleQueue[None]) -> bool:
        """Waits for the end of one more task; returns False if the group is gone first."""
        while True:
            with suppress(Empty):
                done.get(timeout=POLL_S if self.is_interruptible else None)
                return True
            if self.is_gone():
                return False

    def close(self) -> None:
        """Ends the threads, each after its tasks."""
        for worker in self._workers.values():
            worker.close()


def _run_and_signal(task: Callable[[], None], done: SimpleQueue[None]) -> None:
    try:
        task()
    finally:
        done.put(None)
