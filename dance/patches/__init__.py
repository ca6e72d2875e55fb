"""Lossless patches between two states of a model, for tensors of PyTorch or NumPy (docs/patches.md).

    patch, encoding, decoding           `Patch`, `diff` and `apply`
    elements, jobs, cuda                dtypes and views, the calls of the core, and tensors on a GPU
    files, segments, streams            patches between checkpoints, which are read piece by piece
    publisher, follower                 the two ends of a series of versions
    layout, records, index              the batches, the published files, and the list of versions
    weights, models, matching           a model's tensors, their published dtypes, and a follower's match
    stores, locations, storage_errors   versions in a folder or at a URL
    peers                               versions in a process group
    downloads                           a follower's transfers
    target, shards                      the writing of a version into weights, also sharded ones

Terms:

- A patch turns one mapping of tensors, its *base*, into another, its *result*.
- A tensor is coded in *pieces* of `PIECE` elements, which the core reads as *words* of 1, 2 or 4 bytes. Each
  piece gives one payload.
- Tensors are *tied* if they are the same memory.
- A *segment* of a file is the header or a tensor of a safetensors file, or all bytes of another file.

A publisher sends a series of versions to its followers:

- Its `Layout` describes the tensors, and divides them into *batches* of bounded size. A batch lists (tensor
  name, box), where a *box* is a rectangular part of the whole, unsharded tensor.
- A version has up to two *forms*: "patch", against the version before, and "full", which needs no earlier
  one.
- A form has one *record*, a serialized patch, per batch.
- The *version index* lists the versions that the publisher keeps.
- A *version route* lists the forms that lead from a follower's weights to the newest version.
- A *fingerprint* identifies weights by their layout and their digest.
"""

from __future__ import annotations

from dance.patches.decoding import apply, changes
from dance.patches.elements import DTYPES
from dance.patches.encoding import diff, digest
from dance.patches.files import diff_files, patch_files
from dance.patches.follower import Follower
from dance.patches.models import checkpoint_views
from dance.patches.patch import Patch, PatchError, WrongBaseError
from dance.patches.publisher import Publisher

__all__ = [
    "DTYPES",
    "Follower",
    "Patch",
    "PatchError",
    "Publisher",
    "WrongBaseError",
    "apply",
    "changes",
    "checkpoint_views",
    "diff",
    "diff_files",
    "digest",
    "patch_files",
]
