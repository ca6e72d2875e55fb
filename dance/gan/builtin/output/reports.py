"""`Output`, to which every kind of run reports at node 0, and the `Result` of a run."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from dance.base.progress import Progress
from dance.data.common.images import format_shape
from dance.errors import DanceError, NonFiniteError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.data.node_data import RunData, describe_images
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.commands import resume_command
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.folder import RunFolder
from dance.gan.builtin.output.following import OnEvaluation
from dance.gan.builtin.output.migration import RELATIVE
from dance.gan.builtin.output.report import describe_metrics
from dance.gan.builtin.output.rows import Row, is_spent, make_line, write_sent
from dance.gan.builtin.output.usage import Usage
from dance.gan.builtin.process import say
from dance.gan.builtin.stopping import Stop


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


def find_next_pause(config: RunConfig, rounds_done: int) -> int:
    """Returns the next round after which the run evaluates, saves or ends."""
    evaluation = _find_next_evaluation(config, rounds_done)
    return min(evaluation, _find_next_checkpoint(config, rounds_done), config.rounds)


def is_evaluated(config: RunConfig, rounds_done: int, since: int | None = None) -> bool:
    """Returns whether an evaluation is due after this round, or has fallen due ``since`` an earlier one."""
    return _find_next_evaluation(config, rounds_done - 1 if since is None else since) <= rounds_done


def is_saved(config: RunConfig, rounds_done: int, since: int | None = None) -> bool:
    """Like `is_evaluated`, for a checkpoint."""
    return _find_next_checkpoint(config, rounds_done - 1 if since is None else since) <= rounds_done


def _find_next_checkpoint(config: RunConfig, rounds_done: int) -> int:
    return _find_next_multiple(config.checkpoint_every or config.rounds, rounds_done)


def _find_next_evaluation(config: RunConfig, rounds_done: int) -> int:
    periodic = _find_next_multiple(config.evaluate_every or config.rounds, rounds_done)
    return min([periodic, *(number for number in config.evaluate_at if number > rounds_done)])


def _find_next_multiple(interval: int, number: int) -> int:
    return (number // interval + 1) * interval


def explain_divergence(config: RunConfig, subject: str, rounds_done: int) -> NonFiniteError:
    """Returns the error that says that ``subject``, a plural, is not finite."""
    remedy = "no checkpoint was written before; start again with"
    if saved := checkpoint.latest(config.folder, HUB):
        saved_round = checkpoint.round_of(saved)
        remedy = (
            f"the last good checkpoint is of round {saved_round}: resume with {resume_command(config)} and"
        )
    g_rate, d_rate = config.learning_rates()
    return NonFiniteError(
        f"training has diverged: {subject} are no longer finite after round {rounds_done}; {remedy} a lower "
        f"--g-learning-rate (it was {g_rate:g}) or --d-learning-rate ({d_rate:g})"
    )


class Saver:
    """Lets the training go on if a checkpoint cannot be written, and says so once."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._has_failed = False

    def save(self, write: Callable[[], object], rounds_done: int) -> None:
        """Raises DanceError only after the last round, since a full disk may have room again later."""
        try:
            write()
        except DanceError as error:
            if rounds_done >= self._config.rounds:
                raise
            if not self._has_failed:
                say(f"no checkpoint of round {rounds_done}: {error}; training continues")
            self._has_failed = True
            return
        self._has_failed = False


