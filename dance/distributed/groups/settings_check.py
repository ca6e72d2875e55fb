"""Comparison of settings that must be the same at all ranks.

Ranks send a digest, and the settings themselves only if the digests differ. These two messages must keep
their form in all releases, because ranks compare their versions through them. So the first comparison in
a program's group takes gloo's ring, with a hop for each rank; later ones go straight to all peers.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakSet

import torch
import torch.distributed as dist

import dance
from dance.codecs import Codec
from dance.distributed.groups.connections import watch_connections
from dance.distributed.groups.lifetime import is_interruptible
from dance.distributed.groups.store_logging import without_store_logging
from dance.distributed.groups.torch_internals import default_group, get_store
from dance.distributed.transports.gloo.wire import RECEIVE_FRAMING_NBYTES, SEND_FRAMING_NBYTES
from dance.errors import VersionError

Gather = Callable[[torch.Tensor], torch.Tensor]
_VERSION_KEY = "dance/version"
_CONFLICT_KEY = "dance/version/conflict"
_CPU = torch.device("cpu")
_MAX_RING_RANKS = 4  # so few hops cost little
_DIRECT_GROUPS: WeakSet[dist.ProcessGroup] = WeakSet()


def gather_settings(settings: Mapping[str, object], gather: Gather) -> list[dict[str, Any]] | None:
    """Returns the settings of all ranks (JSON values) in order of rank, or None if they are equal.

    ``gather`` returns the int64 vectors of all ranks, one per row. Raises VersionError if the ranks run
    different versions of dance.
    """
    settings_by_rank = gather_across_versions({**settings, _VERSION_KEY: dance.__version__}, gather)
    if settings_by_rank is not None:
        _pop_equal_versions(settings_by_rank)
    if isinstance(gather, GroupGather):
        gather.record_equal_versions()
    return settings_by_rank


def gather_first_problem(problem: str, gather: Gather) -> str:
    """Returns the first ``problem`` of all ranks that is not empty, with its rank; or else ""."""
    local_report = {"problem": problem}
    reports = gather_settings(local_report, gather) or [local_report]
    for rank, report in enumerate(reports):
        if report["problem"]:
            return f"rank {rank}: {report['problem']}"
    return ""


def _pop_equal_versions(settings_by_rank: Sequence[dict[str, Any]]) -> None:
    """Removes the version from the settings of each rank. Raises VersionError if they differ."""
    rows = [{_VERSION_KEY: settings.pop(_VERSION_KEY, None)} for settings in settings_by_rank]
    versions = describe_differences(rows, _VERSION_KEY, "rank")
    if versions is not None:
        raise make_version_error(versions, "rank")


def gather_across_versions(settings: Mapping[str, object], gather: Gather) -> list[dict[str, Any]] | None:
    """Like `gather_settings`, for a caller that compares the versions itself."""
    text = json.dumps(settings, sort_keys=True).encode()
    digest = int.from_bytes(hashlib.sha256(text).digest()[:7], "little")  # 7 bytes fit into an int64
    header = torch.tensor([digest, len(text)], dtype=torch.int64, device="cpu")
    digests, lengths = gather(header).T.tolist()
    if set(digests) == {digest}:
        return None
    padded_text = text.ljust(8 * math.ceil(max(lengths) / 8))
    rows = gather(torch.frombuffer(bytearray(padded_text), dtype=torch.int64))
    return [json.loads(row.numpy().tobytes()) for row in rows]


@without_store_logging()
def check_version_in_store(group: dist.ProcessGroup) -> None:
    """Raises VersionError if the first rank that has called this runs another version. It waits for none."""
    if group.size() == 1:
        return
    entry = f"{dance.__version__} at rank {group.rank()}"
    try:
        first_entry = get_store(group).compare_set(_VERSION_KEY, "", entry).decode()
    except (RuntimeError, KeyError):  # collectives also work in a group whose store is gone
        return
    first_version, _, _ = first_entry.partition(" ")
    if first_version != dance.__version__:
        versions = f"{first_entry}, {entry}"
        with suppress(RuntimeError):
            get_store(group).compare_set(_CONFLICT_KEY, "", versions)
        raise make_version_error(versions, "rank")


@without_store_logging()
def check_version_conflict(group: dist.ProcessGroup) -> None:
    """Raises the VersionError that `check_version_in_store` has raised at any other rank."""
    with suppress(RuntimeError, KeyError):  # the store may have ended with that rank
        if versions := get_store(group).compare_set(_CONFLICT_KEY, "", ""):
            raise make_version_error(versions.decode(), "rank")


def make_version_error(versions: str, noun: str) -> VersionError:
    """Returns the error for ``versions``, a text like that of `describe_differences`."""
    return VersionError(
        f"{noun}s run different versions of dance: {versions}; upgrade so that all have the same one"
    )


def describe_differences(
    settings_by_rank: Sequence[Mapping[str, object]], name: str, noun: str
) -> str | None:
    """Returns the values of a setting with their ranks, such as "0 at nodes 0, 1, 7 at node 2".

    None if they are equal. ``noun`` is "rank" or "node".
    """
    ranks_by_value: dict[str, list[str]] = {}
    for rank, settings in enumerate(settings_by_rank):
        value = settings.get(name)
        if value is None:
            value = "not given"
        elif isinstance(value, list):
            value = " ".join(map(str, value)) or "none"
        ranks_by_value.setdefault(str(value), []).append(str(rank))
    if len(ranks_by_value) == 1:
        return None
    phrases = []
    for value, ranks in ranks_by_value.items():
        plural = "s" if len(ranks) > 1 else ""
        phrases.append(f"{value} at {noun}{plural} {', '.join(ranks)}")
    return ", ".join(phrases)


def has_gloo(group: dist.ProcessGroup | None) -> bool:
    """Returns whether ``group`` moves CPU tensors."""
    return "cpu:gloo" in dist.get_backend_config(group)


def has_nccl(group: dist.ProcessGroup | None) -> bool:
    """Returns whether ``group`` moves CUDA tensors directly: by NCCL, or any backend but gloo."""
    backends = dist.get_backend_config(group)
    return "cuda:" in backends and "cuda:gloo" not in backends


def uses_nccl(group: dist.ProcessGroup | None, device: torch.device) -> bool:
    """Returns whether tensors of ``device`` reach other ranks of ``group`` over NCCL."""
    return device.type == "cuda" and has_nccl(group) and dist.get_world_size(group) > 1


class GroupGather:
    """The gather function of `gather_settings` for ``group``; counts what it sends.

    Without gloo it communicates on ``device``, or on the current GPU if that is the CPU.
    """

    def __init__(self, group: dist.ProcessGroup | None, device: torch.device) -> None:
        # Start to tune and measure the group's TCP connections now, ahead of the first copy of a model.
        watch_connections(group)
        self._group = group
        if has_gloo(group):
            self._device = _CPU
        elif device.type == "cpu":
            self._device = torch.device("cuda")
        else:
            self._device = device
        self.bytes_sent = 0

    def __call__(self, values: torch.Tensor) -> torch.Tensor:
        world = dist.get_world_size(self._group)
        group = self._group or default_group()
        if is_interruptible(group) or group in _DIRECT_GROUPS:  # whose versions are known to be equal
            self.bytes_sent += (world - 1) * (values.nbytes + SEND_FRAMING_NBYTES + RECEIVE_FRAMING_NBYTES)
            return gather_directly(group, values)
        rows = [torch.empty_like(values, device=self._device) for _ in range(world)]
        dist.all_gather(rows, values.to(self._device), group=self._group)
        self.bytes_sent += gather_nbytes(values.nbytes, world)
        return torch.stack(rows).to(values.device)

    def record_equal_versions(self) -> None:
        """Lets later gathers of the group avoid the ring. All ranks call it together."""
        group = self._group or default_group()
        if group.size() > _MAX_RING_RANKS and has_gloo(group):
            _DIRECT_GROUPS.add(group)


def gather_directly(group: dist.ProcessGroup, values: torch.Tensor) -> torch.Tensor:
    """Returns the ``values`` of all ranks of a gloo group, stacked, after one round trip."""
    copies = torch.stack([values.cpu()] * group.size())
    rows = torch.empty_like(copies)
    dist.all_to_all_single(rows, copies, group=group)
    return rows.to(values.device)


def wait_for_ranks(group: dist.ProcessGroup) -> None:
    """A barrier of a gloo group that takes one round trip."""
    gather_directly(group, torch.zeros(1, dtype=torch.int64, device="cpu"))


def gather_nbytes(num_bytes: int, world: int) -> int:
    """Returns the bytes a rank sends in torch's all-gather of ``num_bytes``.

    In each step of its ring, gloo sends two halves and requests two, all with some bytes of framing.
    """
    return (world - 1) * (num_bytes + 2 * (SEND_FRAMING_NBYTES + RECEIVE_FRAMING_NBYTES))


def check_same(
    caller: str, settings: Mapping[str, object], group: dist.ProcessGroup | None, device: torch.device = _CPU
) -> int:
    """Raises ValueError, at all ranks of ``group``, if a setting differs; returns the bytes sent.

    ``device`` is that of the model: a group without gloo needs this rank's GPU.
    """
    if dist.get_world_size(group) == 1:
        return 0
    gather = GroupGather(group, device)
    settings_by_rank = gather_settings(settings, gather) or []
    for name in settings:
        if values := describe_differences(settings_by_rank, name, "rank"):
            raise ValueError(f"{caller}: ranks differ in {name}: {values}; pass the same at all ranks")
    return gather.bytes_sent


def common_seed(seed: int, group: dist.ProcessGroup | None, device: torch.device) -> int:
    """Returns the seed to use for tensors of ``device``: over NCCL that of the group's rank 0.

    Payloads have no header there, so receivers derive the seed of a packet from their own and its sender.
    """
    if device.type != "cuda" or not has_nccl(group):
        return seed
    settings_by_rank = gather_settings({"seed": int(seed)}, GroupGather(group, device))
    return seed if settings_by_rank is None else int(settings_by_rank[0]["seed"])


def describe_codec(codec: object) -> str:
    """Returns a codec as text, or the class name of a policy, for `check_same`."""
    return str(codec) if isinstance(codec, (str, Codec)) else type(codec).__name__
