"""`Publisher`: sends each new version of a model's weights as a patch against the last.

Each publishing rank sends some of the batches. Versions go to a `Store` (a folder or URL), or to the `Peers`
of a process group. torch is optional, so `peers` is imported only where it is used.
"""

from __future__ import annotations

import errno
import json
import os
import secrets
import tempfile
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import IO, Any, NamedTuple, TypeVar

import numpy as np

from dance.errors import DanceError, PeerError
from dance.patches.elements import Tensor, View, make_views
from dance.patches.encoding import diff, digest
from dance.patches.index import Index, Kind, Version
from dance.patches.layout import Layout, hash_texts
from dance.patches.locations import Location
from dance.patches.models import select_names_to_cast
from dance.patches.patch import LOG
from dance.patches.records import frame_records, read_records
from dance.patches.stores import Store
from dance.patches.weights import (
    Batch,
    Box,
    collect_tensors,
    describe,
    find_mesh,
    find_ties,
    get_shard,
    slice_batch,
)

# A patch saves little if it has this share of the weights' bytes, and at least this size.
_LARGE_PATCH_SHARE = 0.4
_LARGE_PATCH_NBYTES = 1 << 20
# In a process group a full version is made on request; this huge size makes followers prefer the patch.
_FULL_ON_REQUEST_NBYTES = 1 << 62

_Result = TypeVar("_Result")


class _Structure(NamedTuple):
    """The properties of a rank's tensors that must not change between versions, by name."""

    descriptions: dict[str, str]  # the published dtype and the shape
    ties: dict[str, str]  # the first name of the same memory
    shards: dict[str, Box]  # the region that this rank holds


