"""`Ranks`: lets Accelerate use the ranks of a `World` for the script, but not for its own work."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import NamedTuple
from weakref import WeakSet

import torch.distributed as dist
from accelerate import Accelerator
from accelerate.state import AcceleratorState, PartialState, is_initialized
from accelerate.utils import DistributedType, operations
from torch.utils.data import DataLoader

from dance.base.patching import FOR_PROCESS, PatchSet
from dance.distributed.members import World, find_world
from dance.integrations import report
from dance.integrations.members import check_whole_model, leave_default_group, make_single_process
from dance.integrations.synchronous.node import Options


class View(NamedTuple):
    """What Accelerate believes about its processes; by default, that there is one."""

    distributed_type: DistributedType = DistributedType.NO
    process_index: int = 0
    num_processes: int = 1

    @classmethod
    def read(cls) -> View:
        state = PartialState()
        return cls(state.distributed_type, state.process_index, state.num_processes)

    def disconnect(self) -> View:
        """Returns a view with the same ranks, in which collectives do nothing."""
        return self._replace(distributed_type=DistributedType.NO)

    def apply(self) -> None:
        vars(PartialState()).update(self._asdict())
        if is_initialized():  # new TrainingArguments empty that state, until the next Accelerator
            vars(AcceleratorState()).update(self._asdict())

    @contextmanager
    def applied(self) -> Iterator[None]:
        previous = View.read()
        self.apply()
        try:
            yield
        finally:
            previous.apply()


class Ranks:
    """Makes ``accelerator`` a single process. Only `dance.attach` with a `World` keeps the default group.

    Attributes:
        world: That group.
        launched: The view of DDP.
        is_local: Whether the accelerator's gathers and reductions leave out the other ranks now.
    """

    def __init__(self, accelerator: Accelerator, options: Options) -> None:
        index = options.members.machine.index
        self.world: World | None = None if options.connect_ranks is False else find_world()
        if options.connect_ranks and self.world is None:
            raise ValueError("attach: connect_ranks=True needs members from dance.Members.per_machine()")
        self.launched = View.read()
        self.is_local = False
        self._single = View(process_index=index)
        self._accelerator = accelerator
        if self.world is None:
            leave_default_group(accelerator, index)
            return
        check_whole_model(accelerator)
        make_single_process(accelerator, index)
        self.world.serves_trainer = True
        self.world.board.needs_siblings = False  # a main process may wait for ranks that have ended
        self.keep_saving()

    @property
    def connected(self) -> View:
        """The view in which collectives reach all ranks, for as long as their group exists."""
        has_group = self.world is not None and self.world is dist.group.WORLD
        return self.launched if has_group else self.launched.disconnect()

    def connect(self, patches: PatchSet) -> None:
        """Makes the collective methods of the accelerator reach all ranks, whatever the present view."""
        if self.world is None:
            return
        for name in ("gather", "gather_for_metrics", "pad_across_processes", "reduce"):
            patches.wrap(self._accelerator, name, self._combine)
        for name in ("_gpu_gather", "_gpu_gather_object"):  # those of `accelerate.utils`, also on a CPU
            patches.wrap(operations, name, self._gather)
        patches.wrap(self._accelerator, "check_trigger", partial(self._call, False))

    def keep_local(self, patches: PatchSet, owner: object, name: str) -> None:
        """Makes a method of ``owner`` work without the other ranks."""
        patches.wrap(owner, name, partial(self._call, True))

    def show(self, patches: PatchSet, owner: object, name: str) -> None:
        """Lets the script, and whatever a method of ``owner`` calls, see and reach the launcher's ranks."""
        self.connected.apply()
        patches.on_undo(self._single.apply)
        patches.wrap(owner, name, partial(self._call, False))

    def hide(self, patches: PatchSet, owner: object, name: str) -> None:
        """Makes a method of ``owner`` see a single process, also after `show`."""
        patches.wrap(owner, name, self._call_alone)

    def count_once(self, patches: PatchSet, owner: object, name: str) -> None:
        """Keeps ``gather_for_metrics`` local within the whole loaders that a method of ``owner`` returns."""
        loaders: WeakSet[object] = WeakSet()

        @patches.around(owner, name)
        def note_loader(original: Callable[..., object], /, *args: object, **kwargs: object) -> object:
            loader = original(*args, **kwargs)
            if isinstance(loader, DataLoader):
                loaders.add(loader)
            return loader

        @patches.around(self._accelerator, "gather_for_metrics")
        def gather(original: Callable[..., object], /, *args: object, **kwargs: object) -> object:
            is_whole = self._accelerator.gradient_state.active_dataloader in loaders
            return self._call(self.is_local or is_whole, original, *args, **kwargs)

    def keep_saving(self) -> None:
        """Lets ``save_pretrained`` write at each machine, and not only at rank 0."""
        modeling = sys.modules.get("transformers.modeling_utils")
        if self.world is not None and modeling is not None:
            _save_at_any_rank(modeling.PreTrainedModel)

    def _call(
        self, is_local: bool, original: Callable[..., object], /, *args: object, **kwargs: object
    ) -> object:
        view = View.read().disconnect() if is_local else self.connected
        was_local = self.is_local
        self.is_local = is_local
        try:
            with view.applied():
                return original(*args, **kwargs)
        finally:
            self.is_local = was_local

    def _call_alone(self, original: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        with self._single.applied():
            return original(*args, **kwargs)

    def _gather(self, original: Callable[[object], object], values: object) -> object:
        assert self.world is not None
        num_skipped = self.world.board.num_skipped
        result = values if self.is_local else original(values)
        return result if self.world.board.num_skipped == num_skipped else values

    def _combine(self, original: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        """A call that only some ranks make returns the values of this rank."""
        assert self.world is not None
        num_skipped = self.world.board.num_skipped
        result = self._call(self.is_local, original, *args, **kwargs)
        if self.world.board.num_skipped == num_skipped:
            return result
        return self._call(True, original, *args, **kwargs)


@cache
def keep_single_process(arguments_type: type) -> None:
    """New TrainingArguments reset the view of all trainers, to the ranks of the default group."""

    def restore_view() -> None:
        world = find_world()
        if world is None or not world.serves_trainer:
            return
        View(process_index=PartialState().local_process_index).apply()
        report.say(
            "a further Trainer is a single process: it reads all examples, and averages no gradients. "
            "From here on args.world_size is 1, so ask torch.distributed for ranks"
        )

    FOR_PROCESS.after(arguments_type, "__post_init__", restore_view)


@cache
def _save_at_any_rank(model_type: type) -> None:
    def should_save(original: Callable[..., bool], model: object, is_main_process: bool) -> bool:
        return original(model, is_main_process) if find_world() is None else is_main_process

    FOR_PROCESS.wrap(model_type, "should_save_on_this_rank", should_save)
