"""`AttachedGan`: what a script uses at one rank."""

from __future__ import annotations

import atexit
import sys
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any, TypeVar

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from dance.distributed.connections import link_stats
from dance.errors import PeerError
from dance.gan.attached.batches import Batches, LoaderLengths
from dance.gan.attached.checkpoints import Checkpoints, Stateful
from dance.gan.attached.habits import (
    warn_about_idle_loop,
    warn_about_repeated_epochs,
    warn_main_skips_loop,
    warn_trains_alone,
)
from dance.gan.attached.loop import Loop
from dance.gan.attached.report import Report
from dance.gan.attached.role import LOG, MAIN, Role, random_state, set_random_state
from dance.gan.attached.watch import ScriptWatch

_VERSION = 1
_T = TypeVar("_T")


class AttachedGan:
    """A rank of a GAN that trains over sites; `attach` returns it.

    Attributes:
        rank: This rank. Use it to choose the site's data and seed.
    """

    def __init__(
        self,
        role: Role,
        rank: int,
        layout: str,
        weight: float | str,
        *,
        watch: ScriptWatch | None = None,
        lengths: LoaderLengths | None = None,
        checkpoints: Checkpoints | None = None,
        resumed_batches: int = 0,
    ) -> None:
        self.rank = rank
        role.sectors.rank = rank
        self._role = role
        self._progress = role.progress
        self._layout = layout
        self._weight = weight
        self._watch = watch or ScriptWatch(role, None, owns_default_group=False)
        self._loop = Loop(role, self._watch, checkpoints, resumed_batches)
        self._lengths = lengths
        self._epoch_lengths: dict[tuple[int, int | None], int] = {}  # by the epoch and the loader's length
        self._checkpoints = checkpoints
        self._must_read_epoch = role.progress.epoch > 0
        self._is_main = rank == MAIN
        self._is_alone = type(role) is Role
        self._report: Report | None = None
        self._is_closed = False
        self._has_stepped = False  # in this epoch
        self._has_warned_about_main = False
        self._checks_for_loop = layout == "data-parallel" and not self._is_alone
        self._hook = register_optimizer_step_pre_hook(self._check_optimizer)
        atexit.register(self._leave)

    @property
    def is_main(self) -> bool:
        """Whether this is rank 0, which has the generator in either layout."""
        main_has_data = self._is_alone or MAIN in self._role.sectors.weights
        if self._loop.in_body and not main_has_data and not self._has_warned_about_main:
            self._has_warned_about_main = True
            warn_main_skips_loop()
        return self._is_main

    @is_main.setter
    def is_main(self, value: bool) -> None:
        self._is_main = value

    @property
    def has_data(self) -> bool:
        """Whether the latest loop over `batches` has yielded a batch here; log its losses only then."""
        return self._loop.has_data

    @property
    def is_late(self) -> bool:
        """Whether this batch is one of the ``extra_steps``; do not count it, or step a scheduler after it."""
        return self._role.is_late

    @property
    def epoch(self) -> int:
        """The number of loops over `batches` that have ended; a resumed script starts with this epoch."""
        self._must_read_epoch = False
        return self._loop.epoch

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

    def batches(self, loader: Iterable[_T] | None) -> Batches[_T]:
        """Yields the batches of one epoch. All ranks loop over it equally often.

        The epoch lasts as long as the longest loader of any site, and shorter loaders start again. An endless
        loader makes an endless epoch: leave it with ``break``, or pass ``itertools.islice(loader, steps)``.
        It yields nothing at ranks without data, which serve or follow the sites meanwhile.

        ``len(gan.batches(loader))`` is the length of a whole epoch, and does not begin one.

        Args:
            loader: This site's batches, with or without a length; None at a rank without data.

        Raises:
            PeerError: A rank was lost, and the run cannot continue without it.
            ValueError: The sites were resumed but the G-Node was not, or the only process has no loader.
        """
        length = 0 if loader is None else _length(loader)
        if self._lengths is not None and not self._is_closed:
            self._lengths.publish(self._loop.epoch, length if self._role.takes_data else 0)
        return Batches(self._run_epoch(loader, length), partial(self._count_batches, length))

    def _count_batches(self, length: int | None) -> int:
        self._watch.knows_epoch_length = True
        if length is None:
            raise TypeError("attach: the epoch has no length, because the loader has none")
        if self._lengths is None:
            return length
        key = (self._loop.epoch, length)
        if key not in self._epoch_lengths:
            self._epoch_lengths = {key: self._lengths.find_longest(self._role.stats()["nodes"])}
        return self._epoch_lengths[key]

    def _run_epoch(self, loader: Iterable[_T] | None, length: int | None) -> Generator[_T, None, None]:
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
        if self._must_read_epoch:
            warn_about_repeated_epochs(self.epoch)
        self._has_stepped = False
        yield from self._loop.run(loader, length, self._weight_of(loader, length))
        if self._checkpoints is not None and self.has_data and not self._has_stepped:
            warn_about_idle_loop()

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
            self._has_stepped = True
            if self._report is not None:  # rank 0 steps its optimizer even if it has no data
                self._report.log_if_due()
            if not self._role.takes_data:
                self._loop.save_if_due()
            if self._checks_for_loop:
                self._checks_for_loop = False
                warn_trains_alone()
        elif self._loop.in_body:
            shared_ids = {id(parameter) for parameter in side.trained()}
            for group in optimizer.param_groups:
                if any(id(parameter) not in shared_ids for parameter in group["params"]):
                    self._role.notice(optimizer)

    def register_for_checkpointing(self, **objects: Stateful) -> None:
        """Adds objects to the ``checkpoints`` of `attach`, and loads them if the run has resumed.

        Call it before the first epoch. Without ``checkpoints`` it does nothing.

        Args:
            objects: Schedulers, a GradScaler, a moving average, or anything else with ``state_dict`` and
                ``load_state_dict``, under names that stay the same from run to run.

        Raises:
            ValueError: An object lacks these methods, or training has begun.
        """
        for name, target in objects.items():
            if not isinstance(target, Stateful):
                raise ValueError(
                    f"attach: expected {name} to have state_dict and load_state_dict, got a "
                    f"{type(target).__name__}; pass each scheduler or module under a name of its own"
                )
        if self._checkpoints is not None:
            self._checkpoints.register(objects)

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
        if self._loop.in_body:
            raise ValueError(
                f"attach: call gan.{name}() at all ranks after the loop over gan.batches, or pass "
                "checkpoints=FOLDER to attach, which also saves within an epoch"
            )
        self._loop.finish()

    def stats(self) -> dict[str, Any]:
        """Returns this rank's counters since `attach`.

        Returns:
            ``steps``, ``nodes`` (the ranks that take part), ``bytes_sent``, ``raw_bytes`` (the same without
            compression), ``wait_s`` (seconds spent waiting for peers) and ``codecs`` (the last one for each
            kind of tensor). The model parallel layout adds ``bytes_received``, ``messages_sent`` and
            ``links``: for each peer, the estimated ``mbps`` towards it and the ``codecs``. The data parallel
            layout adds ``skew``, once it is measured. ``link_mbps``, ``link_is_lower_bound``,
            ``round_trip_s`` and ``packet_loss`` describe the connections to other machines, or are None.
        """
        self._must_read_epoch = False  # the script may count steps instead
        return {"steps": self._progress.step, **self._role.stats(), **link_stats(None)}

    def close(self) -> None:
        """Waits for the other ranks' last requests and leaves the run. The end of the script does so, too."""
        _, error, _ = sys.exc_info()  # as in a `finally` block
        is_clean_exit = isinstance(error, SystemExit) and not error.code
        self._close(failed=error is not None and not is_clean_exit)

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
            self._loop.close(failed=failed)
        finally:
            self._watch.close()
            self._role.close(failed=failed or self._loop.in_epoch)
        if self._report is not None:
            self._report.log_total()


def _length(loader: Any) -> int | None:
    try:
        return len(loader)
    except TypeError:  # also from a DataLoader of a stream
        return None
