"""`Placed`: groups the ranks of local SGD into sites, which train one model together or share fast links."""

from __future__ import annotations

import time
import warnings
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist

from dance.distributed.hierarchy import (
    GroupLike,
    Hierarchy,
    Sites,
    SitesOver,
    hierarchy_of,
    process_group,
    sites_of,
)
from dance.distributed.toolkit import GroupGather, check_same, gather_settings, group_and_state
from dance.distributed.torch_internals import PrefixStore, store_of
from dance.local_sgd import checks
from dance.local_sgd.model import TrackedModel

_PATIENCE_S = 20.0  # wait for the other ranks of a site, which have just built their DDP modules together
_MADE: Counter[Sites] = Counter()


class Placed:
    """A rank's model, and the groups that it sends in."""

    bytes_sent: int
    _model: TrackedModel
    _group: dist.ProcessGroup | None  # the ranks that average this rank's tensors

    # Defaults, also for pickles of earlier versions.
    _hierarchical = _sharded = False  # whether there are sites, and each of their ranks holds a shard
    _sites: GroupLike = None  # given as lists of ranks, or as the machines of a group
    _given: dist.ProcessGroup | None = None  # with sites: the caller's group, used for snapshots
    _has_ddp = False  # whether a DDP module was found, and accepted as a site or warned about
    _copied_nbytes = 0  # bytes that the constructor sent to copy tensors from rank 0

    def _begin(self, settings: Mapping[str, Any], group: GroupLike, *, hierarchical: bool) -> None:
        """Compares the settings of all ranks, finds their sites, and copies differing tensors from rank 0."""
        given, device = self._group, self._model.device
        sites, ranks = None, dist.get_process_group_ranks(group_and_state(given)[0])
        gather = GroupGather(given, device)
        own = {**settings, "site": own_site(self._model) if hierarchical else None}
        if len(ranks) > 1 and (everyone := gather_settings(own, gather)):
            self.bytes_sent += check_same("local_sgd", settings, given, device)
            sites, self._sharded = sites_of_models([each["site"] for each in everyone], ranks)
        self._has_ddp = sites is not None  # DDP within a site needs no warning
        if sites is not None and len(sites) == len(ranks) and not self._sharded and not all_take_part(sites):
            sites = None
        over = SitesOver(sites or sites_of(group), given)
        levels = hierarchy_of(over, device) if hierarchical else None
        if levels is not None and 1 < len(levels.sites) < levels.world:
            self._hierarchical, self._sites, self._given = True, over, given
            self._group = levels.lanes[levels.index] if self._sharded else self._everyone()
        self._model.check_shards(self._group)
        model, adds = self._model.tensors(), self._hierarchical and not self._sharded
        compared, self._copied_nbytes = model.synchronize(
            model.trained,
            model.frozen,
            model.buffers,
            group=self._sites if adds else self._group,
            hierarchical=adds,
        )
        self.bytes_sent += gather.bytes_sent + compared + self._copied_nbytes

    def _check_ddp(self, modules: Iterable[object], *, automatic: bool) -> None:
        if not self._has_ddp:
            ddp = checks.ddp_of(modules, self._model.trained.values())
            self._has_ddp = checks.check_ddp(ddp, self._group, automatic=automatic)

    def _share(self) -> float:
        """Returns the fraction of the model that the busiest rank sends."""
        levels = self._levels()
        return (
            1.0 if levels is None else -(-levels.num_lanes // min(map(len, levels.sites))) / levels.num_lanes
        )

    def _levels(self) -> Hierarchy | None:
        return hierarchy_of(self._sites, self._model.device) if self._hierarchical else None

    def _everyone(self) -> dist.ProcessGroup | None:
        """Returns the group of all ranks that send together."""
        return process_group(self._sites) if self._hierarchical else self._group

    def _senders(self) -> int:
        """Returns the number of sites, or else of ranks."""
        levels = self._levels()
        return dist.get_world_size(self._group) if levels is None else len(levels.sites)

    def _most(self, value: float) -> float:
        """Returns the largest ``value`` of all ranks."""
        gather = GroupGather(self._everyone(), self._model.device)
        most = float(gather(torch.tensor([value], dtype=torch.float64, device="cpu")).max())
        self.bytes_sent += gather.bytes_sent
        return most


def own_site(model: TrackedModel) -> dict[str, Any] | None:
    """Returns the ranks over which the model is sharded or wrapped in DDP, and which of the two it is."""
    meshes = {each.device_mesh for each in model.trained.values() if hasattr(each, "device_mesh")}
    if meshes:
        return {"ranks": max((each.mesh.flatten().tolist() for each in meshes), key=len), "sharded": True}
    modules = chain((each for _, each in model.modules()), checks.all_ddp_modules())  # the search is slow
    ddp = checks.ddp_of(modules, model.trained.values())
    return (
        None if ddp is None else {"ranks": dist.get_process_group_ranks(ddp.process_group), "sharded": False}
    )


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
    warnings.warn(
        f"local_sgd: not all ranks of the sites {sites} made a LocalSGD within {_PATIENCE_S:g} s, so each "
        "that did sends the whole model; make one at all ranks, or pass hierarchical=False",
        stacklevel=4,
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