class Output(ExitStack):
    """Stores and evaluates the generator, and shows the progress until its block is left.

    Unless the run ``resumes``, the constructor sets an earlier run aside. Times leave out `record` and `end`.

    Attributes:
        summary: The content of summary.json, after `end`.
        saved: The generator of the run that is resumed, if it has saved one.
    """

    def __init__(
        self,
        config: RunConfig,
        data: RunData,
        run_id: str,
        stop: Stop,
        usage: Usage,
        on_evaluation: OnEvaluation | None = None,
        *,
        resumes: bool,
        title: str | None = None,
    ) -> None:
        super().__init__()
        self.summary: dict[str, Any] = {}
        self.saved = None
        self._saves_generator = config.algorithm != "experts"  # whose hub calls `store`, with its own state
        self._config = config
        self._run_id = run_id
        self._stop = stop
        self._usage = usage
        self._title = title or config.algorithm
        self._images = {**describe_images(config, data), RELATIVE: True}
        self._rows: dict[int, Row] = {}  # Lost nodes keep their last ones.
        self._recorded_round = 0
        self._is_spent = False
        self._saver = Saver(config)
        self._progress: Progress | None = None
        if resumes and checkpoint.latest(config.folder, HUB):
            self.saved = checkpoint.load(checkpoint.newest_readable(config.folder, HUB), HUB)
            self._recall(self.saved.meta)
        scored = None if title else data.real  # An offline node has no test images.
        self._folder = RunFolder(config, self._images, stop, scored=scored, shown=data.real, resumes=resumes)
        self._folder.on_evaluation = on_evaluation

    def _recall(self, meta: Mapping[str, Any]) -> None:
        saved_shape = meta["images"]["shape"]
        if saved_shape not in (None, self._images["shape"]):
            raise ValueError(
                f"resume: the run's images are {format_shape(saved_shape)}, and those of {self._config.data} "
                f"{format_shape(self._images['shape'])}; give data like the run's, or start without --resume"
            )
        self._images[RELATIVE] = meta["images"][RELATIVE]
        self._usage.seconds = meta["seconds"]
        self._rows = {
            row["node"]: row for row in meta.get("rows", ()) if row["node"] < self._config.num_nodes
        }

    @property
    def seconds(self) -> float:
        return self._usage.seconds

    def begin(self, rounds_done: int) -> None:
        """Drops the results of later rounds, which the run repeats. A second call has no effect."""
        if self._progress is not None:
            return
        config = self._config
        self._stop.begin_training()
        self._recorded_round = rounds_done
        with self._stop.saving():
            self._folder.continue_after(rounds_done)
        if rounds_done:
            outlook = f"until {config.rounds}" if rounds_done < config.rounds else "which was its last"
            if rounds_done >= config.rounds and config.algorithm not in ("gaussians", "moments"):
                outlook += f"; --rounds {2 * rounds_done} trains on"
            say(f"resuming {config.folder} after round {rounds_done}, {outlook}")
        total = 0 if config.megabytes or config.virtual_seconds else config.rounds  # a budget ends it earlier
        self._progress = self.enter_context(Progress(self._title, total, done=rounds_done))
        self._usage.start()

    def advance(self, rounds_done: int) -> None:
        if self._progress is not None and rounds_done > self._progress.done:
            self._progress.update(rounds_done, note=f"round {rounds_done}/{self._config.rounds}")

    def is_spent(self, list_rows: Callable[[], Sequence[Row]], seconds: float) -> bool:
        """Returns whether --megabytes or --virtual-seconds ends the run."""
        self._is_spent = is_spent(self._config, list_rows, seconds)
        return self._is_spent

    def record(
        self, rounds_done: int, rows: Sequence[Row], generator: FinishedGenerator | None, **metrics: Any
    ) -> None:
        """Stores the generator, and adds a line to metrics.jsonl, as far as either is due.

        Raises NonFiniteError if the training has diverged.
        """
        self._usage.halt()
        line = self._make_line(rounds_done, rows, generator, metrics)
        is_first = not self._config.simulate and checkpoint.latest(self._config.folder, HUB) is None
        is_due = is_first or is_saved(self._config, rounds_done, since=self._recorded_round)
        if generator is not None and self._saves_generator and is_due:
            self.store(generator.tensors, rounds_done, {})
        if is_evaluated(self._config, rounds_done, since=self._recorded_round):
            try:
                self._folder.evaluate(generator, line)
            except NonFiniteError:
                raise explain_divergence(self._config, "generated images", rounds_done) from None
            self._print_line()
        self._recorded_round = rounds_done
        self._usage.start()

    def end(
        self,
        rounds_done: int,
        rows: Sequence[Row],
        generator: FinishedGenerator,
        *,
        has_work_left: bool = False,
        **metrics: Any,
    ) -> None:
        """Writes the last files. A node without a row counts as lost, unless none has one."""
        if rounds_done == 0:
            return
        config = self._config
        self._usage.halt()
        line = self._make_line(rounds_done, rows, generator, metrics)
        if self._saves_generator:
            self.store(generator.tensors, rounds_done, {})
        outcome = {
            "interrupted": has_work_left or (rounds_done < config.rounds and not self._is_spent),
            "lost_nodes": sorted(set(range(config.num_nodes)) - {row["node"] for row in rows})
            if rows
            else [],
        }
        if rows and config.simulate and self._title == config.algorithm:
            with self._stop.saving():
                write_sent(rows, config)
        saved = {} if self.saved is None else self.saved.tensors
        is_unchanged = saved.keys() == generator.tensors.keys() and all(
            tensor.equal(generator.tensors[name].cpu()) for name, tensor in saved.items()
        )
        try:
            self.summary = self._folder.end(generator, line, outcome, reuse=is_unchanged)
        except NonFiniteError:
            raise explain_divergence(config, "generated images", rounds_done) from None
        self._print_line()

    def _make_line(
        self,
        rounds_done: int,
        rows: Sequence[Row],
        generator: FinishedGenerator | None,
        metrics: Mapping[str, Any],
    ) -> dict[str, Any]:
        if generator is not None and any(tensor.isnan().any() for tensor in generator.tensors.values()):
            raise explain_divergence(self._config, "the generator's parameters", rounds_done)
        self.note_rows(rows)
        all_rows = [self._rows[node] for node in sorted(self._rows)]
        line = make_line(all_rows, self._config, rounds_done, self.seconds)
        return {**line, "fid_real": self._folder.fid_real, **metrics}

    def make_result(self) -> Result:
        rounds_done = self.summary.get("rounds", 0)
        is_interrupted = self.summary.get("interrupted", True)
        return Result(
            folder=self._config.folder, rounds=rounds_done, interrupted=is_interrupted, summary=self.summary
        )

    def store(self, tensors: Mapping[str, Tensor], rounds_done: int, meta: Mapping[str, Any]) -> None:
        """Writes checkpoints/round-N, which `load_generator` reads."""
        run_meta = {
            "session": self._run_id,
            "job": os.environ.get("TORCHELASTIC_RUN_ID"),
            "seconds": self.seconds,
            "rows": list(self._rows.values()),
        }
        write = partial(self._folder.store, "checkpoints", tensors, rounds_done, {**run_meta, **meta})
        self._saver.save(write, rounds_done)

    def note_rows(self, rows: Sequence[Row]) -> None:
        self._rows |= {row["node"]: row for row in rows}

    def _print_line(self) -> None:
        line = self._folder.last_line
        if self._config.simulate and self._config.links is None:  # Links without a limit have no rate.
            line = {**line, "link_rate_mbps": {}}
        assert self._progress is not None
        self._progress.done = line["round"]
        position = self._progress.describe(f"round {line['round']}/{self._config.rounds}")
        say(f"{position}; {describe_metrics(line)}")
