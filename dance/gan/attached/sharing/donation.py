"""Gives a discriminator to the sites that start or return, without statistics of the donor's images."""

from __future__ import annotations

from collections.abc import Sequence, Set
from itertools import zip_longest

from torch import Tensor

from dance.distributed.model_tensors import digest
from dance.distributed.recovery import Roster, lacking, take_finite, transfer
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import Progress
from dance.gan.attached.base.rules import Choice

_TENSOR_OVERHEAD_NBYTES = 4096  # a bound on the name and header of a tensor in a transfer


class PrivateBuffers:
    """Tells statistics from constants, such as a random projection, which all sites need alike.

    A buffer is a constant before any training, and if it has kept its values through a step of this process.
    """

    def __init__(self, models: ModelSet, choice: Choice, progress: Progress, start_step: int) -> None:
        self._models = models
        self._progress = progress
        self._shared_layers = models.list_batch_norms() if choice.batch_norm == "all-sites" else []
        self._first_digests = [digest(buffer) for buffer in models.list_buffers()]
        self._first_step = start_step
        self._has_group = False

    def find(self, roster: Roster) -> set[Tensor]:
        """Returns the buffers that stay at this site in a new group."""
        if not self._has_group:
            self._first_step = max(
                [self._first_step, *(status["round"] for status in roster.statuses.values())]
            )
            self._has_group = True
        buffers = self._models.list_buffers()
        if self._progress.step > self._first_step:
            pairs = zip_longest(buffers, self._first_digests[: len(buffers)])
            buffers = [buffer for buffer, first_digest in pairs if digest(buffer) != first_digest]
        elif self._first_step == 0 and self._models.count_steps() == 0:
            return set()
        return set(buffers) - {buffer for layer in self._shared_layers for buffer in layer.buffers()}


def copy_tensors(
    tensors: Sequence[Tensor],
    roster: Roster,
    donor: int,
    receivers: Sequence[int],
    private: Set[Tensor] = frozenset(),
) -> None:
    """Copies the finite values of the ``tensors`` of ``donor``. Digests spare those that are equal.

    Neither values nor digests of this rank's ``private`` tensors travel.
    """
    donors = {site: donor for site in receivers if site != donor}
    named_tensors = {str(index): tensor.data for index, tensor in enumerate(tensors)}
    blanks = {str(index): tensor.new_zeros(1) for index, tensor in enumerate(tensors) if tensor in private}
    group = roster.group.message_group
    missing_tensors = lacking(group, roster.nodes, donors, named_tensors | blanks) | dict.fromkeys(blanks)
    max_nbytes = sum(tensor.nbytes + _TENSOR_OVERHEAD_NBYTES for tensor in tensors)
    donor_tensors = transfer(group, roster.nodes, donors, lambda: missing_tensors, max_nbytes)
    if donor_tensors is not None:
        take_finite(named_tensors, donor_tensors)
