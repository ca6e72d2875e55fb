"""A `transformers.Trainer` with ``members`` saves checkpoints at each node, and all else at the main one."""

from __future__ import annotations

from collections.abc import Callable

from accelerate.state import PartialState
from transformers import Trainer, TrainingArguments

from dance.base.patching import PatchSet
from dance.integrations.members import read_batches_here, update_state

_PROCESS_FIELDS = ("distributed_type", "num_processes", "process_index", "local_process_index")


def save_checkpoints_here(trainer: Trainer, patches: PatchSet) -> None:
    """Lets the first rank of each node write the checkpoints from which that node resumes."""

    @patches.around(trainer, "_save_checkpoint")
    def save_checkpoint(original: Callable[..., None], *args: object, **kwargs: object) -> None:
        with PatchSet() as arguments:
            arguments.set(trainer.args, "save_on_each_node", True)
            original(*args, **kwargs)


def keep_main_process(patches: PatchSet) -> None:
    """Keeps the further Trainers of a script from making each node a main process."""

    @patches.around(TrainingArguments, "__post_init__")
    def keep_state(original: Callable[..., None], *args: object, **kwargs: object) -> None:
        """New arguments take the ranks of all trainers from the default group again."""
        fields = {name: getattr(PartialState(), name) for name in _PROCESS_FIELDS}
        original(*args, **kwargs)
        update_state(**fields)

    @patches.around(Trainer, "create_accelerator_and_postprocess")
    def create_accelerator(original: Callable[[Trainer], None], trainer: Trainer) -> None:
        original(trainer)
        read_batches_here(trainer.accelerator)
