"""Gives a discriminator to the sites that start or return, without statistics of the donor's images."""

from __future__ import annotations

from collections.abc import Sequence, Set

from torch import Tensor

from dance.distributed.recovery import Roster, lacking, take_finite, transfer
from dance.gan.attached.base.constant_buffers import ConstantBuffers
from dance.gan.attached.base.model_set import ModelSet

_TENSOR_OVERHEAD_NBYTES = 4096  # a bound on the name and header of a tensor in a transfer


def donate(
    models: ModelSet, constants: ConstantBuffers, roster: Roster, donor: int, receivers: Sequence[int]
) -> None:
    """Copies the discriminators of ``donor``, and withholds the buffers that are no ``constants``."""
    private = constants.find_statistics()
    with constants.allow_copies():
        withheld = _copy_tensors(models.tensors(), roster, donor, receivers, private)
    if roster.statuses or not constants.has_own_values:  # otherwise it takes its own weights back
        constants.note_withheld(withheld, donor)


def _copy_tensors(
    tensors: Sequence[Tensor], roster: Roster, donor: int, receivers: Sequence[int], private: Set[Tensor]
) -> list[Tensor]:
    """Copies the finite values of the ``tensors`` of ``donor``. Digests spare those that are equal.

    Neither values nor digests of this rank's ``private`` tensors travel. At a receiver it returns the
    tensors that the donor has withheld.
    """
    donors = {site: donor for site in receivers if site != donor}
    named_tensors = {str(index): tensor.data for index, tensor in enumerate(tensors)}
    blanks = {str(index): tensor.new_zeros(1) for index, tensor in enumerate(tensors) if tensor in private}
    group = roster.group.message_group
    missing_tensors = lacking(group, roster.nodes, donors, named_tensors | blanks) | dict.fromkeys(blanks)
    max_nbytes = sum(tensor.nbytes + _TENSOR_OVERHEAD_NBYTES for tensor in tensors)
    state = {**missing_tensors, "withheld": list(blanks)} if blanks else missing_tensors
    donor_state = transfer(group, roster.nodes, donors, lambda: state, max_nbytes)
    if donor_state is None:
        return []
    take_finite(named_tensors, donor_state)
    return [tensor for index, tensor in enumerate(tensors) if str(index) in donor_state.get("withheld", ())]