class Publisher:
    """Publishes versions of a model's weights, which each `Follower` receives bit for bit.

    It keeps one copy of the weights in CPU memory. With FSDP2 all ranks of the model create a publisher and
    call `publish` together, and each keeps and compares only its shards. With DDP, use rank 0 alone.

    Args:
        weights: A module, or a mapping of names to torch or NumPy tensors; read again at each `publish`.
        to: A folder, an fsspec URL, or a gloo process group whose other ranks are followers. After a restart
            on a folder or URL, numbering continues, beginning with a full version.
        dtype: Publish floating-point tensors in this dtype, such as ``torch.bfloat16`` for float32 weights.
            It leaves alone float8 tensors and their scales, what transformers keeps in float32, and the few
            float32 tensors of a model that is otherwise narrower.
        keep_dtype: Names of further tensors or modules that ``dtype`` leaves alone, such as ``["router"]``.
        full_every: Interval of full versions in a folder or at a URL, for followers that join late.
        keep: How many full versions are kept, with all patches since the oldest of them. By default these are
            the last two, and up to two more, so that a follower on a slow link can catch up.
        storage_options: Arguments of the fsspec file system, such as credentials.

    Attributes:
        version: The number of the last version; 0 before the first.
        bytes_sent: Bytes of patches and full versions that this rank has written or sent.
        followers: The ranks of the process group that still follow.

    Raises:
        ValueError: An argument is wrong.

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
        self._weights = weights
        self._cast_dtypes = dict.fromkeys(select_names_to_cast(weights, dtype, keep_dtype), dtype)

        tensors = collect_tensors(weights)
        self._mesh = find_mesh(tensors)
        self._ranks = [0]  # those that publish
        self._part = 0  # this rank's position among them
        if self._mesh is not None:
            self._ranks = sorted(self._mesh.mesh.flatten().tolist())
            self._part = self._ranks.index(self._mesh.get_rank())
        self._structure = self._read_structure(tensors)
        self._layout = self._agree_on_layout()
        self._batches = self._layout.parts[self._part]

        self._copies: list[dict[str, Tensor]] = [{} for _ in self._batches]  # in CPU memory
        self._copies_are_published = False  # whether they hold the last version
        self._last_version: Version | None = None
        self._has_warned = False
        self.followers: list[int] = []
        self.bytes_sent = 0
        self._store: Store | None = None
        if isinstance(to, (str, os.PathLike)):
            self._store = Store(Location(to, storage_options), self._layout, full_every, keep)
        else:
            self._join_group(to)

    def _join_group(self, group: object) -> None:
        from dance.patches.peers import Peers

        self._peers = Peers(group)
        if self._mesh is None:
            self._ranks = [self._peers.rank]
        self.followers = [rank for rank in self._peers.ranks if rank not in self._ranks]

    def _read_structure(self, tensors: Mapping[str, Tensor]) -> _Structure:
        return _Structure(
            descriptions={
                name: describe(name, tensor, self._cast_dtypes.get(name)) for name, tensor in tensors.items()
            },
            ties=find_ties(tensors),
            shards={name: get_shard(tensor).box for name, tensor in tensors.items()},
        )

    def _agree_on_layout(self) -> Layout:
        """Gathers the structures of all ranks, and returns the layout for them."""
        # Dictionaries travel as lists of pairs, because the gather would sort their keys.
        message: list[list[tuple[str, Any]]] = [list(field.items()) for field in self._structure]
        structures = []
        for descriptions, ties, shards in self._run_on_all(lambda: message):
            structures.append(_Structure(dict(descriptions), dict(ties), dict(shards)))
        shards_by_rank = [structure.shards for structure in structures]
        return Layout.from_shards(structures[0].descriptions, structures[0].ties, shards_by_rank)

    @property
    def version(self) -> int:
        return 0 if self._last_version is None else self._last_version.number

    def publish(self) -> int:
        """Publishes the current weights; over a process group, waits until all followers have them.

        A follower that has ended is dropped with a warning. After an error, the next version is a full one.

        Returns:
            The number of the new version.

        Raises:
            ValueError: Names, shapes or dtypes have changed; create a new publisher.
            DanceError: Another rank has failed, or another publisher writes to the same location; this one
                then stays refused.
            OSError: Writing has failed. Followers still see the last complete version.
        """
        tensors = collect_tensors(self._weights)
        tokens = self._run_on_all(partial(self._begin_version, tensors))
        version = Version(number=self.version + 1, token=tokens[0], layout=self._layout.name, digest="")
        if self._store is None:
            version = self._publish_to_group(tensors, version)
        else:
            with _make_room_if_full(self._store):
                version = self._publish_to_store(self._store, tensors, version)
        self._copies_are_published = True
        self._warn_if_patch_is_large(version)
        return version.number

    def _begin_version(self, tensors: Mapping[str, Tensor]) -> str:
        """Checks that the structure is unchanged, and returns a random token for the version's name."""
        structure = self._read_structure(tensors)
        _check_unchanged(self._structure.descriptions, structure.descriptions)
        _check_unchanged(self._structure.ties, structure.ties)
        _check_unchanged(self._structure.shards, structure.shards)
        return secrets.token_hex(4)

    def _publish_to_store(self, store: Store, tensors: Mapping[str, Tensor], version: Version) -> Version:
        """Writes the files of a version, and commits it. Returns it with its number, digest and sizes."""
        number, needs_full = self._run_on_first(store.prepare)
        version = replace(version, number=number)

        def write(kind: Kind, records: Iterator[bytes]) -> int:
            nbytes = store.write(version, self._part, kind, records)
            self.bytes_sent += nbytes
            return nbytes

        try:
            version = self._capture_version(tensors, version, partial(write, "patch"))
            if needs_full or version.patch is None:
                records = (diff({}, copy).to_bytes() for copy in self._copies)
                sizes = self._run_on_all(partial(write, "full", records))
                version = replace(version, full=sum(sizes))
        except BaseException:
            store.discard(version, self._part)
            raise
        self._run_on_first(partial(store.commit, version))
        self._last_version = version
        return version

    def _publish_to_group(self, tensors: Mapping[str, Tensor], version: Version) -> Version:
        """Writes the patch to a temporary file, and serves the followers. Returns the complete version."""
        with tempfile.NamedTemporaryFile() as file:
            version = self._capture_version(tensors, version, partial(_write_records, file))
            file.flush()
            version = replace(version, full=_FULL_ON_REQUEST_NBYTES)
            versions = (version,) if self._last_version is None else (self._last_version, version)
            self._last_version = version
            lost_ranks = self._serve_followers(Index(versions=versions), file.name)
        if lost_ranks:
            self.followers = [rank for rank in self.followers if rank not in lost_ranks]
            warnings.warn(
                f"publish: ranks {lost_ranks} do not answer and receive no more versions", stacklevel=3
            )
        return version

    def _capture_version(
        self, tensors: Mapping[str, Tensor], version: Version, write_patch: Callable[[Iterator[bytes]], int]
    ) -> Version:
        """Brings the copies of all ranks up to date. Returns ``version`` with its digest and patch size.

        There is a patch only if the copies held the last version. ``write_patch`` then consumes its records,
        and returns the bytes that it has written.
        """
        has_patch = self._copies_are_published
        self._copies_are_published = False

        def capture_part() -> tuple[int, list[str]]:
            if not has_patch:
                return 0, self._copy_batches(tensors)
            digests: list[str] = []
            nbytes = write_patch(self._diff_batches(tensors, digests))
            return nbytes, digests

        patch_nbytes = 0
        all_digests = []
        for part_nbytes, part_digests in self._run_on_all(capture_part):
            patch_nbytes += part_nbytes
            all_digests += part_digests
        return replace(version, digest=hash_texts(all_digests), patch=patch_nbytes if has_patch else None)

    def _copy_batches(self, tensors: Mapping[str, Tensor]) -> list[str]:
        """Creates or overwrites the copy of each batch, and returns their digests."""
        digests = []
        for batch, copy in zip(self._batches, self._copies, strict=True):
            if copy:
                _overwrite(copy, self._read_batch(tensors, batch))
            else:
                copy.update(self._read_batch(tensors, batch, force_copy=True))
            digests.append(digest(copy))
        return digests

    def _diff_batches(self, tensors: Mapping[str, Tensor], digests: list[str]) -> Iterator[bytes]:
        """Yields the record of each batch, after updating its copy and adding its digest to ``digests``."""
        for batch, copy in zip(self._batches, self._copies, strict=True):
            new_values = self._read_batch(tensors, batch)
            patch = diff(copy, new_values)
            _overwrite(copy, new_values)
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

    def _warn_if_patch_is_large(self, version: Version) -> None:
        """Logs why patches save little: once, and only at the first rank."""
        if (
            self._has_warned
            or self._part != 0
            or version.patch is None
            or version.patch < _LARGE_PATCH_NBYTES
        ):
            return
        views: list[View] = []
        for copy in self._copies:
            views += make_views(copy).values()
        part_nbytes = sum(view.nbytes for view in views)
        model_nbytes = len(self._layout.parts) * part_nbytes  # an estimate
        if model_nbytes == 0 or version.patch <= _LARGE_PATCH_SHARE * model_nbytes:
            return
        self._has_warned = True
        cause = "most values have changed since the last one"
        float32_nbytes = sum(view.nbytes for view in views if view.dtype == "float32")
        if float32_nbytes > part_nbytes / 2:
            cause += ", as float32 keeps every small step; if followers use bfloat16, pass that as dtype="
        LOG.warning("the patch of version %d saves little: %s", version.number, cause)

    def _serve_followers(self, index: Index, patch_path: str) -> list[int]:
        """Serves each follower in a thread. Returns the followers that any publishing rank has lost."""
        announcement = None
        if self._part == 0:
            announcement = json.dumps(self._ranks).encode() + b"\n" + index.to_bytes()
        record_sizes: list[int] = []

        def answer(kind: str, batch_number: int) -> Iterator[bytes]:
            if kind == "layout":
                yield self._layout.compressed_text
                return
            for record in self._load_records(kind, batch_number, patch_path):
                record_sizes.append(len(record))
                yield record

        def try_to_serve(rank: int) -> bool:
            try:
                self._peers.serve(rank, announcement, answer)
            except PeerError:
                return False
            return True

        with ThreadPoolExecutor(max(1, len(self.followers))) as pool:
            successes_by_part = self._run_on_all(lambda: list(pool.map(try_to_serve, self.followers)))
        self.bytes_sent += sum(record_sizes)
        lost_ranks = []
        for position, rank in enumerate(self.followers):
            if not all(successes[position] for successes in successes_by_part):
                lost_ranks.append(rank)
        return lost_ranks

    def _load_records(self, kind: str, batch_number: int, patch_path: str) -> Iterator[bytes]:
        """Yields all records of the patch, or one batch of the full version; nothing after the last batch."""
        if kind == "patch":
            with open(patch_path, "rb") as file:
                yield from read_records(file)
        elif batch_number < len(self._copies):
            yield diff({}, self._copies[batch_number]).to_bytes()

    def _run_on_all(self, function: Callable[[], _Result]) -> list[_Result]:
        """Returns the results of all publishing ranks, sent as JSON. An error on one is raised on all."""
        if self._mesh is None:
            return [function()]
        from dance.patches.peers import gather_json

        try:
            result = function()
        except Exception as error:
            gather_json({"error": f"rank {self._mesh.get_rank()} has failed: {error}"}, self._mesh)
            raise
        outcomes = gather_json({"result": result}, self._mesh)
        for outcome in outcomes:
            if "error" in outcome:
                raise DanceError(f"publish: {outcome['error']}")
        return [outcome["result"] for outcome in outcomes]

    def _run_on_first(self, function: Callable[[], _Result]) -> _Result:
        """Runs ``function`` on the first publishing rank. All ranks get its result or its error."""
        results: list[Any] = self._run_on_all(lambda: function() if self._part == 0 else None)
        result: _Result = results[0]
        return result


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


def _overwrite(targets: Mapping[str, Tensor], sources: Mapping[str, Tensor]) -> None:
    for key, source in sources.items():
        View(key, targets[key]).assign(View(key, source))


def _write_records(file: IO[bytes], records: Iterator[bytes]) -> int:
    """Writes each record behind its length, and returns the bytes written."""
    nbytes = 0
    for data in frame_records(records):
        nbytes += file.write(data)
    return nbytes


@contextmanager
def _make_room_if_full(store: Store) -> Iterator[None]:
    """Deletes old versions if the block fails for a full disk, so that the next call can succeed."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            store.make_room()
        raise
