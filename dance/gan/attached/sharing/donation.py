"""Gives a discriminator to the sites that start or return, without statistics of the donor's images."""

from __future__ import annotations

from collections.abc import Sequence, Set

from torch import Tensor

from dance.distributed.model_tensors import digest
from dance.distributed.recovery import Roster, lacking, take_finite, transfer
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.rules import Choice

_TENSOR_OVERHEAD_NBYTES = 4096  # a bound on the name and header of a tensor in a transfer


class Donation:
    """Tells statistics from constants, such as a random projection, which all sites need alike.

    A buffer is a constant while it keeps the values that it had before any training. After a resume that is
    unknown, so all buffers stay.
    """

    def __init__(self, models: ModelSet, choice: Choice, start_step: int) -> None:
        self._models = models
        self._shared_layers = models.list_batch_norms() if choice.batch_norm == "all-sites" else []
        is_untrained = start_step == 0 and models.count_steps() == 0
        self._digests = {buffer: digest(buffer) for buffer in models.list_buffers() if is_untrained}

    def copy(self, tensors: Sequence[Tensor], roster: Roster, donor: int, receivers: Sequence[int]) -> None:
        """Copies ``tensors`` as `copy_tensors` does, except for the discriminator's statistics."""
        constants = [buffer for buffer, earlier in self._digests.items() if digest(buffer) == earlier]
        shared = [buffer for layer in self._shared_layers for buffer in layer.buffers()]
        private = set(self._models.list_buffers()).difference(constants, shared)
        copy_tensors(tensors, roster, donor, receivers, private)
        self._digests = {buffer: digest(buffer) for buffer in constants}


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
