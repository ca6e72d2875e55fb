"""Divides the buckets of a step of "lowrank" among a few messages."""

from __future__ import annotations

from bisect import bisect

import torch

from dance.ddp.state import CompressionState
from dance.distributed.engine.group import get_state
from dance.lowrank.budget import Budget

# Messages of a step. More of them overlap better with the backward pass, and fewer fill a GPU better.
MAX_MESSAGES = 6
_MAX_DISTANT_MESSAGES = 4  # over NCCL, where each waits for the link's delay after the one before it
_LATE_MESSAGE_NUMEL = 1 << 22  # on a CPU; a small prompt part gains less by leaving early than its calls cost
_BUCKET_NUMEL = 1 << 23  # holds one of DDP's usual buckets


def announce_bucket(state: CompressionState, buffer: torch.Tensor, *, is_first: bool) -> None:
    """Tells the reducer that the backward pass has filled a bucket; the first one begins its step."""
    if is_first:
        state.choose_setting(state.codec, state.connect(), buffer.device)
        num_messages = _count_messages(state, buffer.device)
        state.low_rank.message_ends = list_message_ends(state.budget, num_messages)
    state.low_rank.rate.add_bucket(buffer.numel())


def list_message_ends(budget: Budget, num_messages: int) -> list[int]:
    """Returns after how many elements of a step each message but the last is full.

    The largest tensor is usually the embedding, whose gradient comes last. Nothing hides its time on the
    wire, so a message ends before its bucket.
    """
    ends = [budget.numel * number // num_messages for number in range(1, num_messages)]
    before_largest = budget.numel - budget.max_numel - min(_BUCKET_NUMEL, budget.numel // 16)
    index = bisect(ends, before_largest)
    if index < len(ends):
        ends[index] = before_largest
    return ends


def _count_messages(state: CompressionState, device: torch.device) -> int:
    if state.low_rank.rate.wait < 1.0 and device.type == "cpu":
        return min(MAX_MESSAGES, 1 + state.budget.numel // _LATE_MESSAGE_NUMEL)
    group_state = get_state(state.group)
    is_gloo = group_state.choose_backend(device).is_gloo  # there distant messages travel together
    return _MAX_DISTANT_MESSAGES if not is_gloo and group_state.is_distant else MAX_MESSAGES
