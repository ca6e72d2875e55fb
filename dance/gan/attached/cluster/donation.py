"""Gives networks to the ranks that start or return, without statistics of the donor's images."""

from __future__ import annotations

from collections.abc import Collection, Set

from torch import Tensor

from dance.distributed.members import Group
from dance.distributed.recovery import lacking, take_finite, transfer
from dance.gan.attached.base.model_set import ModelSet

_TENSOR_OVERHEAD_NBYTES = 4096  # a bound on the name and header of a tensor in a transfer
_MAX_OPTIMIZER_FACTOR = 8  # the bytes of a tensor's optimizer state, relative to the tensor
_OPTIMIZER_OVERHEAD_NBYTES = 1 << 20


def donate_networks(
    models: ModelSet,
    group: Group,
    donor: int,
    receivers: Collection[int],
    private: Set[Tensor] = frozenset(),
) -> list[Tensor]:
    """Copies the finite values of the tensors of ``donor``. All ranks that are named call it.

    Digests spare the tensors that are equal. Neither values nor digests of this rank's ``private`` ones
    travel. At a receiver it returns the tensors that the donor has withheld.
    """
    tensors = models.tensors()
    donors = {site: donor for site in receivers if site != donor}
    named_tensors = {str(index): tensor.data for index, tensor in enumerate(tensors)}
    blanks = {str(index): tensor.new_zeros(1) for index, tensor in enumerate(tensors) if tensor in private}
    missing_tensors = lacking(group.message_group, group.nodes, donors, named_tensors | blanks)
    state = {**missing_tensors, **dict.fromkeys(blanks), "withheld": list(blanks)}
    donor_state = transfer(group.message_group, group.nodes, donors, lambda: state, _bound_nbytes(models))
    if donor_state is None:
        return []
    take_finite(named_tensors, donor_state)
    return [tensor for index, tensor in enumerate(tensors) if str(index) in donor_state.get("withheld", ())]


def donate_optimizers(models: ModelSet, group: Group, donor: int, receivers: Collection[int]) -> None:
    """The hyperparameters stay, since they belong to each rank's own schedulers."""
    donors = {site: donor for site in receivers if site != donor}
    max_nbytes = _MAX_OPTIMIZER_FACTOR * _bound_nbytes(models) + _OPTIMIZER_OVERHEAD_NBYTES
    states = transfer(group.message_group, group.nodes, donors, models.save_optimizers, max_nbytes)
    if states is not None:
        for state, optimizer in zip(states, models.optimizers, strict=True):
            state["param_groups"] = optimizer.state_dict()["param_groups"]
        models.load_optimizers(states)


def _bound_nbytes(models: ModelSet) -> int:
    return sum(tensor.nbytes + _TENSOR_OVERHEAD_NBYTES for tensor in models.tensors())
