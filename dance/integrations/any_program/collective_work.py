"""The handles of collectives over gloo, which end in another thread."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist

from dance.integrations.any_program.background import Task, wait_for_all
from dance.integrations.any_program.work import Future, Pending


class CollectiveWork(Pending):
    """A collective that is complete when its ``tasks`` have ended.

    Every waiter then calls ``collect``. It raises the call's error, and orders the waiter's CUDA stream.
    As in gloo, `wait` returns after the callbacks of the future.
    """

    def __init__(
        self,
        group: dist.ProcessGroup,
        results: Sequence[torch.Tensor],
        tasks: Sequence[Task],
        collect: Callable[[], object],
    ) -> None:
        super().__init__(results)
        self._group = weakref.ref(group)
        self._tasks = list(tasks)
        self._collect = collect
        self._lock = threading.Lock()
        self._future: Future | None = None
        self._callback_task: Task | None = None
        self._callback_thread: threading.Thread | None = None

    def finish(self, timeout: timedelta | None) -> None:
        """Waits for the tasks and raises their errors. After a timeout the collective continues."""
        timeout_s = None if timeout is None else timeout.total_seconds()
        if not wait_for_all(self._awaited_tasks(), timeout_s):
            raise TimeoutError(f"Operation timed out after {timeout}; it continues, so wait again")
        for task in self._tasks:
            task.raise_if_failed()
        self._collect()

    def is_completed(self) -> bool:
        return wait_for_all(self._awaited_tasks(), 0.0)

    def _awaited_tasks(self) -> list[Task]:
        """Returns the tasks, with that of the future's callbacks unless the caller is such a callback."""
        if self._callback_task is None or threading.current_thread() is self._callback_thread:
            return self._tasks
        return [*self._tasks, self._callback_task]

    def make_future(self) -> Future:
        """Returns the future of the results; all calls get the same one."""
        with self._lock:
            if self._future is None:
                self._future = self._start_future()
            return self._future

    def _start_future(self) -> Future:
        """Returns a new future, which a thread completes when the tasks have ended."""
        gpu = next((tensor.device for tensor in self._results if tensor.is_cuda), None)
        trigger: Future = torch.futures.Future(devices=None if gpu is None else [gpu])
        # An error reaches C++ code, such as DDP's, only if a callback raises it.
        future = trigger.then(lambda _: self.result())
        group = self._group()
        if group is None or self.is_completed():
            trigger.set_result([])
        else:
            # Callbacks may wait for further collectives, as in torch's PowerSGD. So they must not run in
            # the thread that executes the group's collectives.
            self._callback_task = Task(group)
            self._callback_task.start(partial(self._run_callbacks, trigger, gpu))
        return future

    def _run_callbacks(self, trigger: Future, gpu: torch.device | None) -> None:
        """Waits for the tasks, and completes ``trigger``, which runs the callbacks in this thread."""
        self._callback_thread = threading.current_thread()
        wait_for_all(self._tasks)
        with nullcontext() if gpu is None else torch.cuda.device(gpu):
            trigger.set_result([])


def extend_barrier(group: dist.ProcessGroup, barrier: dist.Work, collectives: Sequence[Task]) -> Pending:
    """Returns a handle of torch's ``barrier`` that also waits for earlier compressed ``collectives``."""
    task = Task(group)
    task.start(barrier.wait)
    return CollectiveWork(group, [], [*collectives, task], lambda: None)


def wait_for_collectives(group: dist.ProcessGroup, collectives: Sequence[Task]) -> None:
    """Waits for compressed ``collectives``, and raises the first error as their handles would."""
    CollectiveWork(group, [], collectives, lambda: None).wait()
