"""Finds the sites of local SGD: the ranks over which one model is sharded or wrapped in DDP."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any

import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parallel import DistributedDataParallel

from dance.distributed.group import group_and_state
from dance.distributed.hierarchy import GroupLike, Sites, process_group
from dance.distributed.settings_check import GroupGather, check_same, gather_settings
from dance.distributed.torch_internals import PrefixStore, all_ddp_modules, store_of
from dance.local_sgd import checks
from dance.local_sgd.model import TrackedModel
from dance.local_sgd.placement import Placement
from dance.local_sgd.shards import check_shards
from dance.local_sgd.warning import warn

_PATIENCE_S = 20.0  # wait for the other ranks of a site, which have just built their DDP modules together
_MADE: Counter[Sites] = Counter()


def place(
    model: TrackedModel, settings: Mapping[str, Any], group: GroupLike, *, hierarchical: bool
) -> tuple[Placement, bool]:
    """Compares the settings of all ranks, finds their sites, and copies differing tensors from rank 0.

    Returns the placement of this rank, and whether the models form sites.
    """
    given, device = process_group(group), model.device
    placement, sites = Placement(model=model, group=given), None
    ranks, gather = dist.get_process_group_ranks(group_and_state(given)[0]), GroupGather(given, device)
    own = {**settings, "site": own_site(model) if hierarchical else None}
    if len(ranks) > 1 and (everyone := gather_settings(own, gather)):
        placement.bytes_sent += check_same("local_sgd", settings, given, device)
        sites, placement.sharded = sites_of_models([each["site"] for each in everyone], ranks)
    found = sites is not None
    if sites is not None and len(sites) == len(ranks) and not placement.sharded and not all_take_part(sites):
        sites = None
    if hierarchical:
        placement.divide(sites or group)
    check_shards(model, placement.group)
    tensors, adds = model.tensors(), placement.sites is not None and not placement.sharded
    compared, placement.copied_nbytes = tensors.synchronize(
        tensors.trained,
        tensors.frozen,
        tensors.buffers,
        group=placement.sites if adds else placement.group,
        hierarchical=adds,
    )
    placement.bytes_sent += gather.bytes_sent + compared + placement.copied_nbytes
    return placement, found


def own_site(model: TrackedModel) -> dict[str, Any] | None:
    """Returns the ranks over which the model is sharded or wrapped in DDP, and which of the two it is."""
    mesh = _find_largest_mesh(model)
    if mesh is not None:
        return {"ranks": mesh.mesh.flatten().tolist(), "sharded": True}
    ddp = _find_ddp(model)
    return (
        None if ddp is None else {"ranks": dist.get_process_group_ranks(ddp.process_group), "sharded": False}
    )


def groups_of_model(model: TrackedModel) -> list[dist.ProcessGroup]:
    """Returns the groups in which the model communicates during a step."""
    groups = []
    if (mesh := _find_largest_mesh(model)) is not None:
        groups = mesh.get_all_groups()
    elif (ddp := _find_ddp(model)) is not None:
        groups = [ddp.process_group]
    return [group for group in groups if group.size() > 1]


def _find_largest_mesh(model: TrackedModel) -> DeviceMesh | None:
    meshes = [weight.device_mesh for weight in model.trained.values() if hasattr(weight, "device_mesh")]
    return max(meshes, key=DeviceMesh.size, default=None)


def _find_ddp(model: TrackedModel) -> DistributedDataParallel | None:
    modules = chain((module for _, module in model.modules()), all_ddp_modules())  # the search is slow
    return checks.ddp_of(modules, model.trained.values())


def all_take_part(sites: Sites) -> bool:
    """Returns whether all ranks of ``sites`` make a `LocalSGD`, and warns if not; all get the same answer.

    A program may average at one rank of each site only, and copy the result within the site by itself.
    """
    _MADE[sites] += 1
    store = PrefixStore(f"dance/local_sgd/{sites}/{_MADE[sites]}", store_of())
    store.set(str(dist.get_rank()), "")
    keys, end_s = [str(rank) for rank in chain(*sites)], time.monotonic() + _PATIENCE_S
    while not (found := store.check(keys)) and not store.check(["all"]) and time.monotonic() < end_s:
        time.sleep(0.02)
    if store.compare_set("all", "", str(found)) == b"True":
        return True
    warn(
        f"not all ranks of the sites {sites} made a LocalSGD within {_PATIENCE_S:g} s, so each "
        "that did sends the whole model; make one at all ranks, or pass hierarchical=False"
    )
    return False


def sites_of_models(
    given: Sequence[dict[str, Any] | None], ranks: Sequence[int]
) -> tuple[Sites | None, bool]:
    """Returns the sites formed by the `own_site` of each global rank, and whether they are sharded.

    Returns None unless ``ranks`` are all ranks of the sites or one of each, and some site has several.
    """
    sites = tuple(
        sorted({tuple(each["ranks"]) if each else (rank,) for each, rank in zip(given, ranks, strict=True)})
    )
    everyone, sharded = [*chain(*sites)], any(each and each["sharded"] for each in given)
    fits = len({*everyone}) == len(everyone) and len(ranks) in (len(everyone), len(sites))
    if not fits or not 1 < len(sites) < len(everyone):
        return None, False
    if sharded and len({*map(len, sites)}) > 1:
        raise ValueError(
            f"local_sgd: the model is sharded over sites of unequal size, {sites}, so no ranks hold the same "
            "shard; shard it over equally many ranks at each site, or use DistributedDataParallel there"
        )
    return sites, sharded
