"""The loop over batches, which keeps all ranks in step and decides when a rank saves."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from typing import Any, TypeVar

from dance.errors import PeerError
from dance.gan.attached.checkpoints import Checkpoints
from dance.gan.attached.habits import COUNT_STEPS
from dance.gan.attached.role import LOG, Position, Role
from dance.gan.attached.watch import ScriptWatch

_NOTHING: Any = object()
_T = TypeVar("_T")


class Loop:
    """``resumed_batches`` of the first epoch were done before a checkpoint."""

    def __init__(
        self, role: Role, watch: ScriptWatch, checkpoints: Checkpoints | None, resumed_batches: int
    ) -> None:
        self.has_data = False
        self.in_body = False
        self.in_epoch = False
        self._role = role
        self._progress = role.progress
        self._watch = watch
        self._checkpoints = checkpoints
        self._resumed_batches = resumed_batches
        self._first_step: int | None = None  # of the running epoch
        self._left_at: Position | None = None  # if the script has left its last loop early
        self._must_tell_leave = False
        self._ended_at: Position | None = None  # after the last epoch, if it had steps
        self._break_batch: int | None = None  # at which the script has last left a loop
        self._break_ends_epoch = False
        if checkpoints is not None:
            checkpoints.save_on_sigterm(self.save_networks)

    @property
    def epoch(self) -> int:
        """The number of loops that the script has ended or left."""
        return self._progress.epoch + self._must_tell_leave

    def run(self, loader: Iterable[_T], length: int | None, weight: float) -> Generator[_T, None, None]:
        """Yields the batches of an epoch."""
        try:
            self.finish()
            if self._checkpoints is not None:
                self._checkpoints.begin(self._locate())
            self._save_epoch()  # again, since the script has stepped its schedulers and drawn samples
            until = self._begin(length, weight)
            if until is not None:
                yield from self._run_epoch(loader, length, until)
        except (Exception, KeyboardInterrupt):
            self.save_networks()
            raise

    def _begin(self, length: int | None, weight: float) -> int | None:
        """Returns the step up to which the epoch lasts at least, or None if it is over for this rank."""
        self.has_data = False
        self._ended_at = None
        self._first_step = self._progress.step - self._resumed_batches
        remaining = max(1, length - self._resumed_batches) if length else 0
        self._resumed_batches = 0
        is_skipped = self._progress.epoch < self._role.run_epoch
        if not is_skipped:
            self._watch.idle_epochs.check(self._progress.step)
        first_step = self._progress.step
        try:
            until = self._role.begin(remaining, weight)
        except PeerError:
            if not weight and self._progress.step == first_step > 0:
                LOG.error(f"dance.gan: the scripts of the sites may have ended. {COUNT_STEPS}")
            raise
        if until is None:
            self._explain_skipping()
            self._end_epoch()
        else:
            self.in_epoch = True
            self._watch.begin_epoch(length, until - self._first_step)
        return until

    def _explain_skipping(self) -> None:
        if self.epoch == 0 and self._role.run_epoch > 0:
            LOG.warning(
                f"dance.gan: this rank has joined a run in epoch {self._role.run_epoch}, so as many "
                "loops over gan.batches yield nothing. If the script skips finished epochs itself, they are "
                "skipped twice; loop over range(gan.epoch, epochs) instead"
            )

    def _run_epoch(self, loader: Iterable[_T], length: int | None, until: int) -> Generator[_T, None, None]:
        progress = self._progress
        epoch = progress.epoch
        source = _repeat(loader)
        is_read = length is not None  # a length tells when all has been read
        while True:
            batch = _NOTHING
            if not is_read:
                batch = next(source)
                is_read = batch is _NOTHING
            is_done = length == 0 or (is_read and progress.step >= until)
            if self._role.is_over(is_done):
                self._end_epoch()
                return
            self.save_if_due()
            if batch is _NOTHING:
                batch = next(source)
            if batch is _NOTHING:  # that was the end of a pass
                batch = next(source)
            if batch is not _NOTHING:
                self._enter_body(batch)
                try:
                    yield batch
                except GeneratorExit:
                    if self.in_body and progress.epoch == epoch:
                        self._leave_loop(is_sized=length is not None)
                    raise
                if progress.epoch != epoch:
                    return
                self.in_body = False
                self._watch.leave_body()
            progress.step += 1

    def _enter_body(self, batch: object) -> None:
        self.in_body = True
        self.has_data = True
        self._watch.enter_body(batch)

    def _leave_loop(self, *, is_sized: bool) -> None:
        """Follows a `break` or an exception. If the other sites go on, `finish` follows them later."""
        self.save_networks()
        self._left_at = self._locate()
        # A `break` looks like a caught Ctrl-C, unless it recurs or the loader may be endless.
        self._break_ends_epoch = not is_sized or self._left_at.batch == self._break_batch
        self._break_batch = self._left_at.batch
        self.in_body = False
        self._watch.leave_body()
        self._progress.step += 1
        with suppress(PeerError), self._watch.announce_leaving():
            is_over = self._role.leave()
            self._must_tell_leave = is_over is None
            if is_over:
                self._end_epoch()

    def _end_epoch(self) -> None:
        self.in_epoch = False
        had_steps = self._progress.step != self._first_step
        self._first_step = None
        self._progress.epoch += 1
        if had_steps:
            self._ended_at = Position(self._progress.epoch, self._progress.step, has_data=self.has_data)
        if self._left_at is None:
            self._save_epoch()

    def close(self, *, failed: bool) -> None:
        try:
            if failed:
                self.save_networks()
                return
            is_unfinished = self._left_at is not None and not self._break_ends_epoch
            if self.in_epoch:
                with self._watch.announce_leaving():
                    self.finish()
            if not is_unfinished:
                self._save_objects()
        finally:
            if self._checkpoints is not None:
                self._checkpoints.close()

    def finish(self) -> None:
        """Follows the other sites to the end of an epoch that this one has left."""
        if self.in_body:  # the script holds an iterator that it has not exhausted
            self.in_body = False
            self._watch.leave_body()
        while self.in_epoch:
            if not self._must_tell_leave:
                self._progress.step += 1
            self._must_tell_leave = False
            if self._role.is_over(True):
                self._end_epoch()
        self._left_at = None

    def _locate(self) -> Position:
        if self._left_at is not None:
            return self._left_at
        step = self._progress.step
        batch = self._resumed_batches if self._first_step is None else step - self._first_step
        return Position(self._progress.epoch, step, batch, self.in_body, self.has_data)

    def _save_epoch(self) -> None:
        if self._checkpoints is not None and self._ended_at is not None:
            self._checkpoints.save(self._role, self._ended_at, is_exact=True)

    def _save_objects(self) -> None:
        """After its last epoch a script may change the networks for export, so the saved ones stay."""
        if self._checkpoints is not None and self._ended_at is not None:
            self._checkpoints.update(self._ended_at)

    def save_networks(self) -> None:
        """Saves at any time."""
        if self._checkpoints is None:
            return
        if self._first_step is None and self._left_at is None:
            self._save_objects()
        elif self._locate().step > self._checkpoints.position.step:
            self._checkpoints.save(self._role, self._locate(), is_exact=False)

    def save_if_due(self) -> None:
        if self._checkpoints is not None and self._checkpoints.is_due():
            self.save_networks()


def _repeat(loader: Iterable[_T]) -> Iterator[_T]:
    """Yields the batches of ``loader`` again and again, with `_NOTHING` after each pass."""
    while True:
        yield from loader
        yield _NOTHING
