"""`Publisher`: sends each new version of a model's weights as a patch against the last."""

from __future__ import annotations

import json
import os
import secrets
import tempfile
import warnings
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from dance.errors import DanceError, PeerError
from dance.patches.elements import View
from dance.patches.layout import Layout, combined, describe, mesh_of, named, shard, tied_names, views
from dance.patches.stores import Store, Version, index_text, read_records, write_records
from dance.patches.tensors import diff, digest


class Publisher:
    """Publishes versions of a model's weights, which each `Follower` receives bit for bit.

    It keeps one copy of the weights in CPU memory. With FSDP2 all ranks of the model create a publisher and
    call `publish` together, and each keeps and compares only its shards. With DDP, use rank 0 alone.

    Args:
        weights: A module, or a mapping of names to torch or NumPy tensors; read again at each `publish`.
        to: A folder, an fsspec URL, or a gloo process group whose other ranks are followers. After a restart
            on a folder or URL, numbering continues, beginning with a full version.
        dtype: Publish floating-point tensors in this dtype, such as ``torch.bfloat16`` for float32 weights.
        full_every: Interval of full versions in a folder or at a URL, for followers that join late.
        keep: How many full versions are kept, with all patches since the oldest of them.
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
        full_every: int = 50,
        keep: int = 2,
        storage_options: Mapping[str, Any] | None = None,
    ) -> None:
        for name, value in (("full_every", full_every), ("keep", keep)):
            if not isinstance(value, int) or value < 1:
                raise ValueError(f"Publisher: {name}: expected an integer of at least 1, got {value!r}")
        dtype = np.dtype(dtype) if isinstance(dtype, type) else dtype
        if dtype is not None and (isinstance(dtype, str) or "float" not in str(dtype)):
            raise ValueError(f"Publisher: dtype: expected one such as torch.bfloat16, got {dtype!r}")
        self._weights, self._dtype, self._full_every, self._keep = weights, dtype, full_every, keep
        tensors = named(weights)
        self._mesh = mesh_of(tensors)
        self._ranks = [0] if self._mesh is None else sorted(self._mesh.mesh.flatten().tolist())
        self._part = 0 if self._mesh is None else self._ranks.index(self._mesh.get_rank())
        self._survey = self._surveyed(tensors)
        ranks = self._together(lambda: [list(each.items()) for each in self._survey])
        self._layout = Layout.of(dict(ranks[0][0]), dict(ranks[0][1]), [dict(each[2]) for each in ranks])
        self._copy: list[dict[str, Any]] = [{} for _ in self._layout.parts[self._part]]
        self._current = False  # whether the copy is the last version
        self._versions: list[Version] = []
        self.followers: list[int] = []
        self.bytes_sent = 0
        self._store = Store(to, storage_options) if isinstance(to, (str, os.PathLike)) else None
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
            DanceError: Another publisher writes to the same location, or another rank has failed.
            OSError: Writing has failed. Followers still see the last complete version.
        """
        tensors = named(self._weights)
        token = self._together(partial(self._begin, tensors))[0]
        if (store := self._store) and not self._current:  # an interrupted commit may have taken effect
            found = self._together(lambda: [] if self._part else [vars(each) for each in store.versions()])
            self._versions = [Version(**entry) for entry in found[0]]
        new = Version(number=self.version + 1, token=token, layout=self._layout.name, digest="")
        patched, self._current = self._current, False
        digests: list[str] = []
        patches = self._compare(tensors, digests, patched)
        with ExitStack() as stack:
            if store:
                name = f"{new.name}.{self._part}"
                write: Callable[..., int] = partial(store.write, f"{name}.patch")
            else:
                spool = stack.enter_context(tempfile.NamedTemporaryFile())
                write = partial(write_records, spool)
            parts = self._together(lambda: [write(patches) if patched else len(list(patches)), digests])
            new = replace(
                new,
                digest=combined(each for _, part in parts for each in part),
                patch=sum(size for size, _ in parts) if patched else None,
            )
            if store:
                self.bytes_sent += parts[self._part][0]
                self._commit(store, new)
            else:
                self._serve(new, spool.name)
        self._current = True
        return self.version

    def _surveyed(self, tensors: Mapping[str, Any]) -> list[dict[str, Any]]:
        described = {name: describe(name, tensor, self._dtype) for name, tensor in tensors.items()}
        return [described, tied_names(tensors), {name: shard(tensor)[1] for name, tensor in tensors.items()}]

    def _begin(self, tensors: Mapping[str, Any]) -> str:
        for old, new in zip(self._survey, self._surveyed(tensors), strict=True):
            if name := next((name for name in old | new if old.get(name) != new.get(name)), None):
                raise ValueError(
                    f"publish: {name!r} was added, removed, resized, cast or tied since this Publisher was "
                    "created; create a new one"
                )
        return secrets.token_hex(4)

    def _compare(self, tensors: Mapping[str, Any], digests: list[str], patched: bool) -> Iterator[bytes]:
        """Brings the copy up to date and notes its digests; yields the patch of each batch if ``patched``."""
        for batch, copy in zip(self._layout.parts[self._part], self._copy, strict=True):
            new = {key: _on_cpu(view, self._dtype, not copy) for key, view in views(tensors, batch).items()}
            patch = diff(copy, new) if patched else None
            if copy:
                for key, tensor in new.items():
                    View(key, copy[key]).assign(View(key, tensor))
            else:
                copy.update(new)
            digests.append(digest(copy) if patch is None else patch.result)
            if patch is not None:
                yield patch.to_bytes()

    def _commit(self, store: Store, new: Version) -> None:
        fulls = [each.number for each in self._versions if each.full is not None]
        if new.patch is None or new.number - fulls[-1] >= self._full_every:
            records = (diff({}, copy).to_bytes() for copy in self._copy)
            sizes = self._together(lambda: store.write(f"{new.name}.{self._part}.full", records))
            self.bytes_sent += sizes[self._part]
            new = replace(new, full=sum(sizes))
            fulls.append(new.number)
        oldest = fulls[-self._keep :][0]
        # The entry before the oldest stays without files: its followers need only the next patch.
        versions = [replace(v, patch=None, full=None) for v in self._versions if v.number == oldest - 1]
        versions += [each for each in (*self._versions, new) if each.number >= oldest]
        self._together(lambda: None if self._part else store.commit(versions, self._versions, self._layout))
        self._versions = versions

    def _serve(self, new: Version, spool: str) -> None:
        # A full version is made on request; the huge size makes followers prefer the patch.
        self._versions = [*self._versions[-1:], replace(new, full=1 << 62)]
        index = None if self._part else json.dumps(self._ranks).encode() + b"\n" + index_text(self._versions)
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
    dtype = dtype if dtype is not None and "float" in str(view.dtype) else view.dtype
    if isinstance(view, np.ndarray):
        return view.astype(dtype, order="C", copy=copy)
    return view.to("cpu", dtype, copy=copy).contiguous()
