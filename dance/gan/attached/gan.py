"""`AttachedGan`: the loop over batches that keeps all ranks in step, and the state of a rank."""

from __future__ import annotations

import atexit
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from typing import Any, TypeVar

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from dance.errors import PeerError
from dance.gan.attached.role import LOG, MAIN, Role, random_state, set_random_state

_VERSION = 1
_NOTHING: Any = object()
_T = TypeVar("_T")


class AttachedGan:
    """A rank of a GAN that trains over sites; `attach` returns it.

    Attributes:
        rank: This rank. Use it to choose the site's data and seed.
        is_main: Whether this is rank 0, which has the generator in either layout.
        has_data: Whether the latest loop over `batches` has yielded a batch here; log its losses only then.
    """

    def __init__(self, role: Role, rank: int, layout: str, weight: float | str) -> None:
        self.rank, self.is_main = rank, rank == MAIN
        self._role, self._progress, self._layout, self._weight = role, role.progress, layout, weight
        self._in_epoch = self._in_loop = self.has_data = self._is_closed = False
        self._hook = register_optimizer_step_pre_hook(self._check_optimizer)
        atexit.register(self._leave)

    @property
    def epoch(self) -> int:
        """The number of loops over `batches` that have ended; a resumed script starts with this epoch."""
        return self._progress.epoch

    def batches(self, loader: Iterable[_T] | None) -> Iterator[_T]:
        """Yields the batches of one epoch. All ranks loop over it equally often.

        The epoch lasts as long as the longest loader of any site, and shorter loaders start again. An endless
        loader makes an endless epoch: leave it with ``break``, or pass ``itertools.islice(loader, steps)``.
        It yields nothing at the G-Node and at ranks without data, which serve or follow the sites meanwhile.

        Args:
            loader: This site's batches, with or without a length; None at a rank without data.

        Raises:
            PeerError: A rank was lost, and the run cannot continue without it.
            ValueError: The ranks were resumed from different epochs, or the only process has no loader.
        """
        self._finish()
        if self._is_closed:
            raise ValueError("attach: this GAN is closed; call gan.close() only after the last epoch")
        role, progress, epoch = self._role, self._progress, self._progress.epoch
        if loader is None and type(role) is Role:
            raise ValueError(
                "attach: the loader is None, and no other rank has data, since this process runs alone; "
                "give it a loader, or start sites with torchrun --nproc-per-node 3"
            )
        loader, self.has_data = () if loader is None else loader, False
        length = _length(loader)
        until = role.begin(length or 0, self._weight_of(loader, length))
        if until is None:
            progress.epoch += 1
            return
        self._in_epoch = True
        source, is_read = _repeated(loader), length is not None  # a length tells when all has been read
        while True:
            batch = _NOTHING if is_read else next(source, _NOTHING)
            is_read = is_read or batch is _NOTHING
            if self._ends(role.is_over(length == 0 or (is_read and progress.step >= until))):
                return
            if batch is _NOTHING and (batch := next(source, _NOTHING)) is _NOTHING:
                batch = next(source, _NOTHING)
            if batch is not _NOTHING:
                self._in_loop = self.has_data = True
                try:
                    yield batch
                except GeneratorExit:
                    # After `break` or an exception. If the others go on, `_finish` follows them later.
                    if self._in_loop and progress.epoch == epoch:
                        self._in_loop, progress.step = False, progress.step + 1
                        with suppress(PeerError):
                            self._ends(role.leave())
                    raise
                if progress.epoch != epoch:
                    return
                self._in_loop = False
            progress.step += 1

    def _ends(self, is_over: bool) -> bool:
        if is_over:
            self._in_epoch, self._progress.epoch = False, self._progress.epoch + 1
        return is_over

    def _finish(self) -> None:
        """Follows the other sites to the end of an epoch that this one has left."""
        self._in_loop = False
        while self._in_epoch:
            self._progress.step += 1
            self._ends(self._role.is_over(True))

    def _weight_of(self, loader: Iterable[Any], length: int | None) -> float:
        if length == 0:
            return 0.0
        if not isinstance(self._weight, str):
            return self._weight
        if (size := _length(getattr(loader, "dataset", None)) or length) is None:
            raise ValueError('attach: weight="data" needs a loader with a length; pass its number of samples')
        return size

    def _check_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        own = self._role.own
        if self._in_loop and not any(optimizer is each for each in own.optimizers):
            shared = {id(each) for each in own.trained()}
            if any(id(each) not in shared for group in optimizer.param_groups for each in group["params"]):
                self._role.notice(optimizer)

    def state_dict(self) -> dict[str, Any]:
        """Returns all that this rank needs to resume: networks, optimizers, random generators and residuals.

        Every rank saves its own, between two epochs. Save schedulers and a GradScaler beside it.

        Raises:
            ValueError: It was called inside the loop over `batches`.
        """
        self._check_between_epochs("state_dict")
        state = {"version": _VERSION, "layout": self._layout, "rank": self.rank, **vars(self._progress)}
        device = self._role.own.trained()[0].device
        return {**state, "random": random_state(device), "role": deepcopy(self._role.state_dict())}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resumes from this rank's `state_dict`; bit for bit, unless the codec is "auto".

        A site that returns to a run in progress keeps the newer weights that it has got from its peers.

        Raises:
            ValueError: The state is of another rank, layout or network.
        """
        self._check_between_epochs("load_state_dict")
        for name, own in (("version", _VERSION), ("layout", self._layout), ("rank", self.rank)):
            if state.get(name) != own:
                raise ValueError(
                    f"attach: the state has {name} {state.get(name)!r}, expected {own!r}; load what "
                    "gan.state_dict() returned at this rank, with the same layout"
                )
        role = self._role
        role.load_state_dict(deepcopy(state["role"]))
        set_random_state(state["random"], role.own.trained()[0].device)
        if role.has_joined:
            self._progress.epoch = min(state["epoch"], role.run_epoch)
        else:
            self._progress.epoch, self._progress.step = state["epoch"], state["step"]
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


def _length(loader: Any) -> int | None:
    try:
        return len(loader)
    except TypeError:  # also from a DataLoader of a stream
        return None


def _repeated(loader: Iterable[_T]) -> Iterator[_T]:
    """Yields the batches of ``loader`` again and again, with `_NOTHING` after each pass."""
    while True:
        yield from loader
        yield _NOTHING
