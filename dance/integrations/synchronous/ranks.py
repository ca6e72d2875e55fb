"""`Ranks`: a trainer sees the true ranks of a `World`, except within the few methods that work alone."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache

import torch.distributed as dist
from accelerate import Accelerator
from accelerate.state import PartialState
from accelerate.utils import DistributedType, operations
from torch import nn

from dance.base.patching import FOR_PROCESS, PatchSet
from dance.distributed.members import Members, World, find_world
from dance.integrations.gathers import is_metric_of_trl, repeat_rows
from dance.integrations.members import (
    check_whole_model,
    leave_default_group,
    read_batches_here,
    replace_state,
    update_state,
)
from dance.integrations.module_alias import make_alias, resolve_alias, unwrap_model


class Ranks:
    """Keeps the default group if it is a `World`, and else makes a single process.

    Attributes:
        world: That group.
    """

    def __init__(self, accelerator: Accelerator, members: Members) -> None:
        self.world: World | None = find_world()
        self._launched_type = PartialState().distributed_type
        self._accelerator = accelerator
        if self.world is None:
            leave_default_group(accelerator, members)
            return
        check_whole_model(accelerator)
        update_state(process_index=self.world.rank(), local_process_index=members.machine.index)
        read_batches_here(accelerator)
        self.world.serves_trainer = True
        self.world.board.needs_siblings = False  # a main process may wait for ranks that have ended
        self.keep_saving()

    def connect(self, patches: PatchSet) -> None:
        """Lets a gather or a reduction that only some ranks make return the values of this rank."""
        for name in ("gather", "gather_for_metrics", "pad_across_processes", "reduce"):
            patches.wrap(self._accelerator, name, self._combine)
        for name in ("_gpu_gather", "_gpu_gather_object"):  # those of `accelerate.utils`, also on a CPU
            patches.wrap(operations, name, self._gather)

    def leave_ddp_out(self, patches: PatchSet) -> None:
        """Makes the accelerator prepare models without DDP, whose gradients the run averages."""
        patches.wrap(self._accelerator, "unwrap_model", unwrap_model)

        @patches.around(self._accelerator, "prepare_model")
        def prepare_model(
            original: Callable[..., nn.Module],
            model: nn.Module,
            device_placement: bool | None = None,
            evaluation_mode: bool = False,
        ) -> nn.Module:
            model = resolve_alias(model)
            with hide_ranks():
                prepared = original(model, device_placement=device_placement, evaluation_mode=evaluation_mode)
            return prepared if evaluation_mode else make_alias(prepared, model)

    def keep_saving(self) -> None:
        """Lets ``save_pretrained`` write at each machine, and not only at rank 0."""
        modeling = sys.modules.get("transformers.modeling_utils")
        if self.world is not None and modeling is not None:
            _save_at_any_rank(modeling.PreTrainedModel)

    def call_together(self, original: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        """Replaces a method that must reach all ranks, also if its caller works alone."""
        assert self.world is not None
        distributed_type = DistributedType.NO if self._has_ended else self._launched_type
        with PatchSet() as patches:
            patches.set(self.world, "is_alone", False)
            with replace_state(distributed_type=distributed_type, num_processes=self.world.size()):
                return original(*args, **kwargs)

    @property
    def _has_ended(self) -> bool:
        return self.world is not dist.group.WORLD

    def _gather(self, original: Callable[[object], object], values: object) -> object:
        assert self.world is not None
        num_skipped = self.world.board.num_skipped
        result = original(values)
        return result if self.world.board.num_skipped == num_skipped else values

    def _combine(self, original: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        """A call that only some ranks make returns the values of this rank, unless those are of a shard."""
        assert self.world is not None
        num_ranks = self._accelerator.num_processes
        if self._has_ended and num_ranks > 1:
            raise ValueError(
                f"attach: {original.__name__} needs the process group, which has ended; call it before "
                "end_training()"
            )
        if original.__name__ == "gather" and is_metric_of_trl():  # each would take a round trip
            return repeat_rows(args[0], num_ranks)
        num_skipped = self.world.board.num_skipped
        result = original(*args, **kwargs)
        if self.world.board.num_skipped == num_skipped:
            return result
        if self._accelerator.gradient_state.in_dataloader:
            raise ValueError(
                f"attach: not all ranks call {original.__name__}, and a prepared loader has only this rank's "
                "examples; evaluate at all ranks, or with a loader that is not prepared"
            )
        return call_alone(original, *args, **kwargs)


def hide_ranks() -> AbstractContextManager[None]:
    """Returns a context in which Accelerate sees a single process, which keeps its index."""
    return replace_state(distributed_type=DistributedType.NO, num_processes=1)


def call_alone[Result](original: Callable[..., Result], /, *args: object, **kwargs: object) -> Result:
    """Replaces a method that must see a single process."""
    with hide_ranks():
        return original(*args, **kwargs)


@cache
def _save_at_any_rank(model_type: type) -> None:
    def should_save(original: Callable[..., bool], model: object, is_main_process: bool) -> bool:
        return original(model, is_main_process) if find_world() is None else is_main_process

    FOR_PROCESS.wrap(model_type, "should_save_on_this_rank", should_save)
