"""`AttachedGan`: the loop over batches that keeps all ranks in step, and the state of a rank."""

from __future__ import annotations

import atexit
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from typing import Any, TypeVar

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from dance.errors import PeerError
from dance.gan.attached.habits import (
    InputWatch,
    warn_about_batch_norm,
    warn_main_skips_loop,
    warn_trains_alone,
)
from dance.gan.attached.report import Report
from dance.gan.attached.role import LOG, MAIN, Role, random_state, set_random_state

_VERSION = 1
_NOTHING: Any = object()
_T = TypeVar("_T")


class AttachedGan:
    """A rank of a GAN that trains over sites; `attach` returns it.

    Attributes:
        rank: This rank. Use it to choose the site's data and seed.
        has_data: Whether the latest loop over `batches` has yielded a batch here; log its losses only then.
    """

    def __init__(
        self, role: Role, rank: int, layout: str, weight: float | str, input_watch: InputWatch | None = None
    ) -> None:
        self.rank = rank
        self.has_data = False
        role.sectors.rank = rank
        self._role = role
        self._progress = role.progress
        self._layout = layout
        self._weight = weight
        self._input_watch = input_watch
        self._is_main = rank == MAIN
        self._is_alone = type(role) is Role
        self._report: Report | None = None
        self._in_epoch = False
        self._in_loop = False
        self._is_closed = False
        self._has_warned_about_main = False
        self._checks_for_loop = layout == "data-parallel" and not self._is_alone
        self._hook = register_optimizer_step_pre_hook(self._check_optimizer)
        atexit.register(self._leave)

    @property
    def is_main(self) -> bool:
        """Whether this is rank 0, which has the generator in either layout."""
        main_has_data = self._is_alone or MAIN in self._role.sectors.weights
        if self._in_loop and not main_has_data and not self._has_warned_about_main:
            self._has_warned_about_main = True
            warn_main_skips_loop()
        return self._is_main

    @is_main.setter
    def is_main(self, value: bool) -> None:
        self._is_main = value

    @property
    def epoch(self) -> int:
        """The number of loops over `batches` that have ended; a resumed script starts with this epoch."""
        return self._progress.epoch

    def randn(self, *size: int | Sequence[int], **options: Any) -> Tensor:
        """Draws the generator's noise from this site's sector of the standard normal distribution.

        Use it in the training step. The sectors of all sites add up to the whole distribution, so sample the
        trained generator with `torch.randn`. Sites get independent noise even if their seeds are equal. It is
        `torch.randn` if there is one site, at a rank without data, and before the run's first batch.

        Args:
            size: The shape, as for `torch.randn`. The first of several dimensions is the batch.
            options: The keywords of `torch.randn`, such as ``dtype``, ``device`` and ``generator``.

        Returns:
            The noise.

        Raises:
            ValueError: The dtype is complex.

        Example::

            fake = generator(gan.randn(len(real), 100, 1, 1, device=real.device))
        """
        return self._role.sectors.randn(*size, **options)

    def batches(self, loader: Iterable[_T] | None) -> Iterator[_T]:
        """Yields the batches of one epoch. All ranks loop over it equally often.

        The epoch lasts as long as the longest loader of any site, and shorter loaders start again. An endless
        loader makes an endless epoch: leave it with ``break``, or pass ``itertools.islice(loader, steps)``.
        It yields nothing at the G-Node and at ranks without data, which serve or follow the sites meanwhile.

        Args:
            loader: This site's batches, with or without a length; None at a rank without data.

        Raises:
            PeerError: A rank was lost, and the run cannot continue without it.
            ValueError: The sites were resumed but the G-Node was not, or the only process has no loader.
        """
        self._finish()
        if self._is_closed:
            raise ValueError("attach: this GAN is closed; call gan.close() only after the last epoch")
        self._checks_for_loop = False
        if loader is None and self._is_alone:
            raise ValueError(
                "attach: the loader is None, and no other rank has data, since this process runs alone; "
                "give it a loader, or start sites with torchrun --nproc-per-node 3"
            )
        if self.rank == MAIN and not self._is_alone and self._report is None:
            self._report = Report(self._role)
        if loader is None:
            loader = ()
        self.has_data = False
        length = _length(loader)
        until = self._role.begin(length or 0, self._weight_of(loader, length))
        if until is None:
            self._explain_skipping()
            self._progress.epoch += 1
            return
        self._in_epoch = True
        yield from self._run_epoch(loader, length, until)

    def _explain_skipping(self) -> None:
        if self.epoch == 0 and self._role.run_epoch > 0:
            LOG.warning(
                f"dance.gan: rank {self.rank} has joined a run in epoch {self._role.run_epoch}, so as many "
                "loops over gan.batches yield nothing. If the script skips finished epochs itself, they are "
                "skipped twice; loop over range(gan.epoch, epochs) instead"
            )

    def _run_epoch(self, loader: Iterable[_T], length: int | None, until: int) -> Iterator[_T]:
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
            if batch is _NOTHING:
                batch = next(source)
            if batch is _NOTHING:  # that was the end of a pass
                batch = next(source)
            if batch is not _NOTHING:
                self._enter_loop(batch)
                try:
                    yield batch
                except GeneratorExit:
                    if self._in_loop and progress.epoch == epoch:
                        self._leave_loop()
                    raise
                if progress.epoch != epoch:
                    return
                self._in_loop = False
                if progress.step == 0:
                    self._check_noise()
            progress.step += 1

    def _check_noise(self) -> None:
        """Is called after the run's first batch, which shows whether the script uses `randn`."""
        sectors = self._role.sectors
        if self._layout != "model-parallel" or sectors.is_used or len(sectors.weights) < 2:
            return
        if self.rank == min(sectors.weights) and self._role.side.has_batch_norm():
            warn_about_batch_norm()

    def _enter_loop(self, batch: object) -> None:
        self._in_loop = True
        self.has_data = True
        if self._input_watch is not None:
            self._input_watch.set_batch(batch)

    def _leave_loop(self) -> None:
        """Follows a `break` or an exception. If the other sites go on, `_finish` follows them later."""
        self._in_loop = False
        self._progress.step += 1
        with suppress(PeerError):
            if self._role.leave():
                self._end_epoch()

    def _end_epoch(self) -> None:
        self._in_epoch = False
        self._progress.epoch += 1

    def _finish(self) -> None:
        """Follows the other sites to the end of an epoch that this one has left."""
        self._in_loop = False
        while self._in_epoch:
            self._progress.step += 1
            if self._role.is_over(True):
                self._end_epoch()

    def _weight_of(self, loader: Iterable[Any], length: int | None) -> float:
        if length == 0:
            return 0.0
        if not isinstance(self._weight, str):
            return self._weight
        if (size := _length(getattr(loader, "dataset", None)) or length) is None:
            raise ValueError('attach: weight="data" needs a loader with a length; pass its number of samples')
        return size

    def _check_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        side = self._role.side
        if optimizer in side.optimizers:
            if self._report is not None:  # rank 0 steps its optimizer even if it has no data
                self._report.log_if_due()
            if self._checks_for_loop:
                self._checks_for_loop = False
                warn_trains_alone()
        elif self._in_loop:
            shared_ids = {id(parameter) for parameter in side.trained()}
            for group in optimizer.param_groups:
                if any(id(parameter) not in shared_ids for parameter in group["params"]):
                    self._role.notice(optimizer)

    def state_dict(self) -> dict[str, Any]:
        """Returns all that this rank needs to resume: networks, optimizers, random generators and residuals.

        Every rank saves its own, between two epochs. Save schedulers and a GradScaler beside it.

        Raises:
            ValueError: It was called inside the loop over `batches`.
        """
        self._check_between_epochs("state_dict")
        state = {"version": _VERSION, "layout": self._layout, "rank": self.rank, **vars(self._progress)}
        state["sectors"] = self._role.sectors.state_dict()
        device = self._role.side.trained()[0].device
        return {**state, "random": random_state(device), "role": deepcopy(self._role.state_dict())}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resumes from this rank's `state_dict`; bit for bit, unless the codec is "auto".

        Ranks that have loaded states of different epochs continue from the latest one.
        A site that returns to a run in progress keeps the newer weights that it has got from its peers,
        except for the discriminator of a model parallel site that uses `randn`.

        Raises:
            ValueError: The state is of another rank, layout or network.
        """
        self._check_between_epochs("load_state_dict")
        for name, expected in (("version", _VERSION), ("layout", self._layout), ("rank", self.rank)):
            if state.get(name) != expected:
                raise ValueError(
                    f"attach: the state has {name} {state.get(name)!r}, expected {expected!r}; load what "
                    "gan.state_dict() returned at this rank, with the same layout"
                )
        role = self._role
        if "sectors" in state:
            role.sectors.load_state_dict(state["sectors"])
        role.load_state_dict(deepcopy(state["role"]))
        set_random_state(state["random"], role.side.trained()[0].device)
        if role.has_joined:
            self._progress.epoch = min(state["epoch"], role.run_epoch)
        else:
            self._progress.epoch = state["epoch"]
            self._progress.step = state["step"]
            role.run_epoch = 0

    def _check_between_epochs(self, name: str) -> None:
        if self._in_loop:
            raise ValueError(
                f"attach: call gan.{name}() at all ranks after the loop over gan.batches, which rank 0 may "
                "not enter; for shorter epochs pass itertools.islice(batches, steps) to gan.batches"
            )
        self._finish()

    def stats(self) -> dict[str, Any]:
        """Returns this rank's counters since `attach`.

        Returns:
            ``steps``, ``nodes`` (the ranks that take part), ``bytes_sent``, ``raw_bytes`` (the same without
            compression), ``wait_s`` (seconds spent waiting for peers) and ``codecs`` (the last one for each
            kind of tensor). The model parallel layout adds ``bytes_received``, ``messages_sent`` and
            ``links``: for each peer, the estimated ``mbps`` towards it and the ``codecs``. The data parallel
            layout adds ``skew``, once it is measured.
        """
        return {"steps": self._progress.step, **self._role.stats()}

    def close(self) -> None:
        """Waits for the other ranks' last requests and leaves the run. The end of the script does so, too."""
        self._close(failed=False)

    def _leave(self) -> None:
        error = getattr(sys, "last_value", None)  # which an uncaught exception sets
        # An unset variable, len(None), None.dataset, the mean of no losses, the last of them.
        of_no_batches = NameError, TypeError, AttributeError, ZeroDivisionError, IndexError
        if isinstance(error, of_no_batches) and self._progress.epoch and not self.has_data:
            LOG.error(
                f"dance.gan: rank {self.rank} has no data, so it skips the body of the loop over gan.batches "
                "and lacks the variables that are set there. Print losses inside that loop or under `if "
                "gan.has_data:`, and draw samples under `if gan.is_main:` from noise that is made "
                "outside of the loop"
            )
        with suppress(PeerError):
            self._close(failed=error is not None)

    def _close(self, *, failed: bool) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        atexit.unregister(self._leave)
        self._hook.remove()
        try:
            if not failed:
                self._finish()
        finally:
            self._role.close(failed=failed or self._in_epoch)
        if self._report is not None:
            self._report.log_total()


def _length(loader: Any) -> int | None:
    try:
        return len(loader)
    except TypeError:  # also from a DataLoader of a stream
        return None


def _repeat(loader: Iterable[_T]) -> Iterator[_T]:
    """Yields the batches of ``loader`` again and again, with `_NOTHING` after each pass."""
    while True:
        yield from loader
        yield _NOTHING
