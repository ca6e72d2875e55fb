"""Checkpoints that lack the states of some ranks: which to prefer, and who continues which state."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence

from dance.base.packing import unpack
from dance.elastic.files import Manifest, StateFile
from dance.elastic.shards import has_all_shards


def compute_priority(manifests: Sequence[Manifest]) -> tuple[bool, int, bool, int]:
    """Returns a key that is largest for the checkpoint to resume: the newest, and of one step the fullest.

    Interrupted saves rank last: `save` has not returned, and the checkpoint before resumes bit-exactly.
    """
    has_all_ranks = is_complete(manifests)
    is_confirmed = not all(manifest["pending"] for manifest in manifests)
    return has_all_ranks or is_confirmed, manifests[0]["step"], has_all_ranks, len(manifests)


def is_complete(manifests: Sequence[Manifest]) -> bool:
    """Returns whether a checkpoint has the manifests of all ranks that the run had."""
    return len(manifests) == manifests[0]["world"]


def choose_manifest(manifests: Sequence[Manifest], rank: int, world: int) -> Manifest:
    """Returns the manifest that ``rank`` continues: its own, or else those of the former ranks in turn."""
    for manifest in manifests:
        if manifest["rank"] == rank and manifest["world"] == world:
            return manifest
    return manifests[rank % len(manifests)]


def lacks_shards(
    manifests: Sequence[Manifest], names: Sequence[str], contents: Mapping[StateFile, bytearray]
) -> bool:
    """Returns whether a missing rank had shards of the parts ``names`` that no other has saved."""
    if is_complete(manifests) or not all(manifest["sharded"] for manifest in manifests):
        return False
    for name in names:
        states = [unpack(contents[StateFile(name, manifest["files"][name])]) for manifest in manifests]
        if not has_all_shards(states):
            return True
    return False


def warn_of_gaps(manifests: Sequence[Manifest]) -> None:
    """Warns the caller of `resume` of the ranks that a checkpoint lacks."""
    step = manifests[0]["step"]
    saved_ranks = {manifest["rank"] for manifest in manifests}
    lost_ranks = [str(rank) for rank in range(manifests[0]["world"]) if rank not in saved_ranks]
    if lost_ranks:
        distinct_names = ", ".join(manifests[0]["distinct"])
        loss = f" and its own {distinct_names}" if distinct_names else ""
        warnings.warn(
            f"Checkpoints: the state of rank {', '.join(lost_ranks)} after step {step} is on no machine "
            f"here; resuming from the states of the others, without its residuals{loss}. To resume an "
            "earlier step instead, move the later ones out of all folders",
            stacklevel=4,
        )
