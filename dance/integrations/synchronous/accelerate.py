"""The adapter for `accelerate.Accelerator`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.utils import DistributedType, send_to_device
from torch import nn

from dance.distributed.members import is_called_by
from dance.integrations import report
from dance.integrations.patching import check_library
from dance.integrations.synchronous import checkpoints
from dance.integrations.synchronous.attachment import SynchronousAttachment
from dance.integrations.synchronous.elastic_node import ElasticNode
from dance.integrations.synchronous.node import Node, Options
from dance.integrations.synchronous.ranks import Ranks, View

_REQUIRED_ATTRIBUTES = ("_models", "_optimizers", "_schedulers", "_dataloaders", "_custom_objects", "step")


def install(accelerator: Accelerator, options: Options, node_type: type[Node]) -> SynchronousAttachment:
    check_library("accelerate", accelerator, _REQUIRED_ATTRIBUTES)
    has_prepared = accelerator._models or accelerator._dataloaders
    if has_prepared and accelerator.distributed_type != DistributedType.NO:
        raise ValueError(
            "attach: prepare has tied a model or a loader to ranks that may be lost; with members, call "
            "attach before prepare"
        )
    attachment = _AcceleratorAttachment(accelerator, options, node_type)
    if node_type is ElasticNode:
        attachment.keep_ranks()
    else:
        report.say(
            "this Accelerator is now a single process, so device_specific seeds are equal at all nodes, and "
            "a scheduler steps once in each step. dance.attach keeps process_index and num_processes as "
            "under DDP"
        )
    return attachment


class _AcceleratorAttachment(SynchronousAttachment):
    """Drives the script's loop. What the accelerator has prepared by then is the state of the run."""

    def __init__(self, accelerator: Accelerator, options: Options, node_type: type[Node]) -> None:
        super().__init__(options, node_type)
        self._accelerator = accelerator
        self._ranks = Ranks(accelerator, options)
        self._shards_loaders = False
        self._has_read_whole_loader = False
        self._whole_loaders: dict[int, Iterable[Any]] = {}  # by the id of their prepared shard
        self._number = options.members.node
        self._has_looped = False
        self._num_optimizers = 0  # of the node
        project = accelerator.project_configuration
        if project.automatic_checkpoint_naming:
            node_folder = checkpoints.get_node_folder(project.project_dir, self._number)
            self.patches.set(project, "project_dir", str(node_folder))
        self._loaded_folder = ""
        self.patches.on_undo(accelerator.register_load_state_pre_hook(self._before_load).remove)
        self.patches.wrap(accelerator, "load_state", self._load_state)
        self.patches.wrap(accelerator, "save_state", self._save_state)
        self.patches.wrap(accelerator, "log", self._log)
        self.patches.wrap(accelerator, "backward", self._backward)
        self.patches.before(accelerator, "end_training", self._leave)

    def keep_ranks(self) -> None:
        """Lets the script see and reach the launcher's ranks, and `prepare` give all equal weights."""
        accelerator = self._accelerator
        ranks = self._ranks
        ranks.connected.apply()
        self.patches.set(accelerator.dataloader_config, "dispatch_batches", False)  # only rank 0 would read
        self.patches.wrap(accelerator, "prepare_data_loader", self._prepare_loader)
        self.patches.after(accelerator, "prepare", self._join_when_prepared)
        if ranks.world is None:
            return
        if (
            ranks.world.rank() > 0
            and self._settings.connect_ranks is None
            and accelerator.is_local_main_process
        ):
            report.say(
                f"dist.get_rank() is {ranks.world.rank()} here, as under DDP. To save at each machine, test "
                "accelerator.is_local_main_process, or pass connect_ranks=False to dance.attach"
            )
        if accelerator.use_distributed and accelerator.is_local_main_process:
            report.say(
                "with members prepare adds no DDP wrapper; in place of model.module, write "
                "accelerator.unwrap_model(model)"
            )
        ranks.connect(self.patches)
        self.patches.set(ranks.world.board, "on_result", self._report_repeats)
        self.patches.set(
            accelerator, "on_main_process", accelerator.on_local_main_process
        )  # each machine saves
        for name in ("prepare", "prepare_model"):  # they would wrap the model in DDP
            ranks.keep_local(self.patches, accelerator, name)
        self.patches.before(accelerator.gradient_state, "_add_dataloader", self._begin_loader)
        self.patches.after(accelerator, "end_training", ranks.launched.disconnect().apply)
        self.patches.on_undo(ranks.launched.disconnect().apply)

    def shard_loaders(self) -> None:
        if self._ranks.world is None or self._accelerator._dataloaders:
            raise ValueError(
                "attach: call shard_loaders() before prepare, on the result of "
                "dance.attach(accelerator, members=dance.Members.per_machine())"
            )
        self._shards_loaders = True

    def _prepare_loader(
        self, original: Callable[..., Any], data_loader: Iterable[Any], *args: object, **kwargs: object
    ) -> object:
        """`batches` needs the whole loader, which it divides among the machines that are present."""
        if self._shards_loaders:
            shard = original(data_loader, *args, **kwargs)
            self._whole_loaders.setdefault(id(shard), data_loader)
            return shard
        if self._ranks.world is not None and self._ranks.world.size() > 1 and self.notices.is_first("whole"):
            report.say(
                f"a prepared loader is {self._ranks.world.size()} times as long as under DDP, and so is a "
                "loop that counts by its length. Each rank evaluates all examples, and Accelerate's gathers "
                "and sums then stay local until the next step. For the lengths and collectives of "
                "DDP, call attached.shard_loaders() before prepare"
            )
        with View().applied():
            loader = original(data_loader, *args, **kwargs)
        loader.rng_types = None  # it would take the random state of rank 0
        return loader

    def _begin_loader(self) -> None:
        """Results from a whole loader are complete, and a gather or a sum would repeat them."""
        self._ranks.is_local = not self._shards_loaders
        self._has_read_whole_loader = not (self._shards_loaders or self._settings.own_data)

    def _report_repeats(self, name: str, parts: Mapping[int, bytes]) -> None:
        """Only the script knows whether such a result is wrong: it may divide it by the number of ranks."""
        if not (self._has_read_whole_loader and name.startswith(("all_reduce SUM", "gather"))):
            return
        are_copies = len(parts) > 1 and len(set(parts.values())) == 1
        if not (self._ranks.is_local or are_copies) or is_called_by("accelerate.accelerator.check_trigger"):
            return
        collective = name.split()[0]
        if self.notices.is_first(collective):
            report.say(
                f"each rank has read a whole loader, so this {collective} counts any results of that loader "
                f"{self._ranks.launched.num_processes} times. To count each example once, call "
                "attached.shard_loaders() before prepare, or pass connect_ranks=False to dance.attach"
            )

    def _join_when_prepared(self) -> None:
        accelerator = self._accelerator
        self._ranks.keep_saving()
        if self._node is None and accelerator._models and accelerator._optimizers:
            self._start()
        elif self._node is not None and len(accelerator._optimizers) != self._num_optimizers:
            raise ValueError("attach: with members, pass all models and optimizers to one call of prepare")

    def _start(self) -> Node:
        """Returns the node, which the first call makes."""
        if self._node is not None:
            return self._node
        accelerator = self._accelerator
        if not accelerator._models or not accelerator._optimizers:
            raise ValueError(
                "attach: pass the model and its optimizer to accelerator.prepare before the loop"
            )
        models = nn.ModuleList(accelerator._models)
        self._num_optimizers = len(accelerator._optimizers)
        slot_length = accelerator.gradient_accumulation_steps
        node = self._node_type(self._settings, models, accelerator._optimizers, slot_length)
        self._adopt(node)
        return node

    def steps(self, total: int) -> Iterator[int]:
        for step in self._loop(total):
            yield step
            is_divided = self._settings.own_data or self._shards_loaders
            if self._accelerator.gradient_state.in_dataloader and not is_divided:
                self.notices.warn_once(
                    "with members a prepared loader is not divided, so nodes may train on equal batches; "
                    "loop over attached.batches(loader, steps), or pass own_data=True if their data differs"
                )

    def batches(self, loader: Iterable[Any], steps: int) -> Iterator[Any]:
        accelerator = self._accelerator
        node = self._start()
        if self._has_looped:
            raise ValueError("attach: a run has one loop over batches(); evaluate and save within it")
        whole_loader = self._whole_loaders.get(id(loader), loader)
        node.open_data(whole_loader, accelerator.dataloader_config.data_seed or 0)
        for _ in self._loop(steps):
            batches = node.read_batches()
            device = getattr(loader, "device", None)  # a prepared loader has one
            yield from batches if device is None else send_to_device(batches, device)

    def _loop(self, total: int) -> Iterator[int]:
        accelerator = self._accelerator
        node = self._start()
        if not self._has_looped:
            parts = [*accelerator._schedulers, *accelerator._custom_objects, accelerator.scaler]
            named_objects = {f"dance_{index}": part for index, part in enumerate(parts) if part is not None}
            node.run.register(**named_objects)
            self._has_looped = True
        while node.begin_step(total):
            accelerator.step = 0  # counts the batches that `accumulate` has seen
            self._ranks.is_local = False
            try:
                yield node.run.step
                node.catch_skipped_step()
            finally:
                node.end_step()

    def _backward(self, original: Callable[..., None], *args: object, **kwargs: object) -> None:
        if not self._has_looped:
            raise ValueError(
                "attach: with members the run drives the loop, or else this node would train alone; write "
                "`for batch in attached.batches(loader, steps):` or `for step in attached.steps(steps):`"
            )
        with nullcontext() if self._accelerator.sync_gradients else self._start().no_sync():
            original(*args, **kwargs)

    def _log(
        self, original: Callable[..., None], values: Mapping[str, object], *args: object, **kwargs: object
    ) -> None:
        if self._node is not None:
            takes_texts = all(tracker.name in report.TEXT_TRACKERS for tracker in self._accelerator.trackers)
            values = {**values, **self._node.make_log_entries(texts=takes_texts)}
        original(values, *args, **kwargs)

    def _save_state(
        self, original: Callable[..., Path], output_dir: str | None = None, *args: object, **kwargs: object
    ) -> Path:
        """Saves into this node's folder. The node file comes last, and so marks a complete checkpoint."""
        if output_dir is not None:
            output_dir = str(checkpoints.get_node_folder(output_dir, self._number))
        if not self._settings.members.machine.is_delegate:
            return Path(output_dir or self._accelerator.project_dir)
        if output_dir is not None:
            checkpoints.remove(output_dir)
        with View().applied():
            folder = original(output_dir, *args, **kwargs)
        node = self._start()
        node.write_checkpoint(folder)
        node.record_checkpoint()
        return folder

    def _before_load(self, _models: object, folder: str) -> None:
        self._loaded_folder = folder

    def _load_state(
        self, original: Callable[..., None], input_dir: str | None = None, *args: object, **kwargs: object
    ) -> None:
        """Loads the latest complete checkpoint that any node has saved for ``input_dir``."""
        if input_dir is not None:
            folder = Path(input_dir).expanduser()
            folders = [folder, *folder.glob(checkpoints.NODE_FOLDERS)]
            input_dir = str(checkpoints.find_latest(folders, self._number) or folder)
        random_state = torch.get_rng_state()
        with View().applied():
            original(input_dir, *args, **kwargs)
        if self._has_looped:  # as when the script returns to its best model
            return
        state = checkpoints.read(self._loaded_folder)
        if state is None:
            self.notices.warn_once(
                f"{self._loaded_folder} is incomplete, or not of a run with members, so the steps and the "
                "data begin at 0"
            )
            return
        self._start().load(state)
        is_saver = state["node"] == self._number and self._settings.members.machine.is_delegate
        if not is_saver and self._accelerator.num_processes > 1:  # or two ranks would draw equal noise
            torch.set_rng_state(random_state)
            torch.manual_seed(int(torch.randint(1 << 62, ())) + state["step"])
