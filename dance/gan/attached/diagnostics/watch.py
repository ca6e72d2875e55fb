"""Watches the training loop of a script for habits that go wrong over sites, and warns once about each.

An epoch lasts as long as the longest loader of any site, so it may be longer than the script expects.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from torch.optim import Optimizer

from dance.gan.attached.base.role import LOG, MAIN_RANK, Role
from dance.gan.attached.diagnostics import habits
from dance.gan.attached.diagnostics.stalls import CollectiveWatch


def _read_learning_rate(optimizer: Optimizer) -> float:
    """Returns the rate of the first group, or 0 for an optimizer that has none."""
    rate = optimizer.param_groups[0].get("lr")
    return 0.0 if rate is None else float(rate)


class ScriptWatch:
    """Runs the checks; the loop calls it at the start of each epoch, and around each execution of the body.

    Args:
        role: The object that has this rank's networks and progress, and knows the sites.
        input_watch: The check of the generator's inputs, if the generator is at another rank.
        parameter_watch: The check of the discriminators' parameters, if the sites share only some.
        owns_default_group: Whether only the script uses the default process group. Its collectives are then
            watched for deadlocks.
    """

    def __init__(
        self,
        role: Role,
        input_watch: habits.InputWatch | None,
        parameter_watch: habits.ParameterWatch | None = None,
        *,
        owns_default_group: bool,
    ) -> None:
        self.idle_epochs = habits.IdleEpochs()
        self.knows_epoch_length = False
        """Whether the script has asked for the length of an epoch, or has been warned about it."""
        self._role = role
        self._input_watch = input_watch
        self._parameter_watch = parameter_watch
        self._owns_default_group = owns_default_group
        self._collective_watch: CollectiveWatch | None = None
        self._lengths: tuple[int, int] | None = None  # of the loader and the epoch, if they differ
        self._learning_rates: list[float] | None = None  # in the last batch of this epoch

    def begin_epoch(self, loader_length: int | None, epoch_length: int) -> None:
        """Starts to watch collectives, and learning rates if the first epoch outlasts the loader."""
        self._learning_rates = None
        self._lengths = None
        if loader_length and loader_length < epoch_length and self._role.progress.step == 0:
            self._lengths = loader_length, epoch_length
        if self._collective_watch is None and self._owns_default_group:
            self._collective_watch = CollectiveWatch(
                main_has_data=self._role.is_main_a_site,
                skips_steps=self._role.skips_steps or self._role.may_be_excused,
                is_pipelined=self._role.choice.pipeline is not None,
            )

    def enter_body(self, batch: object) -> None:
        """Informs the checks that the script is about to train on ``batch``."""
        tensor = next(habits.find_tensors(batch), None)
        if tensor is not None and tensor.dim() > 0:
            self._role.sectors.shapes.batch_size = len(tensor)
        self._role.notice_batch(tensor)
        if self._input_watch is not None:
            self._input_watch.set_batch(batch)
        if self._parameter_watch is not None and self._is_first_of_several_sites():
            self._parameter_watch.check()
        if self._collective_watch is not None:
            self._collective_watch.enter_body()
        if self._lengths is not None and not self.knows_epoch_length:
            self._check_schedule(*self._lengths)

    def _is_first_of_several_sites(self) -> bool:
        sectors = self._role.sectors
        return len(sectors.weights) > 1 and sectors.rank == min(sectors.weights)

    def leave_body(self) -> None:
        """Informs the checks that the script has finished with its batch."""
        if self._collective_watch is not None:
            self._collective_watch.leave_body()
        if self._role.progress.step == 0:
            self._check_noise()

    def announce_leaving(self) -> AbstractContextManager[None]:
        """Returns a context in which peers can see that this rank has left the loop."""
        return nullcontext() if self._collective_watch is None else self._collective_watch.announce_leaving()

    def close(self) -> None:
        if self._input_watch is not None:
            self._input_watch.close()
        if self._collective_watch is not None:
            self._collective_watch.stop()

    def _check_schedule(self, loader_length: int, epoch_length: int) -> None:
        """Warns if a learning rate changes between batches, as its schedule may assume a shorter epoch."""
        rates = [_read_learning_rate(optimizer) for optimizer in self._role.models.optimizers]
        if self._learning_rates is not None and rates != self._learning_rates:
            self.knows_epoch_length = True
            habits.warn_about_schedule(loader_length, epoch_length)
        self._learning_rates = rates

    def _check_noise(self) -> None:
        """Recommends ``gan.randn`` if there are several sites, and the run's first batch has not used it.

        ``gan.randn`` draws each site's noise from its own part (sector) of the normal distribution.
        ``sectors.weights`` has an entry for the rank of each site.
        """
        sectors = self._role.sectors
        sites = set(sectors.weights)
        if self._input_watch is None or sectors.is_used or len(sites) < 2:
            return
        if not self._role.choice.advises_noise:
            return
        if sectors.rank != min(sites - {MAIN_RANK}):  # one site warns for all
            return
        if self._input_watch.has_seen_noise:
            LOG.warning(
                "dance.gan: the generator gets plain noise, which blurs its samples if the sites' data "
                "differ; draw it with gan.randn in place of torch.randn"
            )
