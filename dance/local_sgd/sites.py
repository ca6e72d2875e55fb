"""Finds the model groups of the ranks, and makes them the sites of local SGD.

Each site then sends one model's bytes to the others, divided among its ranks.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import TypedDict

import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parallel import DistributedDataParallel

from dance.distributed.device_packets import coding_device
from dance.distributed.group import get_group_and_state
from dance.distributed.hierarchy import GroupLike, Sites, process_group
from dance.distributed.settings_check import GroupGather, check_same, gather_settings
from dance.distributed.torch_internals import PrefixStore, all_ddp_modules, count_groups, get_store
from dance.local_sgd import checks
from dance.local_sgd.model import TrackedModel
from dance.local_sgd.placement import Placement
from dance.local_sgd.shards import check_shards
from dance.local_sgd.warning import warn

_PATIENCE_S = 20.0  # wait for the other ranks of a site, which have just built their DDP modules together
_NUM_MEETINGS: Counter[Sites] = Counter()  # calls of `_all_take_part`, each of which needs new keys
_POLL_S = 0.02


class _ModelSite(TypedDict):
    """The global ranks that train one model together, by sharding it or else by DDP."""

    ranks: list[int]
    sharded: bool


def find_placement(
    model: TrackedModel, settings: Mapping[str, object], group: GroupLike, *, hierarchical: bool
) -> tuple[Placement, bool]:
    """Compares the settings of all ranks, finds their sites, and copies differing tensors from rank 0.

    Returns the placement of this rank, and whether the models form sites.
    """
    torch_group = process_group(group)
    placement = Placement(model=model, group=torch_group, user_group=torch_group)
    resolved_group, _ = get_group_and_state(torch_group)
    ranks = dist.get_process_group_ranks(resolved_group)
    gather = GroupGather(torch_group, model.device)
    site = _find_model_site(model) if hierarchical else None
    encodes_on_gpu = coding_device(model.device).type == "cuda"
    reports = None  # stays None if those of all ranks are equal
    if len(ranks) > 1:
        reports = gather_settings({**settings, "site": site, "gpu": int(encodes_on_gpu)}, gather)
    placement.bytes_sent += gather.bytes_sent
    placement.all_on_gpus = encodes_on_gpu

    sites = None
    if reports:
        placement.all_on_gpus = all(report["gpu"] for report in reports)
        placement.bytes_sent += check_same("local_sgd", settings, torch_group, model.device)
        sites, placement.sharded = _join_sites([report["site"] for report in reports], ranks)
    models_form_sites = sites is not None
    if sites is not None and not placement.sharded:
        has_one_rank_per_site = len(sites) == len(ranks)
        if has_one_rank_per_site and not _all_take_part(sites):
            sites = None
    if hierarchical:
        # Without sites of the models, it takes the rows of a mesh given as `group`, or torchrun's machines.
        placement.divide(group if sites is None else sites)
    check_shards(model, placement.group)  # ranks that average together must hold the same shard
    _copy_from_first_rank(placement)
    return placement, models_form_sites


def _copy_from_first_rank(placement: Placement) -> None:
    """Gives all ranks the parameters and buffers of the first, and counts the bytes."""
    tensors = placement.model.tensors()
    has_two_levels = placement.sites is not None and not placement.sharded
    compared_nbytes, placement.copied_nbytes = tensors.synchronize(
        tensors.trained,
        tensors.frozen,
        tensors.buffers,
        group=placement.sites if has_two_levels else placement.group,
        hierarchical=has_two_levels,
    )
    placement.bytes_sent += compared_nbytes + placement.copied_nbytes


def _find_model_site(model: TrackedModel) -> _ModelSite | None:
    """Returns the ranks that train ``model`` with this one; None if it is neither sharded nor in DDP."""
    mesh = _find_largest_mesh(model)
    if mesh is not None:
        return _ModelSite(ranks=mesh.mesh.flatten().tolist(), sharded=True)
    ddp = _find_ddp(model)
    if ddp is not None:
        return _ModelSite(ranks=dist.get_process_group_ranks(ddp.process_group), sharded=False)
    return None


def find_model_groups(model: TrackedModel) -> list[dist.ProcessGroup]:
    """Returns the groups in which the model communicates during a step."""
    mesh = _find_largest_mesh(model)
    if mesh is not None:
        groups = mesh.get_all_groups()
    else:
        ddp = _find_ddp(model)
        groups = [] if ddp is None else [ddp.process_group]
    return [group for group in groups if group.size() > 1]


def _find_largest_mesh(model: TrackedModel) -> DeviceMesh | None:
    """Returns the largest mesh of the trained parameters; None if none is a DTensor."""
    meshes = [weight.device_mesh for weight in model.trained.values() if hasattr(weight, "device_mesh")]
    return max(meshes, key=DeviceMesh.size, default=None)


def _find_ddp(model: TrackedModel) -> DistributedDataParallel | None:
    """Returns the DDP module that reduces the model's gradients: one within it, or else one around it."""
    # The chain is lazy, so the slow search for all DDP modules of the process runs only if it is needed.
    has_subgroups = count_groups() > 1  # without one, DDP forms no site
    modules = chain((module for _, module in model.modules()), all_ddp_modules(with_frozen=has_subgroups))
    return checks.find_ddp(modules, model.trained.values())


def _all_take_part(sites: Sites) -> bool:
    """Returns whether all ranks of ``sites`` make a `LocalSGD`, and warns if not; all get the same answer.

    A program may average at one rank of each site only, and copy the result within the site by itself.
    """
    _NUM_MEETINGS[sites] += 1
    store = PrefixStore(f"dance/local_sgd/{sites}/{_NUM_MEETINGS[sites]}", get_store())
    store.set(str(dist.get_rank()), "")
    keys = [str(rank) for rank in chain(*sites)]
    deadline_s = time.monotonic() + _PATIENCE_S
    while not store.check(keys) and not store.check(["all"]) and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)
    verdict = store.compare_set("all", "", str(store.check(keys)))  # the first rank here decides for all
    if verdict == b"True":
        return True
    warn(
        f"not all ranks of the sites {sites} made a LocalSGD within {_PATIENCE_S:g} s, so each "
        "that did sends the whole model; make one at all ranks, or pass hierarchical=False"
    )
    return False


def _join_sites(model_sites: Sequence[_ModelSite | None], ranks: Sequence[int]) -> tuple[Sites | None, bool]:
    """Returns the sites that the global ``ranks`` have reported, and whether they are sharded.

    Returns None unless ``ranks`` are all ranks of the sites or one of each, and some site has several.
    """
    distinct_sites: set[tuple[int, ...]] = set()
    sharded = False
    for rank, site in zip(ranks, model_sites, strict=True):
        if site is None:
            distinct_sites.add((rank,))
        else:
            distinct_sites.add(tuple(site["ranks"]))
            sharded = sharded or site["sharded"]
    sites = tuple(sorted(distinct_sites))
    all_ranks = list(chain(*sites))
    are_disjoint = len(set(all_ranks)) == len(all_ranks)
    fits_group = len(ranks) in (len(all_ranks), len(sites))
    if not are_disjoint or not fits_group or not 1 < len(sites) < len(all_ranks):
        return None, False
    if sharded and len({len(site_ranks) for site_ranks in sites}) > 1:
        raise ValueError(
            f"local_sgd: the model is sharded over sites of unequal size, {sites}, so no ranks hold the same "
            "shard; shard it over equally many ranks at each site, or use DistributedDataParallel there"
        )
    return sites, sharded
