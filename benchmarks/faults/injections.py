"""Faults, and whether and when a run goes on after them."""

from __future__ import annotations

import random
import resource
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from signal import SIGCONT, SIGKILL, SIGSTOP

from benchmarks.faults.nodes import Run
from benchmarks.testbed.namespaces import Testbed

LIMIT_S = 60.0  # a run that has not gone on by then has not survived
_BACK_S = 120.0


@dataclass(frozen=True, kw_only=True)
class Fault:
    """``inject`` returns the nodes that must go on. ``heal`` undoes what it did, if anything needs it."""

    name: str
    inject: Callable[[Run, Testbed | None, int], Collection[int]]
    heal: Callable[[Run, Testbed | None, int], None] = lambda run, bed, node: None
    needs_cables: bool = False
    ends_run: bool = False  # nothing of the run can be used again
    limit_s: float = LIMIT_S


def _others(run: Run, *lost: int) -> list[int]:
    return [node for node in run.nodes if node not in lost]


def _next(run: Run, node: int) -> int:
    return run.nodes[(run.nodes.index(node) + 1) % len(run.nodes)]


def _kill(run: Run, bed: Testbed | None, node: int) -> Collection[int]:
    run.signal(SIGKILL, node)
    return _others(run, node)


def _restart(run: Run, bed: Testbed | None, node: int) -> None:
    run.start(node)


def _freeze(run: Run, bed: Testbed | None, node: int) -> Collection[int]:
    run.signal(SIGSTOP, node)
    return _others(run, node)


def _thaw(run: Run, bed: Testbed | None, node: int) -> None:
    run.signal(SIGCONT, node)


def _unplug(run: Run, bed: Testbed | None, node: int) -> Collection[int]:
    assert bed is not None
    bed.plug(node, False)
    return _others(run, node)


def _plug(run: Run, bed: Testbed | None, node: int) -> None:
    assert bed is not None
    bed.plug(node, True)


def _unplug_4_s(run: Run, bed: Testbed | None, node: int) -> Collection[int]:
    _unplug(run, bed, node)
    time.sleep(4.0)
    _plug(run, bed, node)
    return run.nodes


def _slow(run: Run, bed: Testbed | None, node: int, mbps: float = 1.0) -> Collection[int]:
    assert bed is not None
    bed.set_rate_of(node, mbps)
    return run.nodes


def _fast(run: Run, bed: Testbed | None, node: int) -> None:
    assert bed is not None
    bed.set_rate_of(node, bed.rate_mbps)


def _kill_two(run: Run, bed: Testbed | None, node: int) -> Collection[int]:
    run.signal(SIGKILL, node, _next(run, node))
    return _others(run, node, _next(run, node))


def _restart_two(run: Run, bed: Testbed | None, node: int) -> None:
    run.start(node)
    run.start(_next(run, node))


def _kill_while_joining(run: Run, bed: Testbed | None, node: int) -> Collection[int]:
    """Kills a node, starts it again, and kills another one somewhere in the second after."""
    run.signal(SIGKILL, node)
    run.listen(lambda: False, 1.0)
    run.start(node)
    run.listen(lambda: False, random.uniform(0.0, 1.0))
    run.signal(SIGKILL, _next(run, node))
    return _others(run, _next(run, node))


def _restart_next(run: Run, bed: Testbed | None, node: int) -> None:
    run.start(_next(run, node))


def _start_wrong(run: Run, bed: Testbed | None, node: int) -> Collection[int]:
    run.signal(SIGKILL, node)
    run.start(node, every=7)
    run.listen(lambda: node in run.errors, 30.0)
    return _others(run, node)


def _fill_disk(run: Run, bed: Testbed | None, node: int) -> Collection[int]:
    """Lets no process write to a file any more; sockets are none."""
    _let_write(run, 0)
    return run.nodes


def _free_disk(run: Run, bed: Testbed | None, node: int) -> None:
    _let_write(run, resource.RLIM_INFINITY)


def _let_write(run: Run, most_nbytes: int) -> None:
    for process in run.processes.values():
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (most_nbytes, resource.RLIM_INFINITY))


def _kill_store(run: Run, bed: Testbed | None, node: int) -> Collection[int]:
    """Kills the store, and waits until the nodes have noticed."""
    run.store.kill()
    run.listen(lambda: False, 15.0)
    return run.nodes


FAULTS = [
    Fault(name="process killed", inject=_kill, heal=_restart),
    Fault(name="process frozen", inject=_freeze, heal=_thaw),
    Fault(name="cable out for 4 s", inject=_unplug_4_s, needs_cables=True),
    Fault(name="cable out for good", inject=_unplug, heal=_plug, needs_cables=True),
    Fault(name="link of 1 Mbit/s", inject=_slow, heal=_fast, needs_cables=True),
    Fault(name="link of 50 kbit/s", inject=partial(_slow, mbps=0.05), heal=_fast, needs_cables=True),
    Fault(
        name="link of 10 kbit/s",
        inject=partial(_slow, mbps=0.01),
        heal=_fast,
        needs_cables=True,
        limit_s=400.0,
    ),
    Fault(name="two killed at once", inject=_kill_two, heal=_restart_two),
    Fault(name="killed while another joins", inject=_kill_while_joining, heal=_restart_next),
    Fault(name="returns with wrong settings", inject=_start_wrong, heal=_restart),
    Fault(name="disk full", inject=_fill_disk, heal=_free_disk),
    Fault(name="store killed", inject=_kill_store, ends_run=True),
]


def try_once(fault: Fault, run: Run, bed: Testbed | None, node: int) -> dict[str, object]:
    """Injects ``fault`` at ``node``, waits until the run goes on, and then until all nodes are in it again.

    It goes on when every node that can has ended a whole round without the others; ``seconds`` is when the
    last one has. ``lost`` counts rounds that a node had ended before and ends again.
    """
    run.listen(lambda: False, 0.1)
    before = {each: run.rounds[each][-1].number for each in run.nodes}
    start_s = time.monotonic()
    going_on = fault.inject(run, bed, node)
    if fault.ends_run:
        start_s = time.monotonic()

    def after(each: int) -> list[float]:
        # The first one may have begun before the fault, and experts train on until they notice it.
        later = [r for r in run.rounds[each] if r.time_s > start_s][1:]
        return [r.time_s for r in later if {*r.nodes} <= {*going_on}]

    survived = run.listen(lambda: all(after(each) for each in going_on), fault.limit_s)
    entry: dict[str, object] = {"survived": survived}
    if survived:
        entry["seconds"] = round(max(after(each)[0] for each in going_on) - start_s, 3)
        first = {each: next(r for r in run.rounds[each] if r.time_s > start_s) for each in going_on}
        entry["lost"] = max(
            max(0, before[each] + 1 - first[each].number) for each in going_on if each != node
        )
    if survived and not fault.ends_run:
        healed_s = time.monotonic()
        fault.heal(run, bed, node)

        def whole() -> bool:
            latest = [rounds[-1] for rounds in run.rounds.values()]
            return all(r.time_s > healed_s and r.nodes == run.nodes for r in latest)

        entry["back"] = run.listen(whole, _BACK_S)
        entry["back_s"] = round(time.monotonic() - healed_s, 3)
    return entry
