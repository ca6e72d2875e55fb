"""`ObservedRun`: a run of a `Script`, and ways to wait for what its nodes report."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Collection
from contextlib import suppress

from benchmarks.faults.nodes import Run
from benchmarks.faults.scripts import Kind, Report, Script, train
from benchmarks.testbed.namespaces import Testbed

_HANG_S = 60.0


class RunError(Exception):
    """A run hangs, or a node has failed."""


class ObservedRun(Run):
    """Runs ``script`` at all nodes of ``bed`` but the last, which has the store."""

    def __init__(self, script: Script, bed: Testbed) -> None:
        super().__init__(train, bed.num_nodes - 1, bed, script=script)
        self._killed_s = dict.fromkeys(self.nodes, 0.0)

    def list_reports(self, *kinds: Kind, after_s: float = 0.0) -> list[Report]:
        """Returns the reports of these kinds, in order of time."""
        reports = [entry.told for entries in self.rounds.values() for entry in entries]
        reports = [report for report in reports if report.kind in kinds and report.time_s > after_s]
        return sorted(reports, key=lambda report: report.time_s)

    def sleep(self, seconds: float) -> None:
        self.listen(lambda: False, seconds)

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            self.processes[node].kill()
        for node in nodes:
            self.processes[node].join()
            self._killed_s[node] = time.monotonic()
        self.sleep(0.05)  # reads their last reports

    def await_reports(
        self,
        nodes: Collection[int],
        *kinds: Kind,
        after_s: float = 0.0,
        counts: Callable[[Report], bool] = lambda _: True,
    ) -> None:
        """Waits until each of ``nodes`` has made a report that ``counts``; RunError if one cannot."""

        def find_missing_nodes() -> set[int]:
            for node in nodes:
                for entry in self.rounds[node][-1:]:
                    report: Report = entry.told
                    has_ended = report.kind in ("failed", "told", "finished")
                    if has_ended and report.time_s > self._killed_s[node] and report.kind not in kinds:
                        raise RunError(f"node {node} has ended as {report.kind!r}: {report.error}")
            reports = self.list_reports(*kinds, after_s=after_s)
            return set(nodes) - {report.node for report in reports if counts(report)}

        if not self.listen(lambda: not find_missing_nodes(), _HANG_S):
            for node, process in self.processes.items():
                with suppress(ProcessLookupError):
                    if process.is_alive():
                        self.signal(signal.SIGUSR1, node)  # writes its stacks to its log
            time.sleep(1.0)
            raise RunError(f"nodes {sorted(find_missing_nodes())} have not {kinds[0]} after {_HANG_S:g} s")

    def await_halt(self, *, after_s: float) -> int:
        """Returns the next node that freezes by itself."""
        if not self.listen(lambda: bool(self.list_reports("halted", after_s=after_s)), _HANG_S):
            raise RunError(f"no node has halted after {_HANG_S:g} s")
        return self.list_reports("halted", after_s=after_s)[0].node

    def await_epoch(self, nodes: Collection[int]) -> None:
        """Waits until exactly ``nodes`` have ended an epoch together."""
        self.await_reports(
            nodes, "saved", after_s=time.monotonic(), counts=lambda report: set(report.nodes) == set(nodes)
        )
