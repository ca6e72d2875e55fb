"""Trainers with ``members``: each node's trainer is a single process, and only dance connects them."""

from __future__ import annotations

import torch.distributed as dist
from accelerate import Accelerator
from accelerate.state import AcceleratorState, PartialState
from accelerate.utils import DistributedType

from dance.distributed import trainer_group
from dance.distributed.members import find_world
from dance.distributed.torch_internals import Store, get_store
from dance.integrations.patching import warn

# Keeps the stores of destroyed default groups alive, because the nodes may still meet at their server.
_STORES: list[Store] = []


def leave_default_group(accelerator: Accelerator, index: int = 0) -> None:
    """Makes ``accelerator`` that of a single process, so that none of its collectives needs a lost node.

    ``index`` is that of the process within its node; only the first is a main process.
    """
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
    make_single_process(accelerator, index)


def check_whole_model(accelerator: Accelerator) -> None:
    if accelerator.distributed_type.value in ("FSDP", "DEEPSPEED", "MEGATRON_LM"):
        raise ValueError(
            f"attach: with members every node holds the whole model, got {accelerator.distributed_type.value}"
            "; leave members out, and restart with torchrun --max-restarts from the last checkpoint"
        )


def make_single_process(accelerator: Accelerator, index: int) -> None:
    for state in (PartialState(), AcceleratorState()):
        vars(state).update(num_processes=1, process_index=index, local_process_index=index)
        vars(state).update(distributed_type=DistributedType.NO)
    if index > 0:  # only a main process reads the batches that are dispatched
        accelerator.dataloader_config.dispatch_batches = False
