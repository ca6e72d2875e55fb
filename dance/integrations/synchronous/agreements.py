"""What the Trainers of all ranks must agree on: the steps of their epochs, and the best model."""

from __future__ import annotations

import math
import zlib
from fractions import Fraction

import torch
from transformers import Trainer, TrainingArguments

from dance.distributed.groups.model_tensors import group_by_size
from dance.distributed.members import Machine, Operations, World
from dance.errors import PeerError
from dance.integrations.patching import warn

_BUCKET_NBYTES = 1 << 25
_NO_STEP = -1


def count_steps(args: TrainingArguments, num_batches: int, data_name: str, world: World) -> int:
    """Returns the steps of ``num_train_epochs`` under DDP, over the dataset that takes most of them."""
    data_key = zlib.crc32(data_name.encode())
    own_row = torch.tensor([data_key, num_batches, args.train_batch_size, args.gradient_accumulation_steps])
    rows = own_row.repeat(world.size(), 1)
    world.operations.gather(list(rows), own_row)
    keys = rows[:, 0]
    epoch_steps = max(_count_epoch_steps(args, rows[keys == key, 1:]) for key in set(keys.tolist()))
    return math.ceil(float(args.num_train_epochs) * max(epoch_steps, 1))


def _count_epoch_steps(args: TrainingArguments, rows: torch.Tensor) -> int:
    """Takes a row of each rank that divides one dataset. Machines may differ in their batches."""
    num_batches, batch_size, accumulation = rows[0].tolist()
    first_share = Fraction(batch_size * accumulation, int(rows[:, 1:].prod(1).sum()))
    round_batches = math.floor if args.dataloader_drop_last else math.ceil
    epoch_steps: int = math.ceil(round_batches(num_batches * first_share) / accumulation)
    return epoch_steps


def share_best_model(trainer: Trainer, world: World, machine: Machine) -> None:
    """Gives all ranks the best model, once the first rank of each machine has loaded its best checkpoint."""
    model = trainer.model
    tensors = [*(param for param in model.parameters() if param.requires_grad), *model.buffers()]
    folder = trainer.state.best_model_checkpoint
    own_step = _NO_STEP if folder is None else int(folder.rpartition("-")[2])
    parts = world.operations.exchange("best_model", [torch.tensor(own_step)] if machine.is_delegate else [])
    steps = {rank: int(part[0]) for rank, part in parts.items() if part}
    source = max(steps, key=steps.__getitem__, default=world.rank())
    ranks = [source, *(rank for rank, step in steps.items() if step < steps[source])]
    if len(ranks) > 1 and world.rank() in ranks:  # these machines were away at the best step
        operations = Operations(world.board, ranks)
        for bucket in group_by_size(tensors, _BUCKET_NBYTES):
            copies = operations.exchange("best_weights", bucket if world.rank() == source else [])
            if 0 not in copies:
                raise PeerError(f"attach: rank {source} was lost with the best model; load its checkpoint")
            for tensor, values in zip(bucket, copies[0], strict=True):
                tensor.detach().copy_(values)
    machine.broadcast(tensors)
    best_step = trainer.state.best_global_step
    if best_step is not None and steps.get(source) != best_step:
        warn(f"no machine that is present has saved the best step {best_step}, so its model is not loaded")
