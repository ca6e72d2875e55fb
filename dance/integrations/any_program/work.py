"""`Pending`: the handle that torch's operators return for a compressed call."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import cache
from typing import Any

import torch
import torch.distributed as dist

from dance.errors import DanceError

# torch's C++ code holds only its own half of a subclass, whose methods would then block forever.
_KEPT: dict[int, Pending] = {}


class Pending(dist.Work):
    """A handle of torch whose ``results`` are ready after ``inner.wait`` and then ``finish``.

    ``inner`` is a handle of dance or of torch. ``finish`` is called by every `wait`, on its caller's stream.
    """

    def __init__(self, inner: Any, results: Sequence[torch.Tensor], finish: Callable[[], object]) -> None:
        super().__init__()
        self._inner, self._results, self._finish = inner, [*results], finish
        self._key = id(self)

    def for_operator(self, caller: str) -> Any:
        """Returns what a kernel returns for this handle, if the module ``caller`` has called the operator."""
        if caller == "torch.distributed.distributed_c10d":
            # Its caller gets this very object, and need not wait; so the thread's next call releases it.
            self._key = threading.get_ident()
        elif caller.partition(".")[0] in ("torch", ""):  # C++, which may wait any number of times
            if _torch_can_own_handles():
                return dist.ProcessGroup.barrier(_Carrier(self)).boxed()
            self.wait()
            return _DONE.boxed()
        _KEPT[self._key] = self
        return self.boxed()

    def _release(self) -> None:
        if _KEPT.get(self._key) is self:
            _KEPT.pop(self._key, None)

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        """Waits like torch's handles: a timeout of 0 is the group's, and failures are RuntimeErrors."""
        try:
            self._inner.wait(*[timeout] if timeout else [])
            self._finish()
        except (DanceError, TimeoutError) as error:
            raise dist.DistBackendError(f"dance: {error}") from error
        finally:
            self._release()
        return True

    def is_completed(self) -> bool:
        return bool(self._inner.is_completed()) and self.wait()

    def result(self) -> list[torch.Tensor]:
        self.wait()
        return self._results

    def _source_rank(self) -> int:
        return int(self._inner._source_rank())

    source_rank = _source_rank

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        self._release()
        first = self._results[0]
        ready: torch.futures.Future[Any] = torch.futures.Future(
            devices=[first.device] if first.is_cuda else None
        )
        if first.is_cuda:  # the stream waits, not the host
            ready.set_result(self.result())
            return ready
        # Callbacks may wait for further collectives, as in torch's PowerSGD: not in the group's thread.
        results = ready.then(lambda _: self.result())
        thread = threading.Thread(target=ready.set_result, args=(None,), name="dance-callbacks")
        self._inner.get_future().add_done_callback(lambda _: thread.start())
        return results


class _Carrier(dist.ProcessGroup):
    """Gets a C++ handle that owns ``work``: torch makes one of whatever a group in Python returns."""

    def __init__(self, work: dist.Work) -> None:
        super().__init__(0, 1)  # type: ignore[call-arg]
        self._work = work

    def barrier(self, *_: Any, **__: Any) -> dist.Work:
        return self._work


class _Done(dist.Work):
    """The handle of any call that has ended."""

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        return True


_DONE = _Done()


@cache
def _torch_can_own_handles() -> bool:
    """Returns whether a `_Carrier` works; torch 2.6 returns the Python object itself."""
    return dist.ProcessGroup.barrier(_Carrier(_DONE)) is not _DONE
