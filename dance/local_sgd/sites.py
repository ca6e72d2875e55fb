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

from dance.distributed.devices.device_packets import coding_device
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.groups.settings_check import GroupGather, check_same, gather_settings
from dance.distributed.groups.torch_internals import PrefixStore, all_ddp_modules, count_groups, get_store
from dance.distributed.transports.hierarchy import GroupLike, Sites, process_group
from dance.local_sgd.model import TrackedModel
from dance.local_sgd.placement import Placement
from dance.local_sgd.shards import check_shards

_PATIENCE_S = 20.0  # wait for the other ranks of a site, which have just built their DDP modules together
_NUM_MEETINGS: Counter[Sites] = Counter()  # calls of `_check_all_take_part`, each of which needs new keys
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
    if sites is not None and not placement.sharded and len(sites) == len(ranks):
        _check_all_take_part(sites)
    if hierarchical:
        # Without sites of the models, it takes the rows of a mesh given as `group`, or torchrun's machines.
        placement.divide(group if sites is None else sites)
    check_shards(model, placement.group)  # ranks that average together must hold the same shard
    _copy_from_first_rank(placement)
    return placement, sites is not None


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
    ddp = _find_ddp(model, with_frozen=count_groups() > 1)
    if ddp is not None:
        return _ModelSite(ranks=dist.get_process_group_ranks(ddp.process_group), sharded=False)
    return None


def find_model_groups(model: TrackedModel) -> list[dist.ProcessGroup]:
    """Returns the groups in which the model communicates during a step."""
    mesh = _find_largest_mesh(model)
    if mesh is not None:
        groups = mesh.get_all_groups()
    else:
        ddp = _find_ddp(model, with_frozen=count_groups() > 1)
        groups = [] if ddp is None else [ddp.process_group]
    return [group for group in groups if group.size() > 1]


def _find_largest_mesh(model: TrackedModel) -> DeviceMesh | None:
    """Returns the largest mesh of the trained parameters; None if none is a DTensor."""
    meshes = [weight.device_mesh for weight in model.trained.values() if hasattr(weight, "device_mesh")]
    return max(meshes, key=DeviceMesh.size, default=None)


def _find_ddp(model: TrackedModel, *, with_frozen: bool) -> DistributedDataParallel | None:
    """Returns the DDP module that reduces the model's gradients: one within it, or else one around it.

    ``with_frozen`` also searches what `gc.freeze` has hidden. Only DDP in a subgroup can form a site.
    """
    param_ids = {id(param) for param in model.trained.values()}
    # The chain is lazy, so the slow search for all DDP modules of the process runs only if it is needed.
    for module in chain((module for _, module in model.modules()), all_ddp_modules(with_frozen=with_frozen)):
        if not isinstance(module, DistributedDataParallel) or "forward" in vars(module):
            continue  # a forward set on the instance bypasses DDP
        reduces_grads = getattr(module, "require_forward_param_sync", False)  # False after no_sync
        if reduces_grads and any(id(param) in param_ids for param in module.parameters()):
            return module
    return None


def check_replicas(placement: Placement, *, is_tuned: bool) -> None:
    """Raises ValueError if a DDP module whose ranks form no site conflicts with local SGD."""
    ddp = _find_ddp(placement.model, with_frozen=False)
    if ddp is None:
        return
    replicas = set(dist.get_process_group_ranks(ddp.process_group)) - {dist.get_rank()}
    peers = set(dist.get_process_group_ranks(placement.group or dist.group.WORLD)) - {dist.get_rank()}
    if peers and peers <= replicas:
        raise ValueError(
            "local_sgd: DistributedDataParallel sends all gradients between the same ranks in every step; do "
            "not wrap the model, or with a trainer call dance.integrations.attach(trainer, every=...)"
        )
    if is_tuned and replicas and replicas.isdisjoint(peers):
        raise ValueError(
            "local_sgd: with every='auto' each DDP replica would choose its own interval, and they would "
            "drift apart; make LocalSGD after wrapping the model, and leave hierarchical=True"
        )


def _check_all_take_part(sites: Sites) -> None:
    """Raises ValueError unless all ranks of ``sites`` make a `LocalSGD`, for whose groups they are needed."""
    _NUM_MEETINGS[sites] += 1
    store = PrefixStore(f"dance/local_sgd/{sites}/{_NUM_MEETINGS[sites]}", get_store())
    store.set(str(dist.get_rank()), "")
    keys = [str(rank) for rank in chain(*sites)]
    deadline_s = time.monotonic() + _PATIENCE_S
    while not store.check(keys):
        if time.monotonic() > deadline_s:
            raise ValueError(
                f"local_sgd: not all ranks of the sites {sites} made a LocalSGD within {_PATIENCE_S:g} s; "
                "make one at all ranks, or pass hierarchical=False"
            )
        time.sleep(_POLL_S)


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
