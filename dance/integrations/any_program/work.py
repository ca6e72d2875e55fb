"""`Pending`, the base of the handles of compressed calls, and its way through torch's operators.

torch's C++ code holds only the C++ half of a Python subclass of `Work`, which blocks forever once the Python
half is freed. So an operator returns a holder. A holder forwards only ``wait`` and ``get_future``, so
`_forward_methods` teaches `Work` to forward the others.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import cache, wraps

import torch
import torch.distributed as dist

from dance.base.patching import FOR_PROCESS
from dance.distributed.groups.torch_internals import hide_from_compiler, work_of_future
from dance.errors import DanceError

Future = torch.futures.Future[list[torch.Tensor]]
_FORWARDED_METHODS = (
    "is_completed",
    "is_success",
    "exception",
    "result",
    "source_rank",
    "_source_rank",
    "synchronize",
    "block_current_stream",
)
# No WeakKeyDictionary, whose callback in Python torch.compile would trace.
_PENDING_BY_HOLDER: dict[weakref.ref[dist.Work], Pending] = {}
# By thread. torch gives its caller the holder's Python object only if that is still alive.
_LAST_HOLDER: dict[int, dist.Work] = {}


class Pending(dist.Work):
    """A handle whose ``results`` are ready after `finish`. Subclasses add `finish` and `is_completed`."""

    def __init__(self, results: Sequence[torch.Tensor]) -> None:
        super().__init__()
        self._results = list(results)
        self._thread_id = threading.get_ident()

    def finish(self, timeout: timedelta | None) -> None:
        """Waits for the results; any thread may call it, any number of times. None is the group's timeout."""
        raise NotImplementedError

    def make_future(self) -> Future:
        """Returns the future of the results. As in torch, send and receive over gloo have none."""
        raise RuntimeError("Work::getFuture not implemented for send and receive over gloo; call wait()")

    @hide_from_compiler
    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        """Waits like torch's handles: a timeout of 0 is the group's, and failures are RuntimeErrors."""
        try:
            self.finish(timeout or None)
        except (DanceError, TimeoutError) as error:
            raise dist.DistBackendError(f"dance: {error}") from error
        finally:
            self._release_holder()
        return True

    @hide_from_compiler
    def get_future(self) -> Future:
        self._release_holder()
        return self.make_future()

    def exception(self) -> Exception | None:
        """Returns the error of a completed call; None if it has succeeded or is still running."""
        try:
            if self.is_completed():
                self.wait()
        except (RuntimeError, ValueError) as error:
            return error
        return None

    def is_success(self) -> bool:
        return self.exception() is None

    def result(self) -> list[torch.Tensor]:
        self.wait()
        return self._results

    def source_rank(self) -> int:
        return self._source_rank()

    def synchronize(self) -> None:
        """Makes the current CUDA stream wait for the results; does nothing for CPU tensors."""
        if any(tensor.is_cuda for tensor in self._results):
            self.wait()

    def block_current_stream(self) -> None:
        self.wait()

    def _release_holder(self) -> None:
        """Stops keeping the latest holder alive, if this thread has made the call and so has it by now."""
        if threading.get_ident() == self._thread_id:
            release_last_holder()


def make_holder(pending: Pending, *, has_future: bool) -> dist.Work:
    """Returns the holder of ``pending``, and keeps it alive until `release_last_holder`.

    ``has_future`` says whether ``pending`` supports ``get_future``.
    """
    _forward_methods(_FORWARDED_METHODS)
    holder = dist.ProcessGroup.barrier(_Carrier(pending))  # sends nothing, but passes through C++
    # torch 2.6 makes no holders, so a C++ handle of the future serves as one. Send and receive have no
    # future, but need no holder either, because only Python code waits for them.
    if holder is pending and has_future:
        holder = work_of_future(pending.get_future())
        _forward_methods(("wait",))  # that of such a handle ignores errors, and takes no timeout
    if holder is not pending:
        holder_ref = weakref.ref(holder, _PENDING_BY_HOLDER.pop)  # the entry ends with the holder
        _PENDING_BY_HOLDER[holder_ref] = pending
    _LAST_HOLDER[threading.get_ident()] = holder
    return holder


def release_last_holder() -> None:
    """Leaves the handle of this thread's last call, and so its tensors, to the program."""
    _LAST_HOLDER.pop(threading.get_ident(), None)


class _Carrier(dist.ProcessGroup):
    """A dummy group whose barrier returns ``work``; torch wraps what a Python group returns in a holder."""

    def __init__(self, work: dist.Work) -> None:
        super().__init__(0, 1)
        self._work = work

    def barrier(self, *args: object, **kwargs: object) -> dist.Work:
        return self._work


@cache
def _forward_methods(names: tuple[str, ...]) -> None:
    """Makes these methods of `Work` forward from a holder to its `Pending`.

    This is never undone, because handles may outlive `compress_all`.
    """
    for name in names:
        if hasattr(dist.Work, name):
            FOR_PROCESS.set(dist.Work, name, _make_forwarder(name))


def _make_forwarder(name: str) -> Callable[..., object]:
    """Returns a replacement of the method ``name`` of `Work`, which acts as before except on holders."""
    original = getattr(dist.Work, name)

    @hide_from_compiler
    @wraps(original)
    def forward(work: dist.Work, *args: object, **kwargs: object) -> object:
        pending = _PENDING_BY_HOLDER.get(weakref.ref(work)) if type(work) is dist.Work else None
        if pending is None:
            return original(work, *args, **kwargs)
        return getattr(pending, name)(*args, **kwargs)

    return forward


class StreamWork(Pending):
    """The handle of a call over NCCL, for which streams wait and not the host.

    The first wait calls ``enqueue``, which enqueues the rest of the call and returns the event of its end.
    ``transfer`` is torch's handle of the messages that come before that rest.
    """

    def __init__(
        self,
        results: Sequence[torch.Tensor],
        enqueue: Callable[[], torch.cuda.Event],
        transfer: dist.Work | None = None,
    ) -> None:
        super().__init__(results)
        self._enqueue = cache(enqueue)  # runs once; later calls return the same event
        self._transfer = transfer
        self._device = results[0].device

    def finish(self, timeout: timedelta | None) -> None:
        """Makes the current stream wait for the transfer and for the rest of the call."""
        if self._transfer is not None:
            self._transfer.wait(timeout or timedelta(0))
        self._enqueue().wait(torch.cuda.current_stream(self._device))

    def is_completed(self) -> bool:
        """Returns whether the GPU has finished the call; enqueues its rest once the transfer has ended."""
        if self._transfer is not None:
            if not self._transfer.is_completed():
                return False
            self._transfer.wait()
        return bool(self._enqueue().query())  # type: ignore[no-untyped-call]

    def make_future(self) -> Future:
        """Returns a completed future, whose users' streams wait for the results."""
        future: Future = torch.futures.Future(devices=[self._device])
        future.set_result(self.result())
        return future
