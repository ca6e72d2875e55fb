"""The loop over batches, which keeps all ranks in step and decides when a rank saves.

The `Role` does the communication: it agrees with the other ranks on the length of an epoch, and says before
each batch whether the epoch is over. A site with a short loader reads it again until all sites are done. If
the script leaves the loop early, by ``break`` or an exception, its rank must still follow the others to the
epoch's end.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Any

from dance.batch_norm import SampleNorms
from dance.errors import PeerError, RunEndedError
from dance.gan.attached.base.loaders import BatchCounts, BatchSource, ContinuedLoader, EpochReader, Marker
from dance.gan.attached.base.role import LOG, Position, Role
from dance.gan.attached.diagnostics.habits import IdleEpochs
from dance.gan.attached.diagnostics.stalls import CollectiveWatch
from dance.gan.attached.saving.checkpoints import Checkpoints
from dance.gan.attached.saving.script_state import ScriptState


class Loop:
    """Runs the epochs of one rank.

    ``resumed_batches`` is the number of batches of the first epoch that were done before a checkpoint.
    """

    def __init__(
        self,
        role: Role,
        script: ScriptState,
        sample_norms: SampleNorms,
        checkpoints: Checkpoints | None,
        resumed_batches: int,
    ) -> None:
        self.has_data = False  # whether the latest epoch has yielded a batch
        self.in_body = False
        self.is_working = False  # within `run` or `finish`, where a G-Node steps its optimizer
        self.in_epoch = False  # stays True after the script has left the loop, until all ranks are done
        self.missed_end: RunEndedError | None = None  # met after a `break`, where it cannot be raised
        self.batch_counts = BatchCounts() if checkpoints is None else checkpoints.batch_counts
        self._role = role
        self._progress = role.progress
        self._watch = CollectiveWatch(role)
        self._idle_epochs = IdleEpochs()
        self._sample_norms = sample_norms
        self._script = script
        self._checkpoints = checkpoints
        self._resumed_batches = resumed_batches
        self._continued_loader = ContinuedLoader[Any]()
        self._first_step: int | None = None  # of the running epoch
        self._exit_position: Position | None = None  # if the script has left its last loop early
        self._must_report_exit = False  # whether the peers have yet to learn that it has left
        self._end_position: Position | None = None  # after the last epoch, if it had steps
        self._break_batch: int | None = None  # at which the script has last left a loop
        self._break_ends_epoch = False  # whether that was on purpose, so that the epoch counts as complete
        if checkpoints is not None:
            checkpoints.save_on_sigterm(self.save_networks)

    @property
    def epoch(self) -> int:
        """The number of loops that the script has ended or left."""
        return self._progress.epoch + self._must_report_exit  # the epoch that it has left is not counted yet

    @property
    def next_epoch(self) -> int:
        """The epoch that `run` would begin."""
        return self._progress.epoch + 1 if self.in_epoch else self._progress.epoch

    @property
    def has_trained_since_exit(self) -> bool:
        """Whether rank 0 has updated the generator for sites that went on after its script left the loop."""
        if self._exit_position is None or not self._role.trains_on_leaving:
            return False
        return self._progress.step > self._exit_position.started_steps

    def run[T](self, loader: Iterable[T], length: int | None, weight: float) -> Generator[T]:
        """Yields the batches of an epoch, and saves the networks if the loader or the communication fails.

        ``length`` is that of the loader, if it has one. ``weight`` is this rank's share, and 0 without data.
        """
        try:
            self.finish()
            self.is_working = True
            # The first call restores the random state and the schedulers of a loaded checkpoint.
            self._script.begin_epoch(self._get_position())
            self._save_epoch()  # again, since the script has stepped its schedulers and drawn samples
            key = self.batch_counts.make_key(loader, length)
            length = self.batch_counts.find_length(loader, length)
            until_step = self._begin_epoch(length, weight)
            if until_step is not None:
                if self._role.skips_steps and length != 0:  # it goes on where the last epoch has left it
                    self._continued_loader.set_loader(loader, length)
                    loader = self._continued_loader
                reader = self._role.wrap_reader(
                    EpochReader(loader, length, self.batch_counts, key), until_step
                )
                yield from self._run_epoch(reader, length, until_step)
        except (Exception, KeyboardInterrupt):
            self.save_networks()
            raise
        finally:
            self.is_working = False

    def _begin_epoch(self, length: int | None, weight: float) -> int | None:
        """Begins an epoch with the other ranks.

        It returns the step up to which the epoch lasts at least, or None if the epoch is already over: this
        rank has skipped it, or has spent it on running the generator for the sites.
        """
        self.has_data = False
        self._end_position = None
        self._first_step = self._progress.step - self._resumed_batches
        remaining_batches = max(1, length - self._resumed_batches) if length else 0
        self._resumed_batches = 0
        if not self._role.is_behind_run:  # a rank that is behind skips epochs on purpose
            self._idle_epochs.check(self._progress.step)  # raises after many epochs without a step
        until_step = self._role.begin_epoch(remaining_batches, weight)
        if until_step is None:
            if self.epoch == 0 and self._role.run_epoch > 0:
                LOG.warning(
                    f"dance.gan: this rank has joined a run in epoch {self._role.run_epoch}, so as many "
                    "loops over gan.batches yield nothing. If the script skips finished epochs itself, they "
                    "are skipped twice; loop over range(gan.epoch, epochs) instead"
                )
            self._end_epoch()
        else:
            self.in_epoch = True
            if length and self._role.has_joined:  # the epoch may have begun without this rank
                self._first_step = min(self._first_step, until_step - length)
            self._watch.start()
        return until_step

    def _run_epoch[T](self, reader: BatchSource[T], length: int | None, until_step: int) -> Generator[T]:
        """Yields batches until every rank has reached ``until_step`` and has read its whole loader."""
        progress = self._progress
        epoch = progress.epoch
        expected_step = progress.step
        while True:
            is_done = reader.check_done(is_at_planned_end=progress.step >= until_step)
            is_over = self._role.advance(is_done)
            has_skipped = self._role.skips_steps and progress.step > expected_step
            if has_skipped:
                self._script.skip_steps()
            if is_over:
                self._end_epoch()
                return
            if self._role.was_absent:
                self._role.was_absent = False
                self._script.skip_steps()
                has_skipped = True
            if has_skipped and length and not is_done and progress.step >= until_step:
                expected_step = progress.step
                continue
            self.save_if_due()
            batch = reader.read()
            if batch is not Marker.NO_BATCH:
                self._enter_body(batch)
                try:
                    yield batch
                except GeneratorExit:  # the script has left its loop
                    if self.in_body and progress.epoch == epoch:
                        self._leave_loop(is_sized=length is not None)
                    raise
                if progress.epoch != epoch:  # a newer loop has ended the epoch of this iterator
                    return
                self._leave_body()
            expected_step = progress.step + 1
            progress.step += 1

    def _enter_body(self, batch: object) -> None:
        """Records that the script is about to train on ``batch``."""
        if self._progress.step == 0:
            self._sample_norms.begin_first_step()
        else:
            self._sample_norms.begin_step(is_active=self._needs_sample_norms())
        self.in_body = True
        self.has_data = True
        if self._role.guard is not None:
            self._role.guard.set_batch(batch)
        self._script.begin_batch()
        self._watch.enter_body()
        self._role.note_batch_size(batch)

    def _leave_body(self) -> None:
        """Records that the script has finished with its batch."""
        self.in_body = False
        self._sample_norms.end_step(will_be_active=self._needs_sample_norms())
        self._script.end_batch()
        self._watch.leave_body()

    def _needs_sample_norms(self) -> bool:
        return len(self._role.sectors.weights) > 1 and self._role.method.sample_norms

    def _leave_loop(self, *, is_sized: bool) -> None:
        """Saves, and tells the peers that the script has left its loop by ``break`` or an exception.

        If the other sites go on, or the role cannot tell them now (it returns None), `finish` does the rest
        later.
        """
        self.save_networks()
        self._exit_position = self._get_position()
        # A `break` looks like a caught Ctrl-C, unless it recurs or the loader may be endless.
        self._break_ends_epoch = not is_sized or self._exit_position.batch == self._break_batch
        self._break_batch = self._exit_position.batch
        self._leave_body()
        self._progress.step += 1
        try:
            with self._watch.announce_leaving():
                is_over = self._role.leave_epoch()
        except PeerError as error:  # `finish` tries again
            if isinstance(error, RunEndedError):
                self.missed_end = error
            return
        if self._checkpoints is not None and self._role.trains_on_leaving:
            self._checkpoints.save(self._role, self._exit_position, is_exact=False)
        self._must_report_exit = is_over is None
        if is_over:
            self._end_epoch()

    def _end_epoch(self) -> None:
        """Counts the epoch, and saves it unless the script has left it early."""
        self.in_epoch = False
        had_steps = self._progress.step != self._first_step
        self._first_step = None
        self._progress.epoch += 1
        if had_steps and not self._role.was_absent:  # else its step may be of a later epoch
            self._end_position = Position(self._progress.epoch, self._progress.step, has_data=self.has_data)
        if self._exit_position is None:
            self._save_epoch()

    def close(self, *, failed: bool) -> None:
        """Saves for the last time. Unless the script has ``failed``, it first completes a running epoch."""
        try:
            if failed:
                self.save_networks()
                return
            # An interrupted epoch keeps its checkpoint from the middle, so that a resumed run completes it.
            is_unfinished = self._exit_position is not None and not self._break_ends_epoch
            if self.in_epoch:
                with self._watch.announce_leaving():
                    self.finish()
            if not is_unfinished:
                self._save_script_state()
        finally:
            self._watch.stop()
            if self._checkpoints is not None:
                self._checkpoints.close()

    def finish(self) -> None:
        """Follows the other sites to the end of an epoch that this one has left."""
        if self.missed_end is not None:
            raise self.missed_end
        if self.in_body:  # the script holds an iterator that it has not exhausted
            self._leave_body()
            self._role.abandon_epoch()
        self.is_working = True
        try:
            while self.in_epoch:
                if not self._must_report_exit:  # otherwise `_leave_loop` has counted this step
                    self._progress.step += 1
                self._must_report_exit = False
                if self._role.advance(is_done=True):
                    self._end_epoch()
        finally:
            self.is_working = False
            if self.has_trained_since_exit:
                self.save_networks()
        self._exit_position = None

    def average_networks(self) -> None:
        """The last checkpoint gets the script's present state, and then stays as it is."""
        self._save_script_state()
        self._end_position = None
        self.is_working = True
        try:
            self._role.average_networks()
        finally:
            self.is_working = False

    def _get_position(self) -> Position:
        """Returns the position to resume from: where the script has left its loop, or where it is now."""
        if self._exit_position is not None:
            return self._exit_position
        step = self._progress.step
        batch = self._resumed_batches if self._first_step is None else step - self._first_step
        return Position(
            self._progress.epoch, step, batch, is_interrupted=self.in_body, has_data=self.has_data
        )

    def _save_epoch(self) -> None:
        """Saves a checkpoint that resumes bit for bit, if an epoch with steps has just ended."""
        if self._checkpoints is not None and self._end_position is not None:
            self._checkpoints.save(self._role, self._end_position, is_exact=True)

    def _save_script_state(self) -> None:
        """Updates the schedulers and other state of the script in the checkpoint of the last epoch.

        The saved networks stay, because after its last epoch a script may change them for export.
        """
        if self._checkpoints is not None and self._end_position is not None:
            self._checkpoints.update_script_state(self._end_position)

    def save_networks(self) -> None:
        """Saves the progress since the last checkpoint. It needs no peer, so it can be called at any time."""
        if self._checkpoints is None:
            return
        is_between_epochs = self._first_step is None and self._exit_position is None
        if is_between_epochs:
            self._save_script_state()
        elif self._get_position().step > self._checkpoints.position.step or self.has_trained_since_exit:
            self._checkpoints.save(self._role, self._get_position(), is_exact=False)

    def save_if_due(self) -> None:
        """Saves if the interval between two checkpoints has passed."""
        if self._checkpoints is not None and self._checkpoints.is_due():
            self.save_networks()
