"""Runs one schedule: starts the nodes, injects the faults, heals them, and waits for the end of the run."""

from __future__ import annotations

import math
import random
import traceback
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from dance.errors import PeerError

from .clock import Clock, Process, Signal
from .mesh import Meshes
from .network import STORE, Network
from .oracle import Exemption, Invariant, Oracle
from .program import Disk, InterruptError, Program
from .schedule import MESSAGE_TIMEOUT_S, Fault, Kind, Replica, Schedule, draw_schedule
from .store import Server
from .substitutes import substitute
from .synchronous import SynchronousProgram

_RESTART_S = 1.0  # of a process that has exited with an error


@dataclass(frozen=True, kw_only=True)
class Outcome:
    seed: int
    replica: Replica
    violations: dict[Invariant, str]
    exemptions: set[tuple[Invariant, Exemption]]
    num_faults: int
    trace: list[str]

    @property
    def verdict(self) -> str:
        return f"seed {self.seed}: {next(iter(self.violations.values()), 'all invariants hold')}"

    def __str__(self) -> str:
        command = f"python -m tests.membership --replica {self.replica} --replay {self.seed}"
        return "\n".join([*self.trace, self.verdict, f"replay: {command}"])


def simulate(seed: int, replica: Replica = "longest") -> Outcome:
    return Simulation(draw_schedule(seed, replica)).run()


