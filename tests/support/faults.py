"""Processes that are killed, frozen and started again, with a store that outlives them."""

from __future__ import annotations

import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any

from processes import HANGS_S, dump_stacks, forkserver, prepare, wait_for

# The `timeout_s` of members that may be killed, but never freeze: no pause of a busy machine is so long.
SILENCE_S = HANGS_S / 6


class Nodes:
    """Runs ``function(port, node, say, hear)`` in a process for each node; ``port`` is that of a TCPStore.

    ``say(value)`` answers `next`, and ``hear()`` waits for what `tell` sends. The function must be importable
    by name. A failure is raised where its answer was expected.
    """

    def __init__(self, function: Callable[..., Any], port: int) -> None:
        self._function, self._port = function, port
        self._context = forkserver()
        self._processes: dict[int, Any] = {}
        self._pipes: dict[int, Connection] = {}

    def start(self, *nodes: int) -> None:
        for node in nodes:
            here, there = self._context.Pipe()
            process = self._context.Process(target=_run, args=(self._function, self._port, node, there))
            process.start()
            there.close()
            self._processes[node], self._pipes[node] = process, here

    def signal(self, which: signal.Signals, *nodes: int) -> None:
        for node in nodes:
            os.kill(self._processes[node].pid, which)

    def next(self, *nodes: int) -> list[Any]:
        """The next answer of each node."""
        answers = []
        for node in nodes:
            if not self._pipes[node].poll(HANGS_S):
                dump_stacks([*self._processes.values()])
                raise AssertionError(f"no answer from node {node}; the stacks of all nodes are in stderr")
            answer, error = self._pipes[node].recv()
            assert error is None, f"node {node}:\n{error}"
            answers.append(answer)
        return answers

    def tell(self, value: Any, *nodes: int) -> None:
        for node in nodes:
            self._pipes[node].send(value)

    def join(self) -> None:
        """Waits until all processes have ended."""
        for node, process in self._processes.items():
            process.join(HANGS_S)
            if process.is_alive():
                dump_stacks([*self._processes.values()])
                raise AssertionError(f"node {node} has not ended; the stacks of all nodes are in stderr")

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.join()


@contextmanager
def nodes(function: Callable[..., Any], *first: int) -> Iterator[Nodes]:
    """`Nodes` of which ``first`` are started; all end with the block."""
    import torch.distributed as dist

    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    running = Nodes(function, store.port)
    try:
        running.start(*first)
        yield running
    finally:
        running.close()


def watch_for_return(members: Any, port: int) -> Callable[[], None]:
    """Returns a function that waits until node 0, which admits the sites of a GAN, has seen one ask to join.

    Each node reads the heartbeats by itself, so `members.waiting` of another node may be a second ahead.
    All nodes call this once they are in the run.
    """
    import torch.distributed as dist

    store = dist.TCPStore("127.0.0.1", port)

    def watch() -> None:
        wait_for(members.waiting)
        store.set("a site is seen", "")

    if members.node == 0:
        threading.Thread(target=watch, daemon=True).start()
    return lambda: wait_for(lambda: store.check(["a site is seen"]))


def _run(function: Callable[..., Any], port: int, node: int, pipe: Connection) -> None:
    prepare()
    try:
        function(port, node, lambda value: pipe.send((value, None)), pipe.recv)
    except BaseException:
        pipe.send((None, traceback.format_exc()))
