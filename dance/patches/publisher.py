"""`Publisher`: sends each new version of a model's weights as a patch against the last."""

from __future__ import annotations

import errno
import json
import os
import secrets
import tempfile
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from dance.errors import DanceError, PeerError
from dance.patches.elements import View
from dance.patches.index import Index, Version
from dance.patches.layout import Layout, combined, describe, mesh_of, named, shard, tied_names, views
from dance.patches.locations import Location
from dance.patches.models import cast_names
from dance.patches.progress import LOG
from dance.patches.records import framed, read_records
from dance.patches.stores import Store
from dance.patches.tensors import diff, digest

_LARGE = 0.4, 1 << 20  # a patch saves little if it has this share of the weights' bytes, and these bytes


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
        for name, value in (("full_every", full_every), ("keep", 1 if keep is None else keep)):
            if not isinstance(value, int) or value < 1:
                raise ValueError(f"Publisher: {name}: expected an integer of at least 1, got {value!r}")
        dtype = np.dtype(dtype) if isinstance(dtype, type) else dtype
        if dtype is not None and (isinstance(dtype, str) or "float" not in str(dtype)):
            raise ValueError(f"Publisher: dtype: expected one such as torch.bfloat16, got {dtype!r}")
        self._weights = weights
        self._dtypes = dict.fromkeys(cast_names(weights, dtype, keep_dtype), dtype)
        tensors = named(weights)
        self._mesh = mesh_of(tensors)
        self._ranks = [0] if self._mesh is None else sorted(self._mesh.mesh.flatten().tolist())
        self._part = 0 if self._mesh is None else self._ranks.index(self._mesh.get_rank())
        self._survey = self._surveyed(tensors)
        ranks = self._together(lambda: [list(each.items()) for each in self._survey])
        self._layout = Layout.of(dict(ranks[0][0]), dict(ranks[0][1]), [dict(each[2]) for each in ranks])
        self._copy: list[dict[str, Any]] = [{} for _ in self._layout.parts[self._part]]
        self._current = False  # whether the copy is the last version
        self._versions: list[Version] = []  # the last two
        self._has_explained = False
        self.followers: list[int] = []
        self.bytes_sent = 0
        is_path = isinstance(to, (str, os.PathLike))
        self._store = (
            Store(Location(to, storage_options), self._layout, full_every, keep) if is_path else None
        )
        if self._store is not None:
            return
        from dance.patches.peers import Peers

        self._peers = Peers(to)
        self._ranks = [self._peers.rank] if self._mesh is None else self._ranks
        self.followers = [rank for rank in self._peers.ranks if rank not in self._ranks]

    @property
    def version(self) -> int:
        return self._versions[-1].number if self._versions else 0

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
        tensors = named(self._weights)
        token = self._together(partial(self._begin, tensors))[0]
        number, is_full = self.version + 1, False
        if (store := self._store) is not None:
            number, is_full = self._together(lambda: None if self._part else self._storing(store.prepare))[0]
        new = Version(number=number, token=token, layout=self._layout.name, digest="")
        if store is not None:
            new = self._storing(partial(self._add, store, tensors, new, is_full))
        else:
            with tempfile.NamedTemporaryFile() as spool:
                new = self._compared(tensors, new, lambda patches: sum(map(spool.write, framed(patches))))
                spool.flush()
                self._serve(new, spool.name)
        self._current = True
        self._explain(new)
        return self.version

    def _surveyed(self, tensors: Mapping[str, Any]) -> list[dict[str, Any]]:
        described = {name: describe(name, each, self._dtypes.get(name)) for name, each in tensors.items()}
        return [described, tied_names(tensors), {name: shard(tensor)[1] for name, tensor in tensors.items()}]

    def _begin(self, tensors: Mapping[str, Any]) -> str:
        for old, new in zip(self._survey, self._surveyed(tensors), strict=True):
            if name := next((name for name in old | new if old.get(name) != new.get(name)), None):
                raise ValueError(
                    f"publish: {name!r} was added, removed, resized, cast or tied since this Publisher was "
                    "created; create a new one"
                )
        return secrets.token_hex(4)

    def _compared(
        self, tensors: Mapping[str, Any], new: Version, write: Callable[[Iterator[bytes]], int]
    ) -> Version:
        """Returns ``new`` with its digest; if the copy is the last version, ``write`` gets the patch."""
        patched, self._current = self._current, False
        digests: list[str] = []
        patches = self._compare(tensors, digests, patched)
        parts = self._together(lambda: [write(patches) if patched else len(list(patches)), digests])
        return replace(
            new,
            digest=combined(each for _, part in parts for each in part),
            patch=sum(size for size, _ in parts) if patched else None,
        )

    def _compare(self, tensors: Mapping[str, Any], digests: list[str], patched: bool) -> Iterator[bytes]:
        """Brings the copy up to date and notes its digests; yields the patch of each batch if ``patched``."""
        for batch, copy in zip(self._layout.parts[self._part], self._copy, strict=True):
            pieces = zip(batch, views(tensors, batch).items(), strict=True)
            new = {key: _on_cpu(view, self._dtypes.get(name), not copy) for (name, _), (key, view) in pieces}
            patch = diff(copy, new) if patched else None
            if copy:
                for key, tensor in new.items():
                    View(key, copy[key]).assign(View(key, tensor))
            else:
                copy.update(new)
            digests.append(digest(copy) if patch is None else patch.result)
            if patch is not None:
                yield patch.to_bytes()

    def _add(self, store: Store, tensors: Mapping[str, Any], new: Version, is_full: bool) -> Version:
        def write(kind: str, records: Iterator[bytes]) -> int:
            self.bytes_sent += (nbytes := store.write(new, self._part, kind, records))
            return nbytes

        try:
            new = self._compared(tensors, new, partial(write, "patch"))
            if is_full or new.patch is None:
                records = (diff({}, copy).to_bytes() for copy in self._copy)
                new = replace(new, full=sum(self._together(partial(write, "full", records))))
        except BaseException:
            store.discard(new, self._part)
            raise
        self._together(lambda: None if self._part else store.commit(new))
        self._versions = [new]
        return new

    def _storing(self, work: Callable[[], Any]) -> Any:
        """Returns the result of ``work``; if the disk is full, makes room for the next call."""
        try:
            return work()
        except OSError as error:
            if self._store is not None and error.errno in (errno.ENOSPC, errno.EDQUOT):
                self._store.make_room()
            raise

    def _explain(self, new: Version) -> None:
        """Says once why patches save little."""
        if self._has_explained or self._part or (new.patch or 0) < _LARGE[1]:
            return
        own = [View(key, tensor) for copy in self._copy for key, tensor in copy.items()]
        nbytes = len(self._layout.parts) * sum(view.nbytes for view in own)
        if nbytes and (new.patch or 0) > _LARGE[0] * nbytes:
            self._has_explained = True
            cause = "most values have changed since the last one"
            if 2 * sum(view.nbytes for view in own if view.dtype == "float32") > sum(v.nbytes for v in own):
                cause += ", as float32 keeps every small step; if followers use bfloat16, pass that as dtype="
            LOG.warning("the patch of version %d saves little: %s", new.number, cause)

    def _serve(self, new: Version, spool: str) -> None:
        # A full version is made on request; the huge size makes followers prefer the patch.
        self._versions = [*self._versions[-1:], replace(new, full=1 << 62)]
        text = Index(versions=tuple(self._versions)).text
        index = None if self._part else json.dumps(self._ranks).encode() + b"\n" + text
        sent: list[int] = []

        def answer(kind: str, number: int) -> Iterator[bytes]:
            if kind == "layout":
                yield self._layout.packed
                return
            with open(spool, "rb") as file:
                whole = (diff({}, copy).to_bytes() for copy in self._copy[number : number + 1])
                for record in whole if kind == "full" else read_records(file):
                    sent.append(len(record))
                    yield record

        def serve(rank: int) -> bool:
            try:
                self._peers.serve(rank, index, answer)
            except PeerError:
                return False
            return True

        with ThreadPoolExecutor(max(1, len(self.followers))) as pool:
            alive = self._together(lambda: list(pool.map(serve, self.followers)))
        self.bytes_sent += sum(sent)
        lost = [rank for rank, *seen in zip(self.followers, *alive, strict=True) if not all(seen)]
        self.followers = [rank for rank in self.followers if rank not in lost]
        if lost:
            warnings.warn(f"publish: ranks {lost} do not answer and receive no more versions", stacklevel=3)

    def _together(self, work: Callable[[], Any]) -> list[Any]:
        """Gathers the results of ``work`` from all publishing ranks; an error on one is raised on all."""
        if self._mesh is None:
            return [work()]
        from dance.patches.peers import gather

        try:
            result = work()
        except Exception as error:
            gather({"error": f"rank {self._mesh.get_rank()} has failed: {error}"}, self._mesh)
            raise
        results = gather({"result": result}, self._mesh)
        if errors := [each["error"] for each in results if "error" in each]:
            raise DanceError(f"publish: {errors[0]}")
        return [each["result"] for each in results]


def _on_cpu(view: Any, dtype: Any, copy: bool) -> Any:
    dtype = view.dtype if dtype is None else dtype
    if isinstance(view, np.ndarray):
        return view.astype(dtype, order="C", copy=copy)
    return view.to("cpu", dtype, copy=copy).contiguous()
