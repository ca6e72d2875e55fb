"""Lossless patches between two states of a model, for tensors of PyTorch or NumPy (docs/patches.md)."""

from __future__ import annotations

from dance.patches.decoding import apply, changes
from dance.patches.elements import DTYPES, PIECE, itemsize
from dance.patches.encoding import diff, digest
from dance.patches.files import diff_files, patch_files
from dance.patches.follower import Follower
from dance.patches.models import checkpoint_views
from dance.patches.patch import Entry, Patch, PatchError, TensorInfo, WrongBaseError
from dance.patches.publisher import Publisher
from dance.patches.writer import Writer

__all__ = [
    "DTYPES",
    "PIECE",
    "Entry",
    "Follower",
    "Patch",
    "PatchError",
    "Publisher",
    "TensorInfo",
    "Writer",
    "WrongBaseError",
    "apply",
    "changes",
    "checkpoint_views",
    "diff",
    "diff_files",
    "digest",
    "itemsize",
    "patch_files",
]
