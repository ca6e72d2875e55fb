"""Watches the training loop of a script for endless epochs and for collectives that would hang."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from dance.gan.attached.base.role import Role
from dance.gan.attached.base.trees import find_tensors
from dance.gan.attached.diagnostics import habits
from dance.gan.attached.diagnostics.stalls import CollectiveWatch


class ScriptWatch:
    """Runs the checks; the loop calls it at the start of each epoch, and around each execution of the body.

    Args:
        role: The object that has this rank's networks and progress, and knows the sites.
        owns_default_group: Whether only the script uses the default process group. Its collectives are then
            watched for deadlocks.
    """

    def __init__(self, role: Role, *, owns_default_group: bool) -> None:
        self.idle_epochs = habits.IdleEpochs()
        self._role = role
        self._owns_default_group = owns_default_group
        self._collective_watch: CollectiveWatch | None = None

    def begin_epoch(self) -> None:
        """Starts to watch collectives."""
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
