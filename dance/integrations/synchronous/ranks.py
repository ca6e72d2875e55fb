"""`Ranks`: lets Accelerate use the ranks of a `World` for the script, but not for its own work."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache, partial
from typing import NamedTuple

import torch.distributed as dist
from accelerate import Accelerator
from accelerate.state import PartialState
from accelerate.utils import DistributedType, operations
from torch import nn

from dance.base.patching import FOR_PROCESS, PatchSet
from dance.distributed.members import Members, World, find_world
from dance.integrations.members import (
    check_whole_model,
    leave_default_group,
    read_batches_here,
    replace_state,
    update_state,
)
from dance.integrations.module_alias import make_alias, resolve_alias, unwrap_model


class View(NamedTuple):
    """What Accelerate believes about the other processes; by default, that there are none."""

    distributed_type: DistributedType = DistributedType.NO
    num_processes: int = 1

    @classmethod
    def read(cls) -> View:
        state = PartialState()
        return cls(state.distributed_type, state.num_processes)

    def disconnect(self) -> View:
        """Returns a view with the same ranks, in which collectives do nothing."""
        return self._replace(distributed_type=DistributedType.NO)

    def apply(self) -> None:
        update_state(**self._asdict())

    def applied(self) -> AbstractContextManager[None]:
        return replace_state(**self._asdict())


class Ranks:
    """Keeps the default group if it is a `World`, and else makes a single process.

    Attributes:
        world: That group.
        launched: The view of DDP.
    """

    def __init__(self, accelerator: Accelerator, members: Members) -> None:
        self.world: World | None = find_world()
        self.launched = View.read()
        self._is_local = False  # whether the accelerator's gathers and reductions leave out the other ranks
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
        """Makes the collective methods of the accelerator reach all ranks, whatever the present view."""
        for name in ("gather", "gather_for_metrics", "pad_across_processes", "reduce"):
            patches.wrap(self._accelerator, name, self._combine)
        for name in ("_gpu_gather", "_gpu_gather_object"):  # those of `accelerate.utils`, also on a CPU
            patches.wrap(operations, name, self._gather)
        self.show(patches, self._accelerator, "check_trigger")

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
            with View.read().disconnect().applied():
                prepared = original(model, device_placement=device_placement, evaluation_mode=evaluation_mode)
            return prepared if evaluation_mode else make_alias(prepared, model)

    def keep_local(self, patches: PatchSet, owner: object, name: str) -> None:
        """Makes a method of ``owner`` work without the other ranks."""
        patches.wrap(owner, name, partial(self._call, True))

    def show(self, patches: PatchSet, owner: object, name: str) -> None:
        """Lets a method of ``owner``, and whatever it calls, see and reach the launcher's ranks."""
        patches.wrap(owner, name, partial(self._call, False))

    def hide(self, patches: PatchSet, owner: object, name: str) -> None:
        """Makes a method of ``owner`` see a single process."""
        patches.wrap(owner, name, _call_alone)

    def keep_saving(self) -> None:
        """Lets ``save_pretrained`` write at each machine, and not only at rank 0."""
        modeling = sys.modules.get("transformers.modeling_utils")
        if self.world is not None and modeling is not None:
            _save_at_any_rank(modeling.PreTrainedModel)

    def _call(
        self, is_local: bool, original: Callable[..., object], /, *args: object, **kwargs: object
    ) -> object:
        if is_local:
            view = View.read().disconnect()
        else:
            view = self.launched if self.world is dist.group.WORLD else self.launched.disconnect()
        with PatchSet() as patches, view.applied():
            patches.set(self, "_is_local", is_local)
            if self.world is not None and not is_local:  # as for a callback of an evaluation
                patches.set(self.world, "is_alone", False)
            return original(*args, **kwargs)

    def _gather(self, original: Callable[[object], object], values: object) -> object:
        assert self.world is not None
        num_skipped = self.world.board.num_skipped
        result = values if self._is_local else original(values)
        return result if self.world.board.num_skipped == num_skipped else values

    def _combine(self, original: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        """A call that only some ranks make returns the values of this rank, unless those are of a shard."""
        assert self.world is not None
        if not self._is_local and self.world is not dist.group.WORLD and self.launched.num_processes > 1:
            raise ValueError(
                f"attach: {original.__name__} needs the process group, which has ended; call it before "
                "end_training()"
            )
        num_skipped = self.world.board.num_skipped
        result = self._call(self._is_local, original, *args, **kwargs)
        if self.world.board.num_skipped == num_skipped:
            return result
        if self._accelerator.gradient_state.in_dataloader:
            raise ValueError(
                f"attach: not all ranks call {original.__name__}, and a prepared loader has only this rank's "
                "examples; evaluate at all ranks, or with a loader that is not prepared"
            )
        return self._call(True, original, *args, **kwargs)


def _call_alone(original: Callable[..., object], /, *args: object, **kwargs: object) -> object:
    with View().applied():
        return original(*args, **kwargs)


@cache
def _save_at_any_rank(model_type: type) -> None:
    def should_save(original: Callable[..., bool], model: object, is_main_process: bool) -> bool:
        return original(model, is_main_process) if find_world() is None else is_main_process

    FOR_PROCESS.wrap(model_type, "should_save_on_this_rank", should_save)
