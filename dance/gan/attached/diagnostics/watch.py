"""Watches the training loop of a script for habits that go wrong over sites, and warns once about each.

An epoch lasts as long as the longest loader of any site, so it may be longer than the script expects.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from torch.optim import Optimizer

from dance.gan.attached.base.role import Role
from dance.gan.attached.diagnostics import habits
from dance.gan.attached.diagnostics.stalls import CollectiveWatch
from dance.gan.common.trees import find_tensors


def _read_learning_rate(optimizer: Optimizer) -> float:
    """Returns the rate of the first group, or 0 for an optimizer that has none."""
    rate = optimizer.param_groups[0].get("lr")
    return 0.0 if rate is None else float(rate)


class ScriptWatch:
    """Runs the checks; the loop calls it at the start of each epoch, and around each execution of the body.

    Args:
        role: The object that has this rank's networks and progress, and knows the sites.
        owns_default_group: Whether only the script uses the default process group. Its collectives are then
            watched for deadlocks.
    """

    def __init__(self, role: Role, *, owns_default_group: bool) -> None:
        self.idle_epochs = habits.IdleEpochs()
        self.knows_epoch_length = False
        """Whether the script has asked for the length of an epoch, or has been warned about it."""
        self._role = role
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
        tensor = next(find_tensors(batch), None)
        if tensor is not None and tensor.dim() > 0:
            self._role.sectors.shapes.batch_size = len(tensor)
        self._role.notice_batch(tensor)
        if self._collective_watch is not None:
            self._collective_watch.enter_body()
        if self._lengths is not None and not self.knows_epoch_length:
            self._check_schedule(*self._lengths)

    def leave_body(self) -> None:
        """Informs the checks that the script has finished with its batch."""
        if self._collective_watch is not None:
            self._collective_watch.leave_body()

    def announce_leaving(self) -> AbstractContextManager[None]:
        """Returns a context in which peers can see that this rank has left the loop."""
        return nullcontext() if self._collective_watch is None else self._collective_watch.announce_leaving()

    def close(self) -> None:
        if self._collective_watch is not None:
            self._collective_watch.stop()

    def _check_schedule(self, loader_length: int, epoch_length: int) -> None:
        """Warns if a learning rate changes between batches, as its schedule may assume a shorter epoch."""
        rates = [_read_learning_rate(optimizer) for optimizer in self._role.models.optimizers]
        if self._learning_rates is not None and rates != self._learning_rates:
            self.knows_epoch_length = True
            habits.warn_about_schedule(loader_length, epoch_length)
        self._learning_rates = rates
