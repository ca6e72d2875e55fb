"""Runs callbacks after collectives, with futures that make DDP wait for them, on GPUs too."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.futures import Future


def after(before: Sequence[Future[Any]], body: Callable[[], object], result: torch.Tensor) -> Future[Any]:
    """Calls ``body`` after the futures ``before``, and returns a future of ``result``, which body changes.

    On a GPU, waiting for a future synchronizes with the work of its callbacks only if it has a device and its
    value is a tensor there. Collectives that are only enqueued, as by NCCL, are done at once: then ``body``
    runs here, on the current stream, and raises its errors. Otherwise errors are set on the future.
    """

    def run(_: Any) -> torch.Tensor:
        for each in before:
            each.wait()  # done; the current stream waits, and errors are raised
        body()
        return result

    ended: Future[Any] = before[0] if len(before) == 1 else torch.futures.collect_all(list(before))
    if not result.is_cuda:
        return ended.then(run)
    done: Future[Any] = Future(devices=[result.device])
    if ended.done():
        done.set_result(run(None))
        return done
    ended.add_done_callback(lambda _: done.set_result(result))
    return done.then(run)
