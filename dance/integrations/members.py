"""Trainers with ``members``: each computes as a single process, and one node has the main process."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

import torch.distributed as dist
from accelerate import Accelerator
from accelerate.state import AcceleratorState, PartialState, is_initialized
from accelerate.utils import DistributedType

from dance.base.patching import PatchSet
from dance.distributed.groups import trainer_group
from dance.distributed.groups.torch_internals import Store, get_store
from dance.distributed.members import Members, find_world
from dance.integrations.patching import warn

# Keeps the stores of destroyed default groups alive, because the nodes may still meet at their server.
_STORES: list[Store] = []


def leave_default_group(accelerator: Accelerator, members: Members) -> None:
    """Makes ``accelerator`` that of a single process, so that none of its collectives needs a lost node."""
    check_whole_model(accelerator)
    trainer_group.release()
    if trainer_group.is_late():
        warn(
            "the ranks have formed a process group before Members.from_env(), so a node that starts "
            "again would wait for it in vain; call Members.from_env() before TrainingArguments or Accelerator"
        )
    if dist.is_initialized() and dist.get_world_size() > 1:
        _STORES.append(get_store())
        if find_world() is None:  # that group has no connections, and its machines may be absent
            dist.barrier()
        dist.destroy_process_group()
    # Without a default group, the group of the nodes would become it, and only its rank 0 would save.
    if not dist.is_initialized():
        trainer_group.init_own_group()
    update_state(distributed_type=DistributedType.NO, num_processes=1)
    update_state(process_index=members.node, local_process_index=members.machine.index)
    read_batches_here(accelerator)


def check_whole_model(accelerator: Accelerator) -> None:
    if accelerator.distributed_type.value in ("FSDP", "DEEPSPEED", "MEGATRON_LM"):
        raise ValueError(
            f"attach: with members every node holds the whole model, got {accelerator.distributed_type.value}"
            "; leave members out, and restart with torchrun --max-restarts from the last checkpoint"
        )


def read_batches_here(accelerator: Accelerator) -> None:
    """Keeps ``accelerator`` from waiting for the batches of the main process."""
    accelerator.dataloader_config.dispatch_batches = False


def update_state(**fields: object) -> None:
    """Changes what all Accelerators believe about their processes."""
    vars(PartialState()).update(fields)
    if is_initialized():  # new TrainingArguments empty that state, until the next Accelerator
        vars(AcceleratorState()).update(fields)


@contextmanager
def replace_state(**fields: object) -> Iterator[None]:
    """Applies `update_state` within the block."""
    previous_fields = {name: getattr(PartialState(), name) for name in fields}
    update_state(**fields)
    try:
        yield
    finally:
        update_state(**previous_fields)


@contextmanager
def act_alone() -> Iterator[None]:
    """Makes this the main and only process within the block, which saves or loads its own checkpoint."""
    with replace_state(distributed_type=DistributedType.NO, num_processes=1, process_index=0):
        yield


class MainProcess:
    """Keeps one process the main one, and finds another if training ends without node 0.

    The script then still saves its model. During training the main process does not change, since no other
    has opened the script's logs.
    """

    def __init__(self, accelerator: Accelerator, members: Members, patches: PatchSet) -> None:
        self._accelerator = accelerator
        self._members = members
        self._process_index: int = PartialState().process_index
        patches.wrap(PartialState, "on_main_process", _choose_function)

    def elect(self, nodes: Collection[int]) -> None:
        """Makes the first rank of the first of ``nodes`` the main process."""
        is_first = self._members.machine.is_delegate and self._members.node == min(nodes, default=None)
        if not is_first or self._process_index == 0:
            return
        trackers = self._accelerator.trackers
        trackers[:] = [tracker for tracker in trackers if not tracker.main_process_only]  # never started here
        update_state(process_index=0)

    def resign(self) -> None:
        """Takes an election back, because training goes on and node 0 may return."""
        update_state(process_index=self._process_index)


def _choose_function(
    original: Callable[..., object], state: PartialState, function: Callable[..., object] | None = None
) -> object:
    """Accelerate would run the functions of the main process, such as its trackers, at any single process."""
    return original(state, function) if state.is_main_process else lambda *_args, **_kwargs: None