class Simulation:
    """Like a service manager, it restarts every process that ends before it is done."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._rng = random.Random(schedule.seed)
        self._clock = Clock()
        self._network = Network(self._clock, self._rng, schedule.round_trip_s)
        self._server = Server(self._network, self._count_event)
        self._meshes = Meshes(self._network)
        self._oracle = Oracle(schedule, self._clock, self._server)
        self._disks = {node: Disk(is_full=node in schedule.full_disks) for node in schedule.nodes}
        self._programs: dict[int, Program] = {}  # the latest of each node
        self._late_nodes: set[int] = set()
        self._signal = Signal(self._clock)
        self._next_fault: Fault | None = None
        self._num_events = 0  # of those that it waits for
        self._num_faults = 0
        self._healed_s = 0.0

    def run(self) -> Outcome:
        oracle = self._oracle
        oracle.log(str(replace(self._schedule, faults=())))
        self._clock.spawn(Process(STORE), self._direct)
        try:
            with substitute(self._server, self._meshes):
                self._clock.run()
        except Exception as error:
            oracle.log(traceback.format_exc())
            oracle.fail(Invariant.NO_CRASH, repr(error))
        return Outcome(
            seed=self._schedule.seed,
            replica=self._schedule.replica,
            violations=oracle.violations,
            exemptions=oracle.exemptions,
            num_faults=self._num_faults,
            trace=oracle.trace,
        )

    def _direct(self) -> None:
        schedule = self._schedule
        for node in schedule.nodes:
            self._start(node)
        self._signal.wait_for(lambda: len(self._oracle.history) >= schedule.calm_steps, schedule.wait_s)
        for fault in schedule.faults:
            self._next_fault = fault
            self._num_events = 0
            # A quiet run has no "decide" or "connect", and a stuck one no "round".
            last_step = len(self._oracle.history) + (schedule.steps if fault.event == "round" else 2)
            self._signal.wait_for(partial(self._is_due, last_step), schedule.wait_s)
            if self._next_fault is not None and self._list_busy_processes():
                self._inject(fault, fault.nodes)
        self._next_fault = None
        self._await_end()
        if self._late_nodes:
            for node in sorted(self._late_nodes):
                self._late_nodes.remove(node)
                self._start(node)
            self._await_end()
        self._clock.is_stopped = True

    def _is_due(self, last_step: int) -> bool:
        return self._next_fault is None or len(self._oracle.history) >= last_step

    def _await_end(self) -> None:
        """Waits until all faults are healed, and then for as long as the nodes may need."""
        # Processes that exit at their timeouts, each at another time, may miss each other for a while.
        num_tries = 10 if len(self._list_busy_processes()) == len(self._schedule.nodes) else 2
        healing_s = max(0.0, self._healed_s - self._clock.now_s)
        patience_s = healing_s + MESSAGE_TIMEOUT_S + num_tries * self._schedule.wait_s
        if not self._signal.wait_for(lambda: not self._list_busy_processes(), patience_s):
            self._oracle.check_stall(self._list_busy_processes())

    def _list_busy_processes(self) -> list[Process]:
        return [
            program.process
            for node, program in self._programs.items()
            if node not in self._late_nodes and (program.process.is_alive or not program.is_done)
        ]

    def _start(self, node: int) -> None:
        previous = self._programs.get(node)
        if node in self._late_nodes or (previous and (previous.process.is_alive or previous.is_done)):
            return
        program_type = SynchronousProgram if self._schedule.replica == "synchronous" else Program
        program = program_type(
            process=Process(node),
            schedule=self._schedule,
            disk=self._disks[node],
            clock=self._clock,
            oracle=self._oracle,
            on_round=partial(self._count_event, node, "round"),
        )
        self._programs[node] = program
        self._oracle.record_start(program.process)
        self._clock.spawn(program.process, partial(self._run_program, program))

    def _run_program(self, program: Program) -> None:
        program.run()
        self._kill(program.process, _RESTART_S)

    def _kill(self, process: Process, down_s: float) -> None:
        if process.is_alive:
            process.is_alive = False
            self._oracle.record_exit(process)
            self._meshes.drop(process)
            self._clock.call_later(down_s, partial(self._start, process.node))
        self._signal.notify()

    def _count_event(self, node: int, event: str) -> None:
        if event == "round":
            self._signal.notify()
        fault = self._next_fault
        if fault is None or fault.event != event:
            return
        self._num_events += 1
        if self._num_events == fault.count:
            self._inject(fault, (node,) if fault.hits_caller else fault.nodes)
            self._clock.sleep(0.0)  # the caller stops here, if it was killed or paused

    def _inject(self, fault: Fault, nodes: Sequence[int]) -> None:
        self._oracle.log(f"FAULT at nodes {list(nodes)} for {fault.seconds:.1f} s: {fault.kind.value}")
        self._next_fault = None
        self._num_faults += 1
        self._oracle.fault_kinds.add(fault.kind)
        self._healed_s = max(self._healed_s, self._clock.now_s + fault.seconds)
        self._signal.notify()
        peers = [node for node in self._schedule.nodes if node not in nodes]
        if fault.kind in (Kind.PARTITION, Kind.POWER_CUT, Kind.CUT_PEERS):
            self._network.cut(nodes, peers, fault.seconds)
        if fault.kind in (Kind.PARTITION, Kind.POWER_CUT, Kind.CUT_STORE):
            self._network.cut(nodes, [STORE], fault.seconds)
        if fault.kind is Kind.LOSE_HOST:
            self._network.cut(self._schedule.nodes, [STORE], fault.seconds)
        if fault.kind in (Kind.LOSE_STORE, Kind.LOSE_HOST):
            self._server.kill(fault.seconds)
        for position, node in enumerate(nodes, start=1):
            self._strike(self._programs[node], fault.kind, fault.seconds * position / len(nodes))

    def _strike(self, program: Program, kind: Kind, seconds: float) -> None:
        process = program.process
        if kind in (Kind.KILL, Kind.KILL_ALL, Kind.POWER_CUT, Kind.LOSE_HOST):
            self._kill(process, seconds)
        elif kind is Kind.KILL_FOR_LONG:
            self._late_nodes.add(process.node)
            self._kill(process, math.inf)
        elif kind is Kind.PAUSE:
            process.paused_until_s = max(process.paused_until_s, self._clock.now_s + seconds)
        elif kind is Kind.RESET:
            self._server.reset(process.node)
            self._meshes.reset(process.node, (process.node + 1) % len(self._schedule.nodes))
        elif kind is Kind.FULL_DISK:
            program.disk.is_full = True
        elif kind is Kind.INTERRUPT:
            program.pending_error = InterruptError("Ctrl-C")
        elif kind is Kind.GIVE_UP:
            program.pending_error = PeerError("it has given up")
