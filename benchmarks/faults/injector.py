"""`Injector`: takes a run through a sequence of faults, from its first step to its last."""

from __future__ import annotations

import random
import shutil
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from signal import SIGCONT, SIGSTOP
from typing import Literal, get_args

from benchmarks.faults import phases
from benchmarks.faults.observed import ObservedRun
from benchmarks.faults.scripts import (
    EPOCH_STEPS,
    HUB_METHODS,
    PIPELINED_METHODS,
    SYNCHRONOUS_METHODS,
    Method,
    Script,
)
from benchmarks.testbed.namespaces import Testbed

_CommonKind = Literal[
    "kill",
    "double kill",
    "kill while joining",
    "late return",
    "pause",
    "cut",
    "lost store",
    "restart of all",
    "restart, oldest first",
    "restart with the store",
]
_SynchronousKind = Literal["kill in a repair", "newcomer lost in a catch-up", "feeder lost in a catch-up"]
FaultKind = Literal[_CommonKind, _SynchronousKind]
Moment = Literal["first step", "between", "last step"]

_LAST_KINDS: tuple[FaultKind, ...] = ("late return", "double kill", "pause", "cut", "restart of all")
_PHASES_BY_KIND = {
    "kill in a repair": phases.REPAIR,
    "newcomer lost in a catch-up": phases.NEWCOMER,
    "feeder lost in a catch-up": phases.FEEDER,
}
_FINAL_EPOCHS = 3  # so that all nodes learn of the end before it


@dataclass(frozen=True, kw_only=True)
class Fault:
    kind: FaultKind
    moment: Moment
    victim: int
    seed: int  # of its delays, and of the order of restarts
    phase: str = ""  # of a synchronous run, in which it strikes


def draw_faults(seed: int, method: Method, num_nodes: int, count: int) -> list[Fault]:
    """Returns the ``count`` faults of a run, at least two."""
    rng = random.Random(seed)
    faults = []
    for index in range(count):
        moment: Moment = "first step" if index == 0 else "last step" if index == count - 1 else "between"
        kind = rng.choice(_LAST_KINDS if moment == "last step" else get_args(_CommonKind))
        # Model parallel sites cannot go on without the generator, which node 0 has.
        needs_survivors = kind not in ("kill", "pause", "cut")
        victim = rng.randrange(int(method in HUB_METHODS and needs_survivors), num_nodes)
        faults.append(Fault(kind=kind, moment=moment, victim=victim, seed=rng.getrandbits(32)))
    if method in SYNCHRONOUS_METHODS:
        faults[1:-1] = _assign_phases(faults[1:-1], seed)
    return faults


def _assign_phases(faults: Sequence[Fault], seed: int) -> list[Fault]:
    """Moves every second fault into a repair or a catch-up, and the others into a phase of a step.

    Runs with consecutive seeds take the phases in turn.
    """
    steps = list(phases.STEP)
    others = [(kind, phase) for kind in get_args(_SynchronousKind) for phase in _PHASES_BY_KIND[kind]]
    assigned = []
    for number, fault in enumerate(faults, start=seed * len(faults)):
        turn, is_in_step = divmod(number, 2)
        kind, phase = (fault.kind, steps[turn % len(steps)]) if is_in_step else others[turn % len(others)]
        assigned.append(replace(fault, kind=kind, phase=phase))
    return assigned


