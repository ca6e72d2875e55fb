"""`Follower`: keeps a model's weights equal to those of a `Publisher`."""

from __future__ import annotations

import json
import math
import os
import tempfile
import time
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from dance.patches.downloads import Call, Downloads
from dance.patches.index import Index, Route, Version
from dance.patches.layout import Layout, combined, mesh_of, named
from dance.patches.locations import Location
from dance.patches.patch import Patch, PatchError, WrongBaseError
from dance.patches.progress import LOG
from dance.patches.records import framed, read_records
from dance.patches.target import OnChange, Target

if TYPE_CHECKING:
    from dance.patches.peers import Peers

_SPOOL_NBYTES = 1 << 24  # a larger patch from a process group is buffered in a temporary file


class Follower:
    """Updates a model's weights in place to the newest published version, without a copy of them.

    Weights that equal a stored version, such as the checkpoint that training began with, need only the
    patches since then. Any others are overwritten by a full version. With FSDP2 or other DTensors, all ranks
    of the model create a follower and make each call together; only the first one downloads.

    Args:
        weights: A module, or a mapping of names to torch or NumPy tensors or views, with the publisher's
            shapes and dtypes. Any device, and any sharding. Names may have or lack a prefix.
        source: The publisher's folder, fsspec URL or process group.
        src: In a process group, the global rank of the publisher; with FSDP2, the lowest.
        storage_options: Arguments of the fsspec file system, such as credentials.
        subset: Whether ``weights`` may lack published tensors, as a pipeline stage does.
        padded: Names of tensors that are larger here than published. Their ends are left alone.

    Attributes:
        version: The version that the weights hold. None before the first, and after an error that left them
            between two versions: do not use them until `update` has succeeded.
        changed: The names of the tensors that the last `update` or `apply` has changed.
        bytes_received: Bytes of the patches and full versions that have been applied.

    Raises:
        ValueError: An argument is wrong.

    Example:
        >>> follower = Follower(model, "s3://bucket/run")  # doctest: +SKIP
        >>> if follower.update(timeout=60):  # doctest: +SKIP
        ...     print("now at version", follower.version)
    """

    def __init__(
        self,
        weights: Any,
        source: Any,
        *,
        src: int = 0,
        storage_options: Mapping[str, Any] | None = None,
        subset: bool = False,
        padded: Collection[str] = (),
    ) -> None:
        self._mesh = mesh_of(named(weights))
        self._target = Target(weights, self._mesh, subset, padded)
        self._held: Version | None = None
        self.changed: list[str] = []
        self.bytes_received = 0
        self._source: Downloads | Peers
        if isinstance(source, (str, os.PathLike)):
            self._source = Downloads(Location(source, storage_options))
            weakref.finalize(self, self._source.stop)
            return
        from dance.patches import peers

        self._source = peers.Peers(source, src)
        if src == self._source.rank or src not in self._source.ranks:
            raise ValueError(f"Follower: src={src}: expected the publisher, another of {self._source.ranks}")

    @property
    def version(self) -> int | None:
        return None if self._held is None else self._held.number

    def update(self, timeout: float = 0.0, *, on_change: OnChange | None = None) -> bool:
        """Downloads the newest version and writes it into the weights, once it has arrived intact.

        Args:
            timeout: The most seconds to wait for a new version and its download; failed requests are
                repeated meanwhile. A download that takes longer continues in the background for the next
                call. With 0, the call looks once and finishes the download. Over a process group, each call
                waits for one `Publisher.publish`, up to the timeout of the group.
            on_change: See `apply`.

        Returns:
            Whether the weights have a new version.

        Raises:
            ValueError: Names, shapes or dtypes differ from the publisher's, or a tensor cannot be written.
            PatchError: A needed file is damaged; a later call succeeds after the next full version.
            PeerError: The publisher in the process group has ended.
            OSError: Reading has failed; call it again.
        """
        self.changed = []
        if not isinstance(source := self._source, Downloads):
            try:
                self._receive(source, on_change)
            finally:
                source.done()
            return True
        if timeout is None or math.isnan(timeout):
            raise ValueError(
                f"update: timeout: expected seconds, got {timeout}; math.inf waits without a limit"
            )
        end_s = time.monotonic() + timeout
        for is_last in (False, True):
            wait = partial(source.wait, Call(end_s, finishes=timeout <= 0))
            while (is_ready := self._news(source, wait)) is None:
                pass
            try:
                if is_ready:
                    self.apply(on_change=on_change)
                    self._agreed(source.check)
                break
            except WrongBaseError as error:
                if is_last:
                    raise
                LOG.warning("%s", error)
        return bool(is_ready)

    def prefetch(self) -> bool:
        """Keeps a download going in the background, and returns at once; call it between requests.

        The first call that finds a version reads the weights, to see which version they hold.

        Returns:
            Whether a new version has arrived, so that `apply` can write it. It was the newest one when its
            download began, unless that has failed on the way.

        Raises:
            ValueError: As for `update`, or the source is a process group.
            PatchError: As for `update`.
            OSError: The last try to read has failed; the next call begins another.

        Example:
            >>> if follower.prefetch():  # doctest: +SKIP
            ...     follower.apply()
        """
        source = self._downloads("prefetch")
        while (is_ready := self._news(source, source.poll)) is None:
            pass
        return is_ready

    def apply(self, *, on_change: OnChange | None = None) -> bool:
        """Writes what `prefetch` has downloaded into the weights; nothing else may use them meanwhile.

        Args:
            on_change: Called with ``(name, indices, values)`` for the elements that have changed: increasing
                int64 indices into the flattened tensor, and the new values, both on the CPU. A tensor of over
                four million elements comes in several calls. After an error, all elements are handed out.

        Returns:
            Whether the weights have a new version.

        Raises:
            WrongBaseError: Something else has changed the weights; `prefetch` now downloads a full version.
            ValueError: As for `prefetch`.
        """
        source, self.changed = self._downloads("apply"), []
        steps = self._agreed(lambda: [(vars(version), kind) for version, kind in source.take()])
        if not (route := [(Version(**version), kind) for version, kind in steps]):
            return False
        try:
            self._write(route, self._shared(source.records), on_change)
        except WrongBaseError:
            source.locate((route[-1][0].layout, ""))
            raise WrongBaseError(
                "something else has changed the follower's weights; a full version will replace them"
            ) from None
        source.applied()
        return True

    def _downloads(self, method: str) -> Downloads:
        if not isinstance(self._source, Downloads):
            raise ValueError(f"{method} needs a folder or a URL; over a process group, call update")
        return self._source

    def _news(self, source: Downloads, ask: Callable[[], bool | str | None]) -> bool | None:
        answer: bool | str | None = self._agreed(ask)
        if not isinstance(answer, str):
            return answer
        source.locate(self._target.adopt(Layout(**json.loads(answer))))
        return None

    def _shared(self, read: Callable[[], Iterable[bytes]]) -> Iterable[bytes]:
        if self._mesh is None:
            return read()
        from dance.patches.shards import shared

        return shared(read, self._mesh)

    def _agreed(self, read: Callable[[], Any]) -> Any:
        """Returns the JSON value that ``read`` returns at the first rank, so that all take the same steps."""
        return json.loads(b"".join(self._shared(lambda: [json.dumps(read()).encode()])))

    def _write(self, route: Route, records: Iterable[bytes], on_change: OnChange | None) -> None:
        def counted() -> Iterator[bytes]:
            for record in records:
                self.bytes_received += len(record)
                self._held = None
                yield record

        try:
            self.changed = self._target.write(route, counted(), on_change)
        except WrongBaseError:
            self._held = None
            raise
        self._held = route[-1][0]

    def _receive(self, peers: Peers, on_change: OnChange | None) -> None:
        """Takes the next version from a process group, whose index has that one and the one before."""
        versions = tuple(peers.versions())
        new, held = versions[-1], self._held
        if held is not None and held.name == versions[0].name and held.layout == new.layout:
            state = held.state
        else:
            state = self._target.adopt(Layout(**self._agreed(lambda: json.loads(peers.layout(new).text))))
        route = Index(versions=versions).route(state)
        with suppress(WrongBaseError):  # something else has changed the weights
            if not route:
                return self._write([(new, "same")], (), on_change)
            if [kind for _, kind in route] == ["patch"]:
                with tempfile.SpooledTemporaryFile(_SPOOL_NBYTES) as spool:
                    for data in framed(self._from_peers(peers, new, "patch")):
                        spool.write(data)
                    spool.seek(0)
                    return self._write(route, read_records(spool), on_change)
        return self._write([(new, "full")], self._from_peers(peers, new, "full"), on_change)

    def _from_peers(self, peers: Peers, version: Version, kind: str) -> Iterator[bytes]:
        """Yields checked patches, one for each batch; raises at the end if the version's digest differs."""
        results = []
        for part in range(len(self._target.layout.parts)):
            for record in self._shared(partial(peers.records, version, part, kind)):
                results.append(Patch.from_bytes(record).result)
                yield record
        if combined(results) != version.digest:
            raise PatchError(f"version {version.number} has arrived damaged; call update again")
