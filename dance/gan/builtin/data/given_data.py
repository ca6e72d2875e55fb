"""Reads the data that a caller passes to `run`: one dataset to divide, or one dataset per D-Node.

With the partition "folders" each D-Node has its own dataset, under the key "node-1", "node-2" and so on. Node
0 may have images for evaluation, under the key "test".
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from dance.codecs.packet import derive_seed
from dance.data import ImageData, from_dataset
from dance.gan.builtin.config import RunConfig, under_torchrun
from dance.gan.builtin.data.node_data import (
    FOLDERS,
    Folders,
    check_labels,
    first_d_node,
    hide_private_metadata,
    make_image_fit,
)
from dance.gan.common.torch_defaults import seeded

_TEST = "test"


def read_user_data(config: RunConfig, data: Any) -> ImageData | Folders | None:
    """Reads the `data` of `run` into memory.

    With the partition "folders" it is a dict of datasets, or under torchrun this node's own dataset.
    Raises ValueError, with the remedy, for anything else.
    """
    if data is None or isinstance(data, Folders):
        return data
    if config.partition == FOLDERS:
        return _read_node_datasets(config, data)
    if _has_node_keys(data):
        raise ValueError('data: a dict of node-1, node-2 ... needs RunConfig(partition="folders")')
    return _read_dataset(config, data, "dataset")


def _read_node_datasets(config: RunConfig, data: Any) -> Folders:
    """Reads the datasets of this process's D-Nodes, and at node 0 the test images."""
    numbers_by_key = {f"node-{number}": number for number in range(1, config.d_nodes + 1)}
    local_keys = list(numbers_by_key)
    has_node_0 = True
    if under_torchrun() and not config.simulate and config.algorithm != "standalone":
        rank = int(os.environ["RANK"])
        has_node_0 = rank == 0
        rank_key = f"node-{rank - first_d_node(config) + 1}"
        is_d_node = rank_key in numbers_by_key
        local_keys = [rank_key] if is_d_node else []
        if not _has_node_keys(data):
            data = {rank_key: data} if is_d_node else {_TEST: data}

    valid_keys = {*numbers_by_key, _TEST}
    if not isinstance(data, Mapping) or not set(local_keys) <= data.keys() <= valid_keys:
        raise ValueError(
            f"partition folders: each of {config.d_nodes} D-Nodes needs its own data; pass "
            f'data={{"node-1": ..., "node-{config.d_nodes}": ...}}, optionally with "test", or divide one '
            'dataset by partition="iid"'
        )
    nodes = {numbers_by_key[key]: _read_and_check(config, data[key], key) for key in local_keys}
    test_data = None
    if has_node_0 and _TEST in data:
        test_data = _read_and_check(config, data[_TEST], _TEST)
    return Folders(nodes=nodes, public=test_data, from_datasets=True)


def _has_node_keys(data: object) -> bool:
    return isinstance(data, Mapping) and any(str(key).startswith("node-") for key in data)


def _read_and_check(config: RunConfig, data: Any, name: str) -> ImageData:
    images = _read_dataset(config, data, name)
    check_labels(images)
    return hide_private_metadata(config, images)


def _read_dataset(config: RunConfig, data: Any, name: str) -> ImageData:
    if isinstance(data, ImageData):
        return data
    # Random transforms draw the same in every process, and again when the run is resumed.
    with seeded(derive_seed(config.seed, 0, 0, "transforms", "data")):
        return from_dataset(data, name=name, fit=make_image_fit(config))
