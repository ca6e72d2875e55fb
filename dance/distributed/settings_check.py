"""Comparison of settings that must be the same at all ranks.

Ranks send a digest, and the settings themselves only if the digests differ.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.distributed.connections import watch_connections
from dance.distributed.gloo.wire import RECEIVE_FRAMING_NBYTES, SEND_FRAMING_NBYTES

Gather = Callable[[torch.Tensor], torch.Tensor]
_CPU = torch.device("cpu")


def gather_settings(own: Mapping[str, Any], gather: Gather) -> list[dict[str, Any]] | None:
    """Returns the settings of all ranks (JSON values) in order of rank, or None if they are equal.

    ``gather`` returns the int64 vectors of all ranks, one per row.
    """
    text = json.dumps(own, sort_keys=True).encode()
    digest = int.from_bytes(hashlib.sha256(text).digest()[:7], "little")
    heads = gather(torch.tensor([digest, len(text)], dtype=torch.int64, device="cpu")).tolist()
    if all(head[0] == digest for head in heads):
        return None
    words = -(-max(head[1] for head in heads) // 8)
    rows = gather(torch.frombuffer(bytearray(text.ljust(8 * words)), dtype=torch.int64))
    return [json.loads(row.numpy().tobytes()) for row in rows]


def by_value(given: Sequence[Mapping[str, Any]], name: str, what: str) -> str | None:
    """Returns the values of a setting with their ranks, such as "0 at nodes 0, 1, 7 at node 2".

    None if they are equal. ``what`` is "rank" or "node".
    """
    ranks: dict[str, list[int]] = {}
    for rank, values in enumerate(given):
        value = values.get(name)
        if isinstance(value, list):
            value = " ".join(map(str, value)) or "none"
        ranks.setdefault("not given" if value is None else str(value), []).append(rank)
    if len(ranks) == 1:
        return None
    return ", ".join(
        f"{value} at {what}{'s' * (len(ids) > 1)} {', '.join(map(str, ids))}" for value, ids in ranks.items()
    )


def has_gloo(group: dist.ProcessGroup | None) -> bool:
    """Returns whether ``group`` moves CPU tensors."""
    return "cpu:gloo" in dist.get_backend_config(group)


def has_nccl(group: dist.ProcessGroup | None) -> bool:
    """Returns whether ``group`` moves CUDA tensors directly: by NCCL, or any backend but gloo."""
    backends = dist.get_backend_config(group)
    return "cuda:" in backends and "cuda:gloo" not in backends


class GroupGather:
    """The gather function of `gather_settings` for ``group``; counts what it sends.

    Without gloo it communicates on ``device``, or on the current GPU if that is the CPU.
    """

    def __init__(self, group: dist.ProcessGroup | None, device: torch.device) -> None:
        watch_connections(group)  # methods compare their settings before they copy a model
        self._group = group
        self._device = "cpu" if has_gloo(group) else "cuda" if device.type == "cpu" else device
        self.bytes_sent = 0

    def __call__(self, values: torch.Tensor) -> torch.Tensor:
        world = dist.get_world_size(self._group)
        rows = [torch.empty_like(values, device=self._device) for _ in range(world)]
        dist.all_gather(rows, values.to(self._device), group=self._group)
        self.bytes_sent += gather_nbytes(values.nbytes, world)
        return torch.stack(rows).to(values.device)


gather_over = GroupGather


def gather_nbytes(num_bytes: int, world: int) -> int:
    """Returns the bytes a rank sends in torch's all-gather of ``num_bytes``, a ring of two framed halves."""
    return (world - 1) * (num_bytes + 2 * (SEND_FRAMING_NBYTES + RECEIVE_FRAMING_NBYTES))


def check_same(
    caller: str, own: Mapping[str, Any], group: dist.ProcessGroup | None, device: torch.device = _CPU
) -> int:
    """Raises ValueError, at all ranks of ``group``, if a setting differs; returns the bytes sent.

    ``device`` is that of the model: a group without gloo needs this rank's GPU.
    """
    if dist.get_world_size(group) == 1:
        return 0
    gather = gather_over(group, device)
    given = gather_settings(own, gather) or []
    for name in own:
        if values := by_value(given, name, "rank"):
            raise ValueError(f"{caller}: ranks differ in {name}: {values}; pass the same at all ranks")
    return gather.bytes_sent


def common_seed(seed: int, group: dist.ProcessGroup | None, device: torch.device) -> int:
    """Returns the seed to use for tensors of ``device``: over NCCL that of the group's rank 0.

    Payloads have no header there, so receivers derive the seed of a packet from their own and its sender.
    """
    if device.type != "cuda" or not has_nccl(group):
        return seed
    given = gather_settings({"seed": int(seed)}, gather_over(group, device))
    return seed if given is None else int(given[0]["seed"])


def codec_in_words(codec: Any) -> str:
    """Returns a codec as text, or the class name of a policy, for `check_same`."""
    return str(codec) if isinstance(codec, (str, Codec)) else type(codec).__name__
