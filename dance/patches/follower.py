"""`Follower`: keeps a model's weights equal to those of a `Publisher`.

Versions come from a `Downloader` (a folder or URL) or from the `Peers` of a process group, and `Target`
writes them into the weights.

torch is optional, so `peers` and `shards` are imported only where they are used.
"""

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
from typing import TYPE_CHECKING, Any, TypeVar

from dance.patches.downloads import Downloader, Status, WaitState
from dance.patches.index import Fingerprint, Index, Route, Step, Version
from dance.patches.layout import Layout, hash_texts
from dance.patches.locations import Location
from dance.patches.patch import LOG, Patch, PatchError, WrongBaseError
from dance.patches.records import frame_records, read_records
from dance.patches.target import UNKNOWN_DIGEST, OnChange, Target
from dance.patches.weights import collect_tensors, find_mesh

if TYPE_CHECKING:
    from dance.patches.peers import Peers

_SPOOL_NBYTES = 1 << 24  # a larger patch from a process group is buffered in a temporary file

_Result = TypeVar("_Result")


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
        self._mesh = find_mesh(collect_tensors(weights))
        self._target = Target(weights, self._mesh, subset, padded)
        self._version: Version | None = None
        self.changed: list[str] = []
        self.bytes_received = 0
        self._source: Downloader | Peers
        if isinstance(source, (str, os.PathLike)):
            self._source = Downloader(Location(source, storage_options))
            weakref.finalize(self, self._source.stop)
        else:
            self._source = _join_group(source, src)

    @property
    def version(self) -> int | None:
        return None if self._version is None else self._version.number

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
        source = self._source
        if not isinstance(source, Downloader):
            try:
                self._update_from_peers(source, on_change)
            finally:
                source.finish()
            return True
        if timeout is None or math.isnan(timeout):
            raise ValueError(
                f"update: timeout: expected seconds, got {timeout}; math.inf waits without a limit"
            )
        deadline_s = time.monotonic() + timeout
        finishes_download = timeout <= 0
        try:
            return self._wait_and_apply(source, WaitState(deadline_s, finishes_download), on_change)
        except WrongBaseError as error:
            LOG.warning("%s", error)
        # `apply` has restarted the downloader, which now fetches a full version.
        return self._wait_and_apply(source, WaitState(deadline_s, finishes_download), on_change)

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
        downloader = self._require_downloader("prefetch")
        return self._ask_until_decided(downloader, downloader.poll)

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
        downloader = self._require_downloader("apply")
        self.changed = []
        route = self._take_route(downloader)
        if not route:
            return False
        try:
            self._write(route, self._read_on_first(downloader.read_route), on_change)
        except WrongBaseError:
            downloader.restart(Fingerprint(route[-1].version.layout, UNKNOWN_DIGEST))
            raise WrongBaseError(
                "something else has changed the follower's weights; a full version will replace them"
            ) from None
        downloader.release_route()
        return True

    def _require_downloader(self, method: str) -> Downloader:
        if not isinstance(self._source, Downloader):
            raise ValueError(f"{method} needs a folder or a URL; over a process group, call update")
        return self._source

    def _wait_and_apply(self, downloader: Downloader, state: WaitState, on_change: OnChange | None) -> bool:
        """Applies the versions that arrive in time, and returns whether there were any."""
        is_ready = self._ask_until_decided(downloader, partial(downloader.wait, state))
        if is_ready:
            self.apply(on_change=on_change)
            self._run_on_first(downloader.raise_pending_error)  # the rest of the route may have failed
        return is_ready

    def _ask_until_decided(self, downloader: Downloader, get_status: Callable[[], Status]) -> bool:
        """Calls ``get_status`` until it says whether a version is ready, and returns that."""
        while True:
            status = self._run_on_first(get_status)
            if isinstance(status, bool):
                return status
            if isinstance(status, str):  # the downloader needs the weights' fingerprint in this layout
                layout = Layout(**json.loads(status))
                downloader.restart(self._target.adopt_layout(layout))

    def _take_route(self, downloader: Downloader) -> Route:
        """Returns the steps that the first rank has downloaded."""
        steps = self._run_on_first(
            lambda: [(vars(version), kind) for version, kind in downloader.take_route()]
        )
        return [Step(Version(**fields), kind) for fields, kind in steps]

    def _read_on_first(self, read: Callable[[], Iterable[bytes]]) -> Iterable[bytes]:
        """Runs ``read`` on the first rank of a sharded model. All ranks get its records or its error."""
        if self._mesh is None:
            return read()
        from dance.patches.shards import broadcast_records

        return broadcast_records(read, self._mesh)

    def _run_on_first(self, function: Callable[[], _Result]) -> _Result:
        """Runs ``function`` on the first rank. All get its result as JSON, and so take the same steps."""
        [text] = self._read_on_first(lambda: [json.dumps(function()).encode()])
        result: _Result = json.loads(text)
        return result

    def _write(self, route: Route, records: Iterable[bytes], on_change: OnChange | None) -> None:
        """Applies the records of a route, and updates `version`, ``changed`` and ``bytes_received``."""

        def track_records() -> Iterator[bytes]:
            for record in records:
                self.bytes_received += len(record)
                self._version = None  # from the first record on, the weights are between two versions
                yield record

        try:
            self.changed = self._target.write(route, track_records(), on_change)
        except WrongBaseError:
            self._version = None
            raise
        self._version = route[-1].version

    def _update_from_peers(self, peers: Peers, on_change: OnChange | None) -> None:
        """Takes the next version from a process group: as a patch if that fits, and else in full."""
        index = peers.receive_index()
        version = index.versions[-1]
        route = index.find_route(self._find_fingerprint(peers, index))
        with suppress(WrongBaseError):  # something else has changed the weights
            if not route:
                self._write([Step(version, "same")], (), on_change)
                return
            if route == [Step(version, "patch")]:
                self._receive_patch(peers, route[0], on_change)
                return
        step = Step(version, "full")
        self._write([step], self._receive_records(peers, step), on_change)

    def _find_fingerprint(self, peers: Peers, index: Index) -> Fingerprint:
        """Returns the fingerprint of the weights. They are read unless they hold the previous version."""
        previous_version = index.versions[0]
        new_version = index.versions[-1]
        version = self._version
        if (
            version is not None
            and version.name == previous_version.name
            and version.layout == new_version.layout
        ):
            return version.fingerprint
        fields = self._run_on_first(lambda: json.loads(peers.request_layout(new_version).text))
        return self._target.adopt_layout(Layout(**fields))

    def _receive_patch(self, peers: Peers, step: Step, on_change: OnChange | None) -> None:
        """Receives a whole patch before applying it, so that a lost publisher leaves the weights intact."""
        with tempfile.SpooledTemporaryFile(_SPOOL_NBYTES) as spool:
            for data in frame_records(self._receive_records(peers, step)):
                spool.write(data)
            spool.seek(0)
            self._write([step], read_records(spool), on_change)

    def _receive_records(self, peers: Peers, step: Step) -> Iterator[bytes]:
        """Yields the verified record of each batch; raises at the end if the version's digest differs."""
        digests = []
        for part in range(len(self._target.layout.parts)):  # one per publishing rank
            for record in self._read_on_first(partial(peers.request_records, part, step.kind)):
                digests.append(Patch.from_bytes(record).result)
                yield record
        if hash_texts(digests) != step.version.digest:
            raise PatchError(f"version {step.version.number} has arrived damaged; call update again")


def _join_group(group: object, src: int) -> Peers:
    """Returns this rank's end of a process group in which rank ``src`` publishes."""
    from dance.patches.peers import Peers

    peers = Peers(group, src)
    remedy = "pass the global rank that runs the Publisher as src"
    if src == peers.rank:
        raise ValueError(f"Follower: src={src} is this follower's own rank; {remedy}")
    if src not in peers.ranks:
        raise ValueError(f"Follower: src={src!r} is not among the group's ranks {peers.ranks}; {remedy}")
    return peers
