"""Finds and reads the images of this process: files, or the Datasets that a caller passes to `run`."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dance.base import slurm
from dance.codecs.packet import derive_seed
from dance.data import Fit, ImageData, from_dataset
from dance.data.common.folder_tree import node_folder
from dance.data.sets.in_memory import load_path
from dance.data.surveys import find_test_folder
from dance.gan.builtin.config import HUB, RunConfig, under_torchrun
from dance.gan.builtin.data.folders import TEST, Datasets
from dance.gan.builtin.data.label_history import LabelHistory
from dance.gan.common.torch_defaults import seeded

FOLDERS = "folders"  # the partition in which each D-Node brings its own images


def find_rank(config: RunConfig) -> int | None:
    """Returns the node of this process, or None if it reads the images of all."""
    is_rank = under_torchrun() and not config.simulate and config.num_nodes > 1
    return int(os.environ["RANK"]) if is_rank else None


def list_local_numbers(config: RunConfig) -> list[int]:
    """Returns the numbers of the D-Nodes whose images this process has."""
    rank = find_rank(config)
    return [number for number in range(1, config.d_nodes + 1) if rank in (None, number - 1 + config.has_hub)]


def make_image_fit(config: RunConfig) -> Fit:
    """Returns the size, channels and range that images of a folder are converted to."""
    pad = config.image_fit == "pad"
    return Fit(
        size=config.image_size, pad=pad, channels=config.image_channels, value_range=config.image_range
    )


def _count_local_d_nodes(config: RunConfig) -> int:
    rank = find_rank(config)
    if rank is None:
        return config.d_nodes
    task = slurm.find_task(int(os.environ["WORLD_SIZE"]))
    first_rank = rank - int(os.environ.get("LOCAL_RANK", "0"))
    local_ranks = range(first_rank, first_rank + int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
    ranks = task.machine_ranks if task is not None and task.rank == rank else local_ranks
    return sum(other != HUB or not config.has_hub for other in ranks)


def read_folders(config: RunConfig, history: LabelHistory) -> Datasets:
    """Reads the folders of this process's D-Nodes, and at the hub any test images."""
    root = Path(config.data)
    is_alone = _count_local_d_nodes(config) == 1
    folders = {number: node_folder(root, number, is_alone) for number in list_local_numbers(config)}
    if find_rank(config) in (None, HUB) and root.is_dir() and (test_folder := find_test_folder(root)):
        folders[TEST] = test_folder
    fit = make_image_fit(config)
    return {
        number: history.restore_reading(load_path(path, fit, history.had_labels), fit, lambda x: [x.labels])
        for number, path in folders.items()
    }


def read_user_data(config: RunConfig, data: Any) -> ImageData | Datasets | None:
    """Reads the `data` of `run` into memory.

    With the partition "folders" it is a dict of datasets, or under torchrun this node's own dataset.
    Raises ValueError, with the remedy, for anything else.
    """
    if data is None:
        return None
    is_dict = isinstance(data, Mapping) and any(str(key).startswith("node-") for key in data)
    if config.partition != FOLDERS:
        if is_dict:
            raise ValueError('data: a dict of node-1, node-2 ... needs RunConfig(partition="folders")')
        return _read_dataset(config, data, "dataset")
    keys = ["test", *(f"node-{number}" for number in range(1, config.d_nodes + 1))]
    numbers = list_local_numbers(config)
    if not is_dict and find_rank(config) is not None:
        data = {keys[max(numbers, default=TEST)]: data}
    if not isinstance(data, Mapping) or not {keys[number] for number in numbers} <= data.keys() <= set(keys):
        raise ValueError(
            f"partition folders: each of {config.d_nodes} D-Nodes needs its own data; pass "
            f'data={{"node-1": ..., "node-{config.d_nodes}": ...}}, optionally with "test", or divide one '
            'dataset by partition="iid"'
        )
    if find_rank(config) in (None, HUB) and keys[TEST] in data:
        numbers.append(TEST)
    return {number: _read_dataset(config, data[keys[number]], keys[number]) for number in numbers}


def _read_dataset(config: RunConfig, data: Any, name: str) -> ImageData:
    if isinstance(data, ImageData):
        return data
    # Random transforms draw the same in every process, and again when the run is resumed.
    with seeded(derive_seed(config.seed, 0, 0, "transforms", "data")):
        return from_dataset(data, name=name, fit=make_image_fit(config))