class Injector:
    """Injects faults, and waits until all nodes train again or have ended. Raises RunError if they do not."""

    def __init__(self, run: ObservedRun, script: Script, bed: Testbed) -> None:
        self.restarts_s: list[float] = []
        self._run = run
        self._script = script
        self._bed = bed
        self._rng = random.Random()
        self._leader = 0 if script.method in HUB_METHODS else None
        self._away_nodes: set[int] = set()  # those that the others have finished without

    def inject(self, fault: Fault) -> None:
        """For a fault at the first step, the run must have started with the victim's halt file."""
        run = self._run
        self._rng.seed(fault.seed)
        start_s = time.monotonic()
        self._await_moment(fault)
        with (self._script.folder / "faults.log").open("a") as log:
            print(f"{time.monotonic():.2f} {fault}", file=log)
        self._apply(fault)
        if fault.moment != "last step":
            run.await_epoch(run.nodes)
            return
        if fault.victim == self._leader:  # It may have the last feedback, and then ends without its sites.
            run.await_reports([fault.victim], "finished")
            run.await_reports(run.nodes, "told", "finished")
            return
        run.await_reports(set(run.nodes) - self._away_nodes, "finished")
        if self._script.method in PIPELINED_METHODS:
            # Its sites end before the hub, so a victim may have the last work, and may offer to resume.
            run.await_reports(self._away_nodes, "told", "finished", "warned", after_s=start_s)
            return
        run.await_reports(self._away_nodes, "told", "finished", after_s=start_s)
        run.kill(fault.victim)
        late_s = time.monotonic()
        run.start(fault.victim)
        # A node that has finished may be the first to resume the run, so it warns and waits for the others.
        has_finished = any(report.node == fault.victim for report in run.list_reports("finished"))
        run.await_reports([fault.victim], "warned" if has_finished else "told", after_s=late_s)

    def _await_moment(self, fault: Fault) -> None:
        run = self._run
        if fault.phase in phases.STEP:
            self._spring_trap([fault.victim], fault.phase, lambda: None)
            return
        if fault.moment == "between":
            self._sleep_up_to(EPOCH_STEPS * self._script.step_s)
            return
        epoch = 0
        if fault.moment == "last step":
            epoch = max(report.epoch for report in run.list_reports("saved")) + _FINAL_EPOCHS - 1
            self._script.get_end_file(epoch + 1).touch()
            batch = 1 if self._script.method == "extra steps" else EPOCH_STEPS - 1  # a slow site has no more
            self._script.get_halt_file(fault.victim, epoch, batch).touch()
        run.await_reports([fault.victim], "halted", counts=lambda report: report.epoch == epoch)
        run.sleep(0.2)  # it freezes after its report

    def _spring_trap(self, nodes: Sequence[int], phase: str, provoke: Callable[[], None]) -> int:
        """Returns the one of ``nodes`` that has frozen in ``phase``, after ``provoke`` has led there."""
        start_s = time.monotonic()
        for node in nodes:
            self._script.get_trap_file(node, phase).touch()
        provoke()
        node = self._run.await_halt(after_s=start_s)
        for other in nodes:
            self._script.get_trap_file(other, phase).unlink(missing_ok=True)
        self._run.sleep(0.2)  # it freezes after its report
        return node

    def _apply(self, fault: Fault) -> None:
        run = self._run
        victim = fault.victim
        others = [node for node in run.nodes if node != victim]
        self._rng.shuffle(others)
        may_return = self._script.method in PIPELINED_METHODS and fault.moment != "first step"
        match fault.kind:
            case "kill" if victim == self._leader and not may_return:
                killed_s = time.monotonic()
                run.kill(victim)
                run.await_reports(others, "failed", after_s=killed_s)
                if self._script.method in PIPELINED_METHODS:
                    # Only the sites have saved, and their error asks for empty folders.
                    for disk in self._script.folder.glob("disk-*"):
                        shutil.rmtree(disk)
                self._restart([*others, victim])
            case "kill" | "kill while joining":
                for _ in range(1 if fault.kind == "kill" else 2):
                    run.kill(victim)
                    self._sleep_up_to(1.0)
                    run.start(victim)
                    self._sleep_up_to(1.5)
            case "kill in a repair":
                second = self._spring_trap(others[:1], fault.phase, lambda: run.kill(victim))
                run.kill(second)
                self._await_survivors(fault, [victim, second])
                run.start(victim)
                run.start(second)
            case "newcomer lost in a catch-up" | "feeder lost in a catch-up":
                run.kill(victim)
                run.await_epoch(others)
                suspects = [victim] if fault.phase in phases.NEWCOMER else others
                self._kill_or_pause(self._spring_trap(suspects, fault.phase, lambda: run.start(victim)))
            case "late return":
                self._kill_for_long(fault, [victim])
            case "double kill":
                self._kill_for_long(fault, [victim, next(node for node in others if node != self._leader)])
            case "pause":
                run.signal(SIGSTOP, victim)
                self._await_outage(fault)
                run.signal(SIGCONT, victim)
            case "cut":
                self._bed.plug(victim, False)
                run.signal(SIGCONT, victim)
                self._await_outage(fault)
                self._bed.plug(victim, True)
            case "lost store":
                self._kill_store()
                run.signal(SIGCONT, victim)
                self._sleep_up_to(2.0 * self._script.timeout_s)
                run.start_store()
            case "restart of all":
                self._restart(self._rng.sample(run.nodes, len(run.nodes)))
            case "restart, oldest first" | "restart with the store":
                run.kill(victim)
                run.await_epoch(others)
                run.kill(*others)
                if fault.kind == "restart with the store":
                    self._kill_store()
                    run.start_store()
                self._restart([victim, *others])

    def _kill_or_pause(self, frozen_node: int) -> None:
        if self._rng.random() < 0.3:
            self._run.sleep(2.0 * self._script.timeout_s)
            self._run.signal(SIGCONT, frozen_node)
        else:
            self._run.kill(frozen_node)
            self._sleep_up_to(1.0)
            self._run.start(frozen_node)

    def _kill_for_long(self, fault: Fault, victims: Sequence[int]) -> None:
        for victim in victims:
            self._run.kill(victim)
            self._sleep_up_to(0.6)  # the next dies while the others regroup
        self._await_survivors(fault, victims)
        for victim in victims:
            self._run.start(victim)

    def _await_outage(self, fault: Fault) -> None:
        """Waits for about the heartbeat timeout, or until the others have gone on."""
        if fault.victim == self._leader or self._script.method == "patience":  # neither is dropped
            self._sleep_up_to(3.0 * self._script.timeout_s)
        elif fault.moment != "last step" and self._rng.random() < 0.3:
            self._run.sleep(self._rng.uniform(0.7, 1.5) * self._script.timeout_s)
        else:
            self._await_survivors(fault, [fault.victim])

    def _await_survivors(self, fault: Fault, victims: Sequence[int]) -> None:
        survivors = set(self._run.nodes) - set(victims)
        if fault.moment == "last step":
            self._run.await_reports(survivors, "finished")
            self._away_nodes = set(victims)
        else:
            self._run.await_epoch(survivors)

    def _restart(self, order: Sequence[int]) -> None:
        """Kills all nodes, and starts them one by one. The first has time to begin alone."""
        self._run.kill(*order)
        self.restarts_s.append(time.monotonic())
        self._run.start(order[0])
        self._sleep_up_to(2.5 * self._script.timeout_s)
        for node in order[1:]:
            self._sleep_up_to(0.5)
            self._run.start(node)

    def _kill_store(self) -> None:
        self._run.store.kill()
        self._run.store.join()

    def _sleep_up_to(self, seconds: float) -> None:
        self._run.sleep(self._rng.uniform(0.0, seconds))
