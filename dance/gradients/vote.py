"""`MaskVote`: lets the ranks of a process group agree on the gradients that a script masks.

A hook may exist at one rank only, such as that of a logger, and ordinary steps must cost no further message.
So a rank names its suspects in the store before it sends them. Once their mean has arrived, all ranks have
done so. A run with members carries the same vote in its rounds instead, since these must be repeatable.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from itertools import count
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from dance.distributed.groups.torch_internals import get_store

_VOTE_NUMBERS: WeakKeyDictionary[dist.ProcessGroup, Iterator[int]] = WeakKeyDictionary()


class MaskVote:
    """Has keys in the store that no other vote of ``group`` has. All its ranks make it."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._prefix = f"dance/masks/{next(_VOTE_NUMBERS.setdefault(group, count()))}"
        self._number = 0  # of the present vote
        self._suspects: dict[str, Sequence[str]] = {}  # by key

    def nominate(self, message_name: str, suspects: Sequence[str], group: dist.ProcessGroup | None) -> None:
        """Names this rank's ``suspects`` in a message, before that is sent."""
        key = f"{self._prefix}/{message_name}"
        own_key = f"{key}/{dist.get_rank()}"
        store = get_store(group)
        store.set(own_key, json.dumps([self._number, *suspects]))
        store.wait([own_key])  # `set` may return before the store has it
        self._suspects[key] = suspects

    def conclude(self, group: dist.ProcessGroup | None, device: torch.device) -> list[str]:
        """Returns the suspects of all ranks. All call it; one that has any first waits for its messages."""
        if self._suspects and device.type == "cuda":  # NCCL has only enqueued them
            torch.cuda.current_stream(device).synchronize()
        names = [name for key in self._suspects for name in self._find_unanimous(key, group)]
        self._suspects = {}
        self._number += 1
        return names

    def _find_unanimous(self, key: str, group: dist.ProcessGroup | None) -> list[str]:
        """A rank that has gone on to a later vote has found no such names, or it would be waiting."""
        store = get_store(group)
        rank_keys = [f"{key}/{rank}" for rank in dist.get_process_group_ranks(group)]
        if not store.check(rank_keys):
            return []
        rows = [json.loads(store.get(rank_key)) for rank_key in rank_keys]
        if any(row[0] != self._number for row in rows):
            return []
        return [name for name in self._suspects[key] if all(name in row for row in rows)]
