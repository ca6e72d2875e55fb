"""Watches the loop of a script for the `habits` that go wrong over sites, and names each one once."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from dance.gan.attached import habits
from dance.gan.attached.role import LOG, MAIN, Role
from dance.gan.attached.stalls import CollectiveWatch


class ScriptWatch:
    """``inputs`` is given where the generator is at another rank.

    ``owns_default_group`` says that only the script uses the default group.
    """

    def __init__(self, role: Role, inputs: habits.InputWatch | None, *, owns_default_group: bool) -> None:
        self.idle_epochs = habits.IdleEpochs()
        self.knows_epoch_length = False
        """Whether the script has asked for it before training, or has been told about it."""
        self._role = role
        self._inputs = inputs
        self._owns_default_group = owns_default_group
        self._collectives: CollectiveWatch | None = None
        self._lengths: tuple[int, int] | None = None  # of the loader and the epoch, if they differ
        self._rates: list[float] | None = None  # in the last batch of this epoch

    def begin_epoch(self, loader_length: int | None, epoch_length: int) -> None:
        self._rates = None
        self._lengths = None
        if loader_length and loader_length < epoch_length and self._role.progress.step == 0:
            self._lengths = loader_length, epoch_length
        if self._collectives is None and self._owns_default_group:
            self._collectives = CollectiveWatch(main_has_data=MAIN in self._role.sectors.weights)

    def enter_body(self, batch: object) -> None:
        if self._inputs is not None:
            self._inputs.set_batch(batch)
        if self._collectives is not None:
            self._collectives.enter_body()
        if self._lengths is not None and not self.knows_epoch_length:
            self._check_schedule(*self._lengths)

    def leave_body(self) -> None:
        if self._collectives is not None:
            self._collectives.leave_body()
        if self._role.progress.step == 0:
            self._check_noise()

    def announce_leaving(self) -> AbstractContextManager[None]:
        return nullcontext() if self._collectives is None else self._collectives.announce_leaving()

    def close(self) -> None:
        if self._collectives is not None:
            self._collectives.stop()

    def _check_schedule(self, loader_length: int, epoch_length: int) -> None:
        rates = [float(optimizer.param_groups[0].get("lr") or 0) for optimizer in self._role.side.optimizers]
        if self._rates not in (None, rates):
            self.knows_epoch_length = True
            habits.warn_about_schedule(loader_length, epoch_length)
        self._rates = rates

    def _check_noise(self) -> None:
        """Is called after the run's first batch, which shows whether the script uses `randn`."""
        sectors = self._role.sectors
        if self._inputs is None or sectors.is_used or len(sectors.weights) < 2:
            return
        if sectors.rank != min(sectors.weights.keys() - {MAIN}):
            return
        if self._role.side.has_batch_norm():
            habits.warn_about_batch_norm()
        elif self._inputs.has_seen_noise:
            LOG.warning(
                "dance.gan: the generator gets plain noise, which blurs its samples if the sites' data "
                "differ; draw it with gan.randn in place of torch.randn"
            )
