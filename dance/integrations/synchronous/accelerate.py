"""The adapter for `accelerate.Accelerator`."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.utils import DistributedType, send_to_device
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from dance.distributed.members import find_world
from dance.integrations import report
from dance.integrations.members import MainProcess, act_alone, update_state
from dance.integrations.patching import check_library
from dance.integrations.preparing import check_nothing_prepared
from dance.integrations.streams import divide_stream
from dance.integrations.synchronous import checkpoints
from dance.integrations.synchronous.attachment import SynchronousAttachment
from dance.integrations.synchronous.node import Node, Options
from dance.integrations.synchronous.ranks import Ranks
from dance.integrations.turns import Turns, follow_loaders

_REQUIRED_ATTRIBUTES = ("_models", "_optimizers", "_schedulers", "_dataloaders", "_custom_objects", "step")


def install(accelerator: Accelerator, options: Options) -> SynchronousAttachment:
    check_library("accelerate", accelerator, _REQUIRED_ATTRIBUTES)
    check_nothing_prepared(accelerator)
    if options.own_data and find_world() is not None:
        raise ValueError(
            "attach: after Members.per_machine() a prepared loader is a shard, despite own_data=True; pass "
            "Members.from_env()"
        )
    return _AcceleratorAttachment(accelerator, options)


class _AcceleratorAttachment(SynchronousAttachment):
    """Drives the script's loop. What the accelerator has prepared by then is the state of the run."""

    def __init__(self, accelerator: Accelerator, options: Options) -> None:
        super().__init__(options)
        self._accelerator = accelerator
        self._ranks = Ranks(accelerator, options.members)
        self._main_process = MainProcess(accelerator, options.members, self.patches)
        self._whole_loaders: dict[int, Iterable[Any]] = {}  # by the id of the prepared one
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
        self._ranks.leave_ddp_out(self.patches)
        self.patches.after(accelerator, "prepare", self._join_when_prepared)
        if self._ranks.world is None:
            self._take_turns()
        else:
            self._connect_ranks()

    def _connect_ranks(self) -> None:
        """Gives the script the ranks, the collectives and the loaders of DDP."""
        accelerator = self._accelerator
        self._ranks.connect(self.patches)
        self.patches.wrap(accelerator, "prepare_data_loader", self._shard_loader)
        self.patches.after(
            accelerator, "end_training", partial(update_state, distributed_type=DistributedType.NO)
        )

    def _shard_loader(
        self, original: Callable[..., Any], data_loader: DataLoader[Any], *args: object, **kwargs: object
    ) -> object:
        """`batches` needs the whole loader, which it divides among the machines that are present."""
        shard = original(data_loader, *args, **kwargs)
        if shard is data_loader:  # it was prepared before
            return shard
        self._whole_loaders[id(shard)] = data_loader
        world = self._ranks.world
        if world is not None and isinstance(data_loader.dataset, IterableDataset):
            divide_stream(shard, data_loader.dataset, world.rank(), world.size(), by_all=True)
        return shard

    def _take_turns(self) -> None:
        """A single process has whole loaders, over which a script may loop by itself within `steps`."""
        accelerator = self._accelerator
        turns = Turns(
            accelerator,
            self._settings.members,
            self.patches,
            own_data=self._settings.own_data,
            is_training=lambda: any(model.training for model in accelerator._models),
        )

        def add_loader(loader: Any) -> None:
            self._whole_loaders[id(loader)] = copy.copy(loader.base_dataloader)
            turns.add(loader)

        follow_loaders(accelerator, self.patches, add_loader)

    def _join_when_prepared(self) -> None:
        """Gives all ranks equal weights, before the script copies them."""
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
        node = Node(self._settings, models, accelerator._optimizers, accelerator.gradient_accumulation_steps)
        self._adopt(node)
        return node

    def steps(self, total: int) -> Iterator[int]:
        return self._loop(total)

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
        self._main_process.resign()
        try:
            while node.begin_step(total):
                accelerator.step = 0  # counts the batches that `accumulate` has seen
                try:
                    yield node.run.step
                    node.worker.average_missed()
                finally:
                    node.run.end_step()
        except GeneratorExit:  # the script has left its loop
            self._main_process.elect(node.final_nodes)
            raise
        self._main_process.elect(node.final_nodes)

    def _backward(self, original: Callable[..., None], *args: object, **kwargs: object) -> None:
        if not self._has_looped:
            raise ValueError(
                "attach: with members the run drives the loop, or else this node would train alone; write "
                "`for batch in attached.batches(loader, steps):` or `for step in attached.steps(steps):`"
            )
        with nullcontext() if self._accelerator.sync_gradients else self._start().run.no_sync():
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
        with act_alone():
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
        with act_alone():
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
        if not is_saver:  # or two ranks would draw equal noise
            torch.set_rng_state(random_state)
            torch.manual_seed(int(torch.randint(1 << 62, ())) + state["step"])
