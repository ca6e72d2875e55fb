"""What the user sees of a run: figures for the trainer's log, and a line at its start and at its end."""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping
from typing import Any

import torch

from dance.distributed.connections import link_stats
from dance.distributed.settings_check import codec_in_words
from dance.fsdp import Compression
from dance.local_sgd import LocalSGD

_LOG = logging.getLogger("dance.integrations")
TAKE_TEXTS = ("tensorboard", "wandb")  # trackers that log strings without a warning
_LOGGED = (
    "bytes_sent",
    "ddp_bytes",
    "wait_s",
    "codec",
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
    if _LOG.level > logging.INFO:
        return
    if _LOG.hasHandlers() and _LOG.isEnabledFor(logging.INFO):
        _LOG.info("dance: %s", text)
    else:
        print(f"dance: {text}", file=sys.stderr, flush=True)


def figures_of(state: Any) -> dict[str, Any]:
    """Returns the known figures of one model's state."""
    if isinstance(state, LocalSGD):
        return {name: each for name, each in state.stats().items() if each is not None}
    if isinstance(state, Compression):
        sent, raw = sum(state.bytes_sent.values()), sum(state.raw_bytes.values())
    else:
        totals = state.stats()
        sent, raw = totals["bytes_sent"], totals["raw_bytes"]
    link = {name: value for name, value in link_stats(None).items() if value is not None}
    return {"bytes_sent": int(sent), "ddp_bytes": int(raw), "codec": codec_in_words(state.codec), **link}


def logged(figures: Mapping[str, Any], *, texts: bool) -> dict[str, Any]:
    """Returns the entries for a trainer's log; only the numbers unless it takes ``texts``."""
    entries = {}
    for name in _LOGGED:
        value = figures.get(name)
        if value is not None and (texts or not isinstance(value, str)):
            entries[f"dance/{name}"] = int(value) if isinstance(value, bool) else value
    return entries


def first_line(model: torch.nn.Module, state: Any, options: Mapping[str, Any], ranks: int) -> str:
    """Returns the line that says what will be sent, and how often."""
    count = sum(each.numel() for each in model.parameters() if each.requires_grad)
    given, what = options.get("codec"), f"{count:,} parameters"
    codec = given if isinstance(given, str) else codec_in_words(state.codec)
    if not isinstance(state, LocalSGD):
        return f"{ranks} ranks send the gradients of {what} in every step, with codec {codec}"
    if options["every"] == "auto":
        when = "at an interval that they choose"
    else:
        when = f"every {state.every} steps" if state.every > 1 else "in every step"
    if options.get("low_rank"):
        codec += f" as factors of rank {options['low_rank']}"
    delay = f" and delay={state.delay}" if options.get("delay") else ""
    rate = "; scale_lr raises the learning rate of optimizers like Adam" if options.get("scale_lr") else ""
    return f"local SGD: {ranks} ranks average {what} {when}, with codec {codec}{delay}{rate}"


def last_line(figures: Mapping[str, Any], *, sharded: bool) -> str:
    """Returns the line that compares the bytes with those of uncompressed gradients."""
    sent, usual = figures["bytes_sent"], figures["ddp_bytes"]
    ratio = f" ({usual / sent:,.1f} times as much)" if sent else ""
    waited = f"; it waited {figures['wait_s']:,.1f} s for messages" if "wait_s" in figures else ""
    rival = "FSDP" if sharded else "DDP"
    return f"this rank sent {_size(sent)}, where {rival} would have sent {_size(usual)}{ratio}{waited}"


def _size(nbytes: float) -> str:
    for unit in ("B", "kB", "MB", "GB"):
        if nbytes < 999.5:
            return f"{nbytes:.3g} {unit}"
        nbytes /= 1000.0
    return f"{nbytes:,.2f} TB"
