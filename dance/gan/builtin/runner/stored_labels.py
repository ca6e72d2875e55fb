"""The digest of a node's labels in its checkpoint, and what it tells a resumed run about its data."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import torch
from torch import Tensor

from dance.base.store import hash_bytes
from dance.distributed.settings_check import Gather
from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.output import checkpoint


def hash_labels(class_names: Sequence[str], labels: Tensor | None) -> str:
    values = None if labels is None else labels.tolist()
    return hash_bytes(repr((class_names, values)).encode())


def recall_labels(config: RunConfig, gather: Gather | None = None) -> bool | None:
    """Returns whether the images of a resumed run had labels; None for a new run, or if it is not known.

    If each node is a process, all must call it with `gather`, because only D-Nodes store a digest.
    """
    digests = _read_digests(config, None if gather is None else int(os.environ["RANK"]))
    no_labels = hash_labels((), None)
    has_labels = config.resume is not None and config.conditional
    findings = torch.tensor([has_labels or bool(digests - {no_labels}), no_labels in digests]).long()
    if gather is not None:
        findings = gather(findings).sum(0)
    some_had_labels, some_had_none = findings.bool().tolist()
    return None if some_had_labels == some_had_none else bool(some_had_labels)


def _read_digests(config: RunConfig, rank: int | None) -> set[str]:
    """Returns the digests in the newest round: that of `rank`, or else those of all nodes."""
    round_folder = None if config.resume is None else checkpoint.latest(Path(config.resume), rank)
    if round_folder is None:
        return set()
    digests = set()
    for node in checkpoint.nodes_of(round_folder) if rank is None else [rank]:
        with suppress(DanceError, KeyError):  # A damaged file is reported when the round is chosen.
            digests.add(checkpoint.load(round_folder, node).meta["labels"])
    return digests
