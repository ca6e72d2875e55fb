"""`Publisher`: sends each new version of a model's weights as a patch against the last.

Versions go to a `Store` (a folder or URL), or to the `GroupStore` of a process group. torch is optional, so
`peers` is imported only where it is used.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from dance.patches.elements import Tensor, View
from dance.patches.encoding import diff, digest
from dance.patches.index import Version
from dance.patches.layout import Layout, hash_texts
from dance.patches.locations import Location
from dance.patches.models import select_names_to_cast
from dance.patches.stores import Store
from dance.patches.weights import Batch, collect_tensors, describe, find_mesh, find_ties, slice_batch

if TYPE_CHECKING:
    from dance.patches.peers import GroupStore


class Publisher:
    """Publishes versions of a model's weights, which each `Follower` receives bit for bit.

    It keeps one copy of the weights in CPU memory. With DDP, use rank 0 alone. Gather a sharded model first.

    By default the store takes the room of about six full versions. A URL with ``s3://`` needs the package
    s3fs, and the permissions s3:GetObject and s3:PutObject. To clean up, it uses s3:DeleteObject,
    s3:ListBucket, s3:ListBucketMultipartUploads and s3:AbortMultipartUpload. Except in folders and on S3, a
    second publisher may be noticed only at the next version.

    Args:
        weights: A module, or a mapping of names to torch or NumPy tensors; read again at each `publish`.
        to: A folder, an fsspec URL, or a gloo process group whose other ranks are followers. After a restart
            on a folder or URL, numbering continues, beginning with a full version.
        dtype: Publish floating-point tensors in this dtype, such as ``torch.bfloat16`` for float32 weights.
            It leaves float8 tensors and their scales alone, and what the model keeps in float32 on purpose.
        keep_dtype: Names of further tensors or modules that ``dtype`` leaves alone, such as ``["router"]``.
        full_every: Interval of full versions in a folder or at a URL, for followers that join late.
        keep: How many full versions are kept, with all patches since the oldest of them. By default these are
            the last two, and up to two more, so that a follower on a slow link can catch up.
        storage_options: Arguments of the fsspec file system, such as credentials.

    Attributes:
        version: The number of the last version; 0 before the first.
        bytes_sent: Bytes of patches and full versions that it has written or sent.

    Raises:
        ValueError: An argument is wrong, or the weights are sharded.

    Example:
        >>> publisher = Publisher({"weight": np.zeros(1000, np.float32)}, "memory://example")
        >>> publisher.publish()
        1
    """

    def __init__(
        self,
        weights: Any,
        to: Any,
        *,
        dtype: Any = None,
        keep_dtype: Collection[str] = (),
        full_every: int = 50,
        keep: int | None = None,
        storage_options: Mapping[str, Any] | None = None,
    ) -> None:
        _check_positive("full_every", full_every)
        if keep is not None:
            _check_positive("keep", keep)
        if isinstance(dtype, type):
            dtype = np.dtype(dtype)
        if dtype is not None and (isinstance(dtype, str) or "float" not in str(dtype)):
            raise ValueError(f"Publisher: dtype: expected one such as torch.bfloat16, got {dtype!r}")
        tensors = collect_tensors(weights)
        if find_mesh(tensors) is not None:
            raise ValueError(
                "Publisher: the weights are sharded; before each version, gather them with full_tensor() "
                "into a dict, and publish that dict at one rank"
            )
        self._weights = weights
        names_to_cast = select_names_to_cast(weights, dtype, keep_dtype)
        self._cast_dtypes = dict.fromkeys(names_to_cast, dtype)
        self._layout = Layout.from_tensors(self._describe(tensors), find_ties(tensors))
        [self._batches] = self._layout.parts

        self._copies: list[dict[str, Tensor]] = [{} for _ in self._batches]  # in CPU memory
        self._copies_are_published = False  # whether they hold the last version
        self.version = 0
        self.bytes_sent = 0
        self._store: Store | GroupStore
        if isinstance(to, (str, os.PathLike)):
            self._store = Store(Location(to, storage_options), self._layout, full_every, keep)
        else:
            from dance.patches import peers

            self._store = peers.GroupStore(to, self._layout)

    def publish(self) -> int:
        """Publishes the current weights; over a process group, waits until all followers have them.

        A follower that has ended is dropped with a warning. After an error, the next version is a full one.

        Returns:
            The number of the new version.

        Raises:
            ValueError: Names, shapes or dtypes have changed; create a new publisher.
            DanceError: Another publisher writes to the same location; this one then stays refused.
            OSError: Writing has failed. Followers still see the last complete version.
        """
        tensors = collect_tensors(self._weights)
        _check_unchanged(self._layout.tensors, self._describe(tensors))
        _check_unchanged(self._layout.tied, find_ties(tensors))
        number = self._store.begin()
        version = Version(number=number, token=secrets.token_hex(4), layout=self._layout.name, digest="")
        if self._copies_are_published:
            self._copies_are_published = False
            digests: list[str] = []
            patch_nbytes = self._store.write(version, "patch", self._diff_batches(tensors, digests))
        else:
            digests = self._copy_batches(tensors)
            patch_nbytes = None
        version = replace(version, digest=hash_texts(digests), patch=patch_nbytes)
        self.bytes_sent += self._store.commit(version, self._encode_copies)
        self._copies_are_published = True
        self.version = number
        return number

    def _describe(self, tensors: Mapping[str, Tensor]) -> dict[str, str]:
        return {name: describe(name, tensor, self._cast_dtypes.get(name)) for name, tensor in tensors.items()}

    def _encode_copies(self) -> Iterator[bytes]:
        """Yields the records of a full version."""
        for copy in self._copies:
            yield diff({}, copy).to_bytes()

    def _copy_batches(self, tensors: Mapping[str, Tensor]) -> list[str]:
        """Creates or replaces the copy of each batch, and returns their digests."""
        digests = []
        for batch, copy in zip(self._batches, self._copies, strict=True):
            copy.update(self._read_batch(tensors, batch, force_copy=True))
            digests.append(digest(copy))
        return digests

    def _diff_batches(self, tensors: Mapping[str, Tensor], digests: list[str]) -> Iterator[bytes]:
        """Yields the record of each batch, after updating its copy and adding its digest to ``digests``."""
        for batch, copy in zip(self._batches, self._copies, strict=True):
            new_values = self._read_batch(tensors, batch)
            patch = diff(copy, new_values)
            for key, values in new_values.items():
                View(key, copy[key]).assign(View(key, values))
            digests.append(patch.result)
            yield patch.to_bytes()

    def _read_batch(
        self, tensors: Mapping[str, Tensor], batch: Batch, force_copy: bool = False
    ) -> dict[str, Tensor]:
        """Returns the values of a batch in their published dtypes, contiguous in CPU memory."""
        values = {}
        for (name, _), (key, tensor) in zip(batch, slice_batch(tensors, batch).items(), strict=True):
            dtype = self._cast_dtypes.get(name, tensor.dtype)
            if isinstance(tensor, np.ndarray):
                values[key] = tensor.astype(dtype, order="C", copy=force_copy)
            else:
                values[key] = tensor.to("cpu", dtype, copy=force_copy).contiguous()
        return values


def _check_positive(name: str, value: object) -> None:
    if not isinstance(value, int) or value < 1:
        raise ValueError(f"Publisher: {name}: expected an integer of at least 1, got {value!r}")


def _check_unchanged(old_values: Mapping[str, object], new_values: Mapping[str, object]) -> None:
    for name in [*old_values, *new_values]:
        if old_values.get(name) != new_values.get(name):
            raise ValueError(
                f"publish: {name!r} was added, removed, resized, cast or tied since this Publisher was "
                "created; create a new one"
            )
