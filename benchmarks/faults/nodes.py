"""A training run whose nodes are processes, each behind its own cable, that say when a round has ended."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerContext
from typing import Any

from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.ranks import Loopback

_NEW_NETWORK = 0x40000000  # CLONE_NEWNET


@dataclass(frozen=True)
class Round:
    """A node's word that it has ended a round, with whom, at a time of `time.monotonic`."""

    time_s: float
    number: int
    nodes: tuple[int, ...]
    told: Any = None


Train = Callable[..., None]  # (store's address, its port, node, nodes, say)


class Run:
    """Nodes 0 to ``num_nodes`` - 1 that run ``train``, and a store on a machine of its own.

    In ``bed`` each has a network namespace; the store is at the node after the last. The modules
    ``preloaded`` are imported once for all processes.
    """

    def __init__(
        self,
        train: Train,
        num_nodes: int,
        bed: Testbed | Loopback,
        preloaded: Sequence[str] = (),
        **options: Any,
    ) -> None:
        context = multiprocessing.get_context("forkserver")
        assert isinstance(context, ForkServerContext)
        context.set_forkserver_preload(
            [
                "torch._dynamo",
                "dance.elastic",
                "dance.gossip",
                "dance.gan.builtin.run",
                "benchmarks.faults.scripts",
                *preloaded,
            ]
        )
        self._context, self._train, self._bed, self._options = context, train, bed, options
        self.nodes = tuple(range(num_nodes))
        self.processes: dict[int, Any] = {}
        self.rounds: dict[int, list[Round]] = {node: [] for node in self.nodes}
        self.errors: dict[int, str] = {}
        self._pipes: dict[int, Connection] = {}
        self.start_store()
        for node in self.nodes:
            self.start(node)

    def start_store(self) -> None:
        """Starts an empty store, for the first time or again."""
        host = len(self.nodes)
        self.store = self._begin(_serve, host, self._bed.address(host), self._bed.port)

    def start(self, node: int, **options: Any) -> None:
        """Starts a node, for the first time or again. ``options`` differ from those of the others."""
        store = self._bed.address(len(self.nodes)), self._bed.port
        self.errors.pop(node, None)
        self.processes[node] = self._begin(
            self._train, node, *store, node, self.nodes, **self._options, **options
        )

    def signal(self, which: signal.Signals, *nodes: int) -> None:
        for node in nodes:
            os.kill(self.processes[node].pid, which)

    def listen(self, happened: Callable[[], bool], limit_s: float) -> bool:
        """Hears what nodes say until ``happened``; returns False if that takes longer than ``limit_s``."""
        ends_s = time.monotonic() + limit_s
        while not happened():
            left_s = ends_s - time.monotonic()
            if left_s <= 0.0:
                return False
            for pipe in wait(list(self._pipes.values()), min(left_s, 0.1)):
                assert isinstance(pipe, Connection)
                node = next(node for node, each in self._pipes.items() if each is pipe)
                try:
                    said = pipe.recv()
                except (EOFError, ConnectionResetError):
                    del self._pipes[node]
                    continue
                if isinstance(said, str):
                    self.errors[node] = said
                elif node in self.rounds:
                    self.rounds[node].append(Round(*said))
        return True

    def close(self) -> None:
        for process in (*self.processes.values(), self.store):
            process.kill()
            process.join()

    def _begin(self, function: Callable[..., None], node: int, *arguments: Any, **options: Any) -> Any:
        here, there = self._context.Pipe()
        held = self._bed.command(node, ["true"])
        network = next((word.removeprefix("--net=") for word in held if word.startswith("--net=")), None)
        process = self._context.Process(
            target=_run, args=(function, network, self._bed.device, there, arguments, options), daemon=True
        )
        process.start()
        there.close()
        self._pipes[node] = here
        return process


def _run(
    function: Callable[..., None],
    network: str | None,
    device: str,
    pipe: Connection,
    arguments: Sequence[Any],
    options: dict[str, Any],
) -> None:
    if network is not None:
        with open(network) as file:
            if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), _NEW_NETWORK):
                raise OSError(ctypes.get_errno(), "cannot enter the network namespace")
    os.environ["GLOO_SOCKET_IFNAME"] = device
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # torch prints a stack for every lost connection

    def say(number: int, nodes: Sequence[int], told: Any = None) -> None:
        pipe.send((time.monotonic(), number, tuple(nodes), told))

    try:
        function(*arguments, say, **options)
    except BaseException:
        pipe.send(traceback.format_exc())


def _serve(address: str, port: int, say: Any) -> None:
    import torch.distributed as dist

    store = dist.TCPStore(address, port, is_master=True, wait_for_workers=False)
    while store is not None:
        time.sleep(60.0)
