"""Lossless patches between two states of a model, for tensors of PyTorch or NumPy (docs/patches.md)."""

from __future__ import annotations

from dance.patches.elements import DTYPES, PIECE, itemsize
from dance.patches.patch import Entry, Patch, PatchError, TensorInfo, Writer, WrongBaseError
from dance.patches.tensors import apply, diff, digest

__all__ = [
    "DTYPES",
    "PIECE",
    "Entry",
    "Patch",
    "PatchError",
    "TensorInfo",
    "Writer",
    "WrongBaseError",
    "apply",
    "diff",
    "digest",
    "itemsize",
]
