"""Frees destroyed gloo groups on threads of their own.

gloo's destructor waits for the group's operations, and one whose message is partly sent ends only at its
timeout. The garbage collector may drop the last reference to a group in any thread, for example in the one
that sends the messages of the next group. That thread must not run the destructor.
"""

from __future__ import annotations

import atexit
import threading
import time
import weakref
from queue import SimpleQueue

import torch.distributed as dist

from dance.distributed.groups.torch_internals import list_cpu_backends

_RELEASE_S = 1.0  # until torch has dropped its own references, which outlast the Python object
_EXIT_S = 1.0
_EXITING = threading.Event()
_FREEING_THREADS: set[threading.Thread] = set()


def free_in_background(group: dist.ProcessGroup) -> None:
    """Makes a new thread the last owner of the group's connections. It waits until ``group`` is collected."""
    collected: SimpleQueue[None] = SimpleQueue()  # its `put` is safe in a finalizer
    finalizer = weakref.finalize(group, collected.put, None)
    finalizer.atexit = False
    arguments = (list_cpu_backends(group), collected)
    threading.Thread(target=_free, args=arguments, name="dance-free-group", daemon=True).start()


def _free(backends: list[object], collected: SimpleQueue[None]) -> None:
    collected.get()
    thread = threading.current_thread()
    _FREEING_THREADS.add(thread)
    if _EXITING.is_set():  # nobody would wait for the destructor, so this thread keeps the backends
        _FREEING_THREADS.discard(thread)
        threading.Event().wait()
    _EXITING.wait(_RELEASE_S)
    backends.clear()
    _FREEING_THREADS.discard(thread)


@atexit.register
def _finish_at_exit() -> None:
    """Waits briefly for the destructors: a thread that leaves gloo while Python exits aborts the process."""
    _EXITING.set()
    deadline_s = time.monotonic() + _EXIT_S
    for thread in _FREEING_THREADS.copy():
        thread.join(max(0.0, deadline_s - time.monotonic()))
