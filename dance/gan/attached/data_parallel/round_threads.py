"""Runs rounds in threads, and finds the deadlocks of ``extra_steps`` with the script's collectives."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext

import torch

from dance.distributed.streams import use_stream
from dance.gan.attached.cluster.groups import Cluster
from dance.local_sgd.script_calls import DeadlockError, DeadlockGuard, get_guard


@contextmanager
def outside_script(cluster: Cluster) -> Iterator[None]:
    """Marks the time between two batches."""
    with _get_guard(cluster).outside_script():
        yield
    _get_guard(cluster)  # that of a new group must see the next batch


def wait(future: Future[None], cluster: Cluster, *, has_extra_steps: bool) -> None:
    """Waits for the end of `run_in_thread`; raises DeadlockError if a rank can never join that round."""
    if not has_extra_steps:
        future.exception()
        return
    try:
        _get_guard(cluster).wait_until(future.done)
    except DeadlockError:
        raise DeadlockError(
            "attach: with extra_steps, skip collectives while gan.is_late, and let gan.step decide when to "
            f"log and stop: another rank waits in a collective that rank {cluster.node} has not reached"
        ) from None


def _get_guard(cluster: Cluster) -> DeadlockGuard:
    group = cluster.group
    return get_guard(group.process_group, group.message_group)


def run_in_thread(action: Callable[[], None], device: torch.device) -> Future[None]:
    """Starts ``action`` in a new thread, on the caller's CUDA stream of ``device``.

    Unlike the thread of an executor, this one does not keep a failed script from ending.
    """
    future: Future[None] = Future()
    stream_context = use_stream(torch.cuda.current_stream(device)) if device.type == "cuda" else nullcontext()

    def run() -> None:
        try:
            with stream_context:
                action()
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(None)

    threading.Thread(target=run, name="dance-gan-round", daemon=True).start()
    return future
