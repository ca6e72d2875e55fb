"""Runs callbacks after collectives, with futures that make DDP wait for them, on GPUs too."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.futures import Future


def run_after(
    futures: Sequence[Future[Any]], callback: Callable[[], object], result: torch.Tensor
) -> Future[torch.Tensor]:
    """Calls ``callback`` once ``futures`` are done, and returns a future of ``result``, which it changes.

    On a GPU, waiting for a future synchronizes with the work of its callbacks only if it has a device and its
    value is a tensor there. Collectives that are only enqueued, as by NCCL, are done at once: then the
    callback runs here, on the current stream, and raises its errors. Otherwise errors are set on the future.
    """

    def run_callback(_: object) -> torch.Tensor:
        for future in futures:
            future.wait()  # it is done; the current stream waits, and errors are raised
        callback()
        return result

    all_done: Future[Any] = futures[0] if len(futures) == 1 else torch.futures.collect_all(list(futures))
    if not result.is_cuda:
        return all_done.then(run_callback)
    device_future: Future[torch.Tensor] = Future(devices=[result.device])
    if all_done.done():
        device_future.set_result(run_callback(None))
        return device_future
    all_done.add_done_callback(lambda _: device_future.set_result(result))
    return device_future.then(run_callback)
