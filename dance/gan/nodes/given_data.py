"""The data that a caller passes to `run`: one dataset to divide, or each D-Node's own."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from dance.codecs.packet import derive_seed
from dance.data import ImageData, from_dataset
from dance.gan.config import RunConfig, under_torchrun
from dance.gan.models.torch_defaults import seeded
from dance.gan.nodes.node_data import FOLDERS, Folders, as_declared, check_labels, first_d_node, fit_of

_TEST = "test"


def read_given(config: RunConfig, data: Any) -> ImageData | Folders | None:
    """Reads the `data` of `run` into memory.

    With the partition "folders" it is a dict like their layout, or under torchrun this node's own dataset.
    Raises ValueError, with the remedy, for anything else.
    """
    if data is None or isinstance(data, Folders):
        return data
    if config.partition != FOLDERS:
        if _is_layout(data):
            raise ValueError('data: a dict of node-1, node-2 ... needs RunConfig(partition="folders")')
        return _read(config, data, "dataset")
    names = {f"node-{number}": number for number in range(1, config.d_nodes + 1)}
    needed, is_hub = [*names], True
    if under_torchrun() and not config.simulate and not config.spec.pooled:
        rank = int(os.environ["RANK"])
        own = f"node-{rank - first_d_node(config) + 1}"
        needed, is_hub = [own] if own in names else [], rank == 0
        data = data if _is_layout(data) else {own if needed else _TEST: data}
    if not _is_layout(data, alone=True) or not {*needed} <= data.keys() <= {*names, _TEST}:
        raise ValueError(
            f"partition folders: each of {config.d_nodes} D-Nodes needs its own data; pass "
            f'data={{"node-1": ..., "node-{config.d_nodes}": ...}}, optionally with "test", or divide one '
            'dataset by partition="iid"'
        )
    found = {}
    for name in [*needed, *([_TEST] if is_hub and _TEST in data else [])]:
        check_labels(images := _read(config, data[name], name))
        found[name] = as_declared(config, images)
    return Folders(nodes={names[name]: found[name] for name in needed}, public=found.get(_TEST), given=True)


def _is_layout(data: Any, *, alone: bool = False) -> bool:
    """Returns whether this is a dict with the data of nodes. alone: or with only the test images."""
    keys = [*map(str, data)] if isinstance(data, Mapping) else []
    return any(key.startswith("node-") for key in keys) or (alone and keys == [_TEST])


def _read(config: RunConfig, data: Any, name: str) -> ImageData:
    if isinstance(data, ImageData):
        return data
    # Random transforms draw the same in every process, and again when the run is resumed.
    with seeded(derive_seed(config.seed, 0, 0, "transforms", "data")):
        return from_dataset(data, name=name, fit=fit_of(config))
