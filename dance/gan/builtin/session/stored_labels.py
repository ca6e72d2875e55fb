"""The digest of a node's labels in its checkpoint, and what it tells a resumed run about its data."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import torch

from dance.distributed.settings_check import Gather
from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.label_history import LabelHistory, hash_labels, shorten_digest
from dance.gan.builtin.output import checkpoint


def recall_labels(config: RunConfig, gather: Gather | None = None) -> LabelHistory:
    """Returns what the checkpoint of a resumed run says of its labels.

    If each node is a process, all must call it with `gather`, because only D-Nodes store a digest.
    """
    stored = _read_stored(config, None if gather is None else int(os.environ["RANK"]))
    digests = {saved.meta["labels"] for saved in stored if "labels" in saved.meta}
    no_labels = hash_labels((), None)
    has_labels = config.resume is not None and config.conditional
    findings = [has_labels or bool(digests - {no_labels}), no_labels in digests]
    short_digests = {shorten_digest(digest) for digest in digests - {no_labels}}
    if gather is not None:
        rows = gather(torch.tensor([*findings, max(short_digests, default=0)], dtype=torch.int64))
        findings = rows[:, :-1].any(0).tolist()
        short_digests = set(rows[:, -1].tolist()) - {0}
    some_had_labels, some_had_none = findings
    had_labels = None if some_had_labels == some_had_none else some_had_labels
    class_names = stored[0].meta["images"]["class_names"] if stored else ()
    return LabelHistory(had_labels, frozenset(short_digests), tuple(class_names))


def _read_stored(config: RunConfig, rank: int | None) -> list[checkpoint.Checkpoint]:
    """Returns the newest checkpoint of `rank`, or else those of all nodes, without their tensors."""
    round_folder = None if config.resume is None else checkpoint.latest(Path(config.resume), rank)
    if round_folder is None:
        return []
    stored = []
    for node in checkpoint.nodes_of(round_folder) if rank is None else [rank]:
        with suppress(DanceError):  # A damaged file is reported when the round is chosen.
            stored.append(replace(checkpoint.load(round_folder, node), tensors={}))
    return stored
