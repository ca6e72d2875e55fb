"""The evaluations, the progress and the result of a run.

For an evaluation each node sends a row of its metrics to node 0, which writes the run's folder.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dance.base.progress import Progress
from dance.gan.builtin.config import HUB
from dance.gan.builtin.config.process import node_device, say
from dance.gan.builtin.data.node_data import is_private
from dance.gan.builtin.output.commands import RUN
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.folder import RunFolder
from dance.gan.builtin.output.following import OnEvaluation
from dance.gan.builtin.output.progress import describe_metrics
from dance.gan.builtin.output.rows import Reporter, Row, gather_rows, make_line, write_sent
from dance.gan.builtin.session.checkpoints import Checkpoints
from dance.gan.builtin.session.session import Session

_NEVER = -1  # in place of a round


@dataclass(frozen=True, kw_only=True)
class Result:
    """The outcome of `run`.

    Attributes:
        folder: The run's folder.
        rounds: The number of rounds done.
        interrupted: Whether a signal ended the run early.
        summary: The content of summary.json; empty in processes other than that of node 0.
    """

    folder: Path
    rounds: int
    interrupted: bool
    summary: Mapping[str, Any] = field(default_factory=dict)

    @property
    def score(self) -> float | None:
        """Inception score by our own classifier; None without labels."""
        return self.summary.get("score")

    @property
    def fid(self) -> float | None:
        """Frechet distance on that classifier's features; only comparable on the same data."""
        return self.summary.get("fid")

    @property
    def bytes_sent(self) -> int:
        """Bytes sent by all nodes, headers included."""
        return int(self.summary.get("bytes_sent", 0))

    @property
    def raw_bytes(self) -> int:
        """Bytes of the same messages without compression."""
        return int(self.summary.get("raw_bytes", 0))


class Reports:
    """All nodes call `evaluate` and `end` together; only the process of node 0 has a folder.

    Attributes:
        has_changed: Whether the generator has changed in this session, so that it needs a new last line.
        summary: The content of summary.json after `end`; empty without node 0.
    """

    def __init__(self, session: Session, checkpoints: Checkpoints) -> None:
        self.has_changed = False
        self.summary: dict[str, Any] = {}
        self._session = session
        self._checkpoints = checkpoints
        self._title = session.offline_name or session.config.algorithm
        self._rows: dict[int, Row] = {}
        self._printed_round = 0
        self._progress: Progress | None = None
        device = node_device(session.config)
        if device.type != "cpu":
            subject = (
                "all nodes train" if session.has_all_nodes else f"node {session.exchange.nodes[0]} trains"
            )
            say(f"{subject} on {device}")
        self._folder = self._open_folder() if HUB in session.exchange.nodes else None

    def _open_folder(self) -> RunFolder:
        session = self._session
        config = session.config
        if session.data.real is None and not is_private(config):  # A private run has already said why.
            test_name = f"{config.data}/test" if Path(config.data).is_dir() else "test images"
            say(f"no {test_name} at the G-Node: images are drawn, score and FID are not measured")
        folder = RunFolder(
            config,
            self._checkpoints.image_info,
            session.stop,
            scored=None if session.offline_name else session.data.real,
            shown=session.data.real,
            resume_round=None if session.start is None else session.start.round,
        )
        if session.start is not None:
            self._announce_resume(session.start.round)
        return folder

    def _announce_resume(self, rounds_done: int) -> None:
        config = self._session.config
        if rounds_done < config.rounds:
            outlook = f"until {config.rounds}"
        elif config.spec.one_round:
            outlook = "which was its last"
        else:
            outlook = f"which was its last; --rounds {2 * rounds_done} trains on"
        say(f"resuming {config.resume or config.folder} after round {rounds_done}, {outlook}")

    @contextmanager
    def following(self, rounds_done: int, on_evaluation: OnEvaluation | None) -> Iterator[None]:
        """Lets node 0 show its progress within the block, and pass each line of metrics to a callback."""
        if self._folder is None:
            yield
            return
        self._folder.on_evaluation = on_evaluation
        self._progress = Progress(self._title, self._session.config.rounds, done=rounds_done)
        with self._progress:
            yield

    @property
    def evaluated_round(self) -> int:
        """The round of node 0's last evaluation in this session; -1 without one, and at other nodes."""
        return _NEVER if self._folder is None else self._folder.evaluated_round

    def is_due(self, rounds_done: int) -> bool:
        """Returns whether the settings ask for an evaluation after so many rounds."""
        config = self._session.config
        is_periodic = config.evaluate_every > 0 and rounds_done % config.evaluate_every == 0
        return is_periodic or rounds_done in config.evaluate_at

    def was_missed(self, hub_evaluated_round: int, rounds_done: int) -> bool:
        """Returns whether an evaluation has fallen due since node 0's last one."""
        return any(map(self.is_due, range(max(0, hub_evaluated_round) + 1, rounds_done + 1)))

    def evaluate(self, reporter: Reporter, generator: FinishedGenerator | None, rounds_done: int) -> None:
        """Adds a line to metrics.jsonl, with scores if node 0 passes a generator.

        The run's bytes and seconds leave this out. Raises NonFiniteError for samples that are not finite.
        """
        line = self._gather_line(reporter, rounds_done)
        if self._folder is not None and self.evaluated_round != rounds_done:
            self._folder.evaluate(generator, line)

    def end(
        self, reporter: Reporter, generator: FinishedGenerator | None, rounds_done: int, *, interrupted: bool
    ) -> bool:
        """Writes the last files. Returns whether the run was `interrupted`, before or during that."""
        session = self._session
        line = self._gather_line(reporter, rounds_done)
        if self._folder is not None:
            assert generator is not None
            outcome = {"interrupted": interrupted, "lost_nodes": sorted(session.exchange.lost)}
            self.summary = self._folder.end(generator, line, outcome, reuse=not self.has_changed)
            interrupted = self.summary["interrupted"]
        if not session.offline_name:
            # `RUN` is set if our own launcher has started all nodes on one machine.
            is_separate_site = not session.has_all_nodes and RUN not in os.environ
            with session.stop.saving():
                write_sent(session.exchange, reporter, session.config.folder, tell=is_separate_site)
        self.show_progress(rounds_done)
        return interrupted

    def _gather_line(self, reporter: Reporter, rounds_done: int) -> dict[str, Any]:
        """Returns at node 0 this round's line of metrics.jsonl, without the scores of the generator."""
        config = self._session.config
        exchange = self._session.exchange
        for row in gather_rows(exchange, reporter):  # Lost nodes keep their last rows.
            self._rows[row["node"]] = row
        if self._folder is None:
            return {}
        rows = [self._rows[node] for node in sorted(self._rows)]
        line = make_line(rows, config, rounds_done, self._checkpoints.seconds)
        line["fid_real"] = self._folder.fid_real
        line.update(reporter.metrics())
        if config.simulate:
            line["virtual_s"] = max(exchange.elapsed_s(node) for node in exchange.nodes)
        return line

    def show_progress(self, rounds_done: int) -> None:
        """Advances the progress of node 0, which also prints each evaluation."""
        if self._folder is None or self._progress is None:
            return
        config = self._session.config
        position = f"round {rounds_done}/{config.rounds}"
        self._progress.update(rounds_done, note=position)
        line = self._folder.last_line
        if line.get("round") == rounds_done != self._printed_round:
            self._printed_round = rounds_done
            if config.simulate and config.links is None:  # Links without a limit have no rate.
                line = {**line, "link_rate_mbps": {}}
            say(f"{self._title} {position}  {describe_metrics(line)}")
