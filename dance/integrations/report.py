"""The output of a run: statistics for the trainer's log, and a line at its start and end."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

import torch

from dance.base import slurm
from dance.base.snapshot import rank_and_world
from dance.base.transcript import announce
from dance.base.write_text import format_bytes
from dance.ddp import CompressionState
from dance.distributed.groups.settings_check import describe_codec
from dance.fsdp import Compression
from dance.integrations.options import RECOMMENDED
from dance.integrations.patching import warn
from dance.local_sgd import LocalSGD
from dance.lowrank.settings import LowRankCodec, may_be_late

State = LocalSGD | CompressionState | Compression  # of local SGD, DDP and FSDP

_LOG = logging.getLogger("dance.integrations")
TEXT_TRACKERS = ("tensorboard", "wandb")  # trackers that log strings without a warning
_LOGGED_FIGURES = (
    "bytes_sent",
    "ddp_bytes",
    "compute_s",
    "wait_s",
    "speedup",
    "progress",
    "codec",
    "bits",
    "wait",
    "link_mbps",
    "link_is_lower_bound",
    "round_trip_s",
    "packet_loss",
    "drift",
    "every",
    "delay",
    "extra_steps",
)


def say(text: str) -> None:
    """Logs a line, which is visible unless the level of the logger "dance.integrations" is set higher."""
    announce(_LOG, text)


class Notices:
    """A run's warnings and lines. Lines appear at the first rank of each machine, or ``at_every_rank``."""

    def __init__(self, *, at_every_rank: bool) -> None:
        self._at_every_rank = at_every_rank
        self._topics: set[str] = set()

    def say(self, text: str) -> None:
        """Shows a line, if this rank is one that shows them."""
        rank, world = rank_and_world()
        if self._at_every_rank or slurm.get_local_rank(rank, world) == 0:
            say(text)

    def is_first(self, topic: str) -> bool:
        """Notes ``topic``, and returns whether it is new."""
        is_new = topic not in self._topics
        self._topics.add(topic)
        return is_new

    def warn_once(self, text: str) -> None:
        if self.is_first(text):
            warn(text)


def collect_figures(state: State) -> dict[str, Any]:
    """Returns the known figures of one model's state.

    "ddp_bytes" is what uncompressed DDP or FSDP would have sent in place of "bytes_sent".
    """
    figures: dict[str, Any]
    if isinstance(state, LocalSGD):
        figures = state.stats()
    else:
        figures = {"codec": state.describe_codec(), **state.read_figures()}
        totals = state.stats()
        figures["bytes_sent"] = int(totals["bytes_sent"])
        figures["ddp_bytes"] = int(totals["raw_bytes"])
    return {name: value for name, value in figures.items() if value is not None}


def make_log_entries(figures: Mapping[str, object], *, texts: bool) -> dict[str, object]:
    """Returns the entries for a trainer's log; only the numbers unless it takes ``texts``."""
    entries = {}
    for name in _LOGGED_FIGURES:
        value = figures.get(name)
        if value is None or (isinstance(value, str) and not texts):
            continue
        entries[f"dance/{name}"] = int(value) if isinstance(value, bool) else value
    return entries


def format_first_line(
    model: torch.nn.Module, state: State, options: Mapping[str, object], num_ranks: int
) -> str:
    """Returns the line that says what will be sent, and how often."""
    numel = sum(param.numel() for param in model.parameters() if param.requires_grad)
    codec = options.get("codec")
    if not isinstance(codec, str) or codec == RECOMMENDED:
        codec = str(state.codec) if isinstance(state.codec, LowRankCodec) else describe_codec(state.codec)
    if not isinstance(state, LocalSGD):
        line = f"{num_ranks} ranks send the gradients of {numel:,} parameters in every step"
        looks_ahead = state.look_ahead is not None and state.look_ahead.length != 0
        line += f", with codec {codec}"
        if options.get("report"):
            return line + _explain(state, looks_ahead=looks_ahead)
        return line + (" and a look-ahead in the optimizer" if looks_ahead else "")
    if options["every"] == "auto":
        interval = "at an interval that they choose"
    elif state.every > 1:
        interval = f"every {state.every} steps"
    else:
        interval = "in every step"
    line = f"local SGD: {num_ranks} ranks average {numel:,} parameters {interval}, with codec {codec}"
    if options.get("low_rank"):
        line += f" as factors of rank {options['low_rank']}"
    if options.get("delay"):
        line += f" and delay={state.delay}"
    if options.get("scale_lr"):
        line += "; scale_lr raises the learning rate of optimizers like Adam"
    return line


def _explain(state: CompressionState | Compression, *, looks_ahead: bool) -> str:
    """Returns the clauses that say how training differs from that without dance."""
    text = ""
    if may_be_late(state.codec):
        text += "; on a slow link most of each gradient arrives one step late"
    if looks_ahead:
        text += "; optimizer.step() now keeps the weights a few updates ahead, if it has momentum"
    return text


def format_last_line(figures: Mapping[str, float], *, sharded: bool) -> str:
    """Returns the line that compares the bytes with those of uncompressed gradients."""
    sent_nbytes = figures["bytes_sent"]
    rival_nbytes = figures["ddp_bytes"]
    rival = "FSDP" if sharded else "DDP"
    line = f"this rank sent {format_bytes(sent_nbytes)} of weights and gradients"
    line += f", where {rival} would have sent {format_bytes(rival_nbytes)}"
    if sent_nbytes:
        line += f" ({rival_nbytes / sent_nbytes:,.1f} times as much)"
    if "wait_s" in figures and "compute_s" not in figures:  # otherwise the next line has it
        line += f"; it waited {figures['wait_s']:,.1f} s for messages"
    return line
