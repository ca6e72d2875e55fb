"""`Follower`: keeps a model's weights equal to those of a `Publisher`."""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from dance.patches.elements import View, digests
from dance.patches.layout import (
    Batch,
    Layout,
    combined,
    describe,
    mesh_of,
    named,
    overlap,
    shard,
    tied_names,
    views,
)
from dance.patches.patch import Patch, PatchError, WrongBaseError
from dance.patches.stores import Store, Version, read_records, write_records
from dance.patches.tensors import apply, digest

if TYPE_CHECKING:
    from dance.patches.peers import Peers

_POLL_S = 0.01, 1.0  # the first pause between two reads of the index, and the longest
_SPOOL_NBYTES = 1 << 24  # a larger patch is buffered in a temporary file


class Follower:
    """Updates a model's weights in place to the newest published version, without a copy of them.

    Weights that equal a stored version, such as the checkpoint that training began with, need only the
    patches since then. Any others are overwritten by a full version. With FSDP2 or other DTensors, all ranks
    of the model create a follower and call `update` together; only the first one downloads.

    Args:
        weights: A module, or a mapping of names to torch or NumPy tensors, with the publisher's names, shapes
            and dtypes. Any device, and any sharding.
        source: The publisher's folder, fsspec URL or process group.
        src: In a process group, the global rank of the publisher; with FSDP2, the lowest.
        storage_options: Arguments of the fsspec file system, such as credentials.

    Attributes:
        version: The version that the weights hold. None before the first, and after an error that left them
            between two versions: do not use them until `update` has succeeded.
        bytes_received: Bytes of patches and full versions so far.

    Raises:
        ValueError: An argument is wrong.

    Example:
        >>> follower = Follower(model, "s3://bucket/run")  # doctest: +SKIP
        >>> if follower.update(timeout=60):  # doctest: +SKIP
        ...     print("now at version", follower.version)
    """

    def __init__(
        self, weights: Any, source: Any, *, src: int = 0, storage_options: Mapping[str, Any] | None = None
    ) -> None:
        self._weights, self._mesh = weights, mesh_of(named(weights))
        self._held: Version | None = None
        self._layout: Layout | None = None
        self.bytes_received = 0
        self._source: Store | Peers
        if isinstance(source, (str, os.PathLike)):
            self._source = Store(source, storage_options)
            return
        from dance.patches import peers

        self._source = peers.Peers(source, src)
        if src == self._source.rank or src not in self._source.ranks:
            raise ValueError(f"Follower: src={src}: expected the publisher, another of {self._source.ranks}")

    @property
    def version(self) -> int | None:
        return None if self._held is None else self._held.number

    def update(self, timeout: float = 0.0) -> bool:
        """Brings the weights to the newest version; a patch is applied once all of it has arrived intact.

        Args:
            timeout: Seconds to wait for a new version in a folder or at a URL. Over a process group, each
                call waits for one `Publisher.publish`, up to the timeout of the group.

        Returns:
            Whether there was a new version.

        Raises:
            ValueError: Names, shapes or dtypes differ from the publisher's, or a tensor cannot be written.
            PatchError: A needed file is damaged; a later call succeeds after the next full version.
            PeerError: The publisher in the process group has ended.
            OSError: Reading has failed; call it again.
        """
        if not isinstance(self._source, Store):
            try:
                self._catch_up(self._source.versions())
            finally:
                self._source.done()
            return True
        if timeout is None:
            raise ValueError("update: timeout: expected seconds, got None; math.inf waits without a limit")
        end_s, pause_s = time.monotonic() + timeout, _POLL_S[0]
        while not (versions := self._versions()) or versions[-1] == self._held:
            if (left_s := self._agreed(lambda: end_s - time.monotonic())) <= 0:
                return False
            time.sleep(min(pause_s, left_s))
            pause_s = min(1.3 * pause_s, _POLL_S[1])
        while True:
            try:
                self._catch_up(versions)
                return True
            except OSError:  # noqa: PERF203 - try again if files were pruned meanwhile
                oldest, versions = versions[0], self._versions()
                if not versions or versions[0] == oldest:
                    raise

    def _shared(self, read: Callable[[], Iterable[bytes]]) -> Iterable[bytes]:
        if self._mesh is None:
            return read()
        from dance.patches.shards import shared

        return shared(read, self._mesh)

    def _agreed(self, read: Callable[[], Any]) -> Any:
        """Returns the JSON value that ``read`` returns at the first rank, so that all take the same steps."""
        return json.loads(b"".join(self._shared(lambda: [json.dumps(read()).encode()])))

    def _versions(self) -> list[Version]:
        return [Version(**each) for each in self._agreed(lambda: list(map(vars, self._source.versions())))]

    def _catch_up(self, versions: list[Version]) -> None:
        written = named(self._weights)
        self._write(written, versions)
        for name, tensor in named(self._weights).items():
            ours, theirs = (View(name, shard(each)[0]) for each in (written[name], tensor))
            if ours.place() != theirs.place() and digests([ours]) != digests([theirs]):
                self._held = None
                raise ValueError(
                    f"Follower: the model or mapping returns a copy of {name!r}, so the update was lost; "
                    "follow with a dict of tensors, and load that into the model"
                )

    def _write(self, weights: dict[str, Any], versions: list[Version]) -> None:
        if self._layout is None or self._layout.name != versions[-1].layout:
            self._layout = Layout(**self._agreed(lambda: json.loads(self._source.layout(versions[-1]).text)))
        layout = self._layout
        tensors, untied = _matched(weights, layout)
        copies = untied if self._mesh is None else untied + [(each, name) for name, each in tensors.items()]

        def visit(batch: Batch, work: Callable[[dict[str, Any]], Any]) -> Any:
            """Calls ``work`` with the memory of a batch, and then updates the tensors that copy it."""
            if self._mesh is None:
                pieces = views(tensors, batch)
            else:
                from dance.patches.shards import gathered

                pieces = gathered(tensors, batch, self._mesh)
            result = work(pieces)
            for (name, box), piece in zip(batch, pieces.values(), strict=True):
                for own, index in (overlap(each, box) for each, source in copies if source == name):
                    View(name, own).assign(View(name, piece[index]))
            return result

        def advance(steps: list[Version], first: str) -> None:
            for number, version in enumerate(steps):
                self._load(version, "patch" if number else first, layout.parts, visit)

        full = max(number for number, version in enumerate(versions) if version.full is not None)
        held = versions.index(self._held) if self._held in versions else -1
        if held < 0 or any(version.patch is None for version in versions[held + 1 :]):
            own = layout.name, combined(visit(batch, digest) for part in layout.parts for batch in part)
            held = max((at for at, v in enumerate(versions) if (v.layout, v.digest) == own), default=-1)
            if held >= 0:
                self._held = versions[held]
        sizes = [version.patch for version in versions[held + 1 : full + 1]]
        if held >= 0 and None not in sizes and sum(filter(None, sizes)) <= (versions[full].full or 0):
            try:
                return advance(versions[held + 1 :], "patch")
            except WrongBaseError:  # something else has changed the weights
                pass
            except (PatchError, FileNotFoundError):
                if self._held in versions[full:]:  # the full version leads to the same patch
                    raise
        return advance(versions[full:], "full")

    def _load(self, version: Version, kind: str, parts: list[list[Batch]], visit: Callable[..., Any]) -> None:
        """Applies a version as a patch or in full; `_held` is None from the first write on."""
        batches = [batch for part in parts for batch in part]
        records = self._records(version, kind, len(parts), len(batches))
        with tempfile.SpooledTemporaryFile(_SPOOL_NBYTES) as spool:
            if kind == "patch":
                write_records(spool, records)
                spool.seek(0)
                records = read_records(spool)
            for number, record in enumerate(records):
                self._held = None
                visit(batches[number], partial(apply, patch=record))
        self._held = version

    def _records(self, version: Version, kind: str, num_parts: int, num_batches: int) -> Iterator[bytes]:
        """Yields checked patches, one for each batch; raises at the end if the version's digest differs."""
        results = []
        try:
            for part in range(num_parts):
                for record in self._shared(partial(self._source.records, version, part, kind)):
                    self.bytes_received += len(record)
                    results.append(Patch.from_bytes(record).result)
                    if len(results) <= num_batches:
                        yield record
            if combined(results) != version.digest:
                raise PatchError("a file is truncated or belongs to another version")
        except PatchError as error:
            raise PatchError(
                f"version {version.number} ({version.name}.*.{kind}) is damaged: {error}; following resumes "
                "with the next full version"
            ) from error


def _matched(own: dict[str, Any], layout: Layout) -> tuple[dict[str, Any], list[tuple[Any, str]]]:
    """Returns the tensors by published name, and those tied only at the publisher, each with its source."""
    tensors: dict[str, Any] = {}
    untied, tied = [], tied_names(own)
    owners: dict[str, str] = {}  # first local name of each group of tied tensors -> its published name
    for name in (name for name in own if name in layout.tensors):
        published, memory = layout.tied.get(name, name), tied.get(name, name)
        if (here := describe(name, own[name])) != layout.tensors[name]:
            raise ValueError(
                f"Follower: {name!r} is {here} here, but published as {layout.tensors[name]}; "
                "build the same model, and cast it or pass dtype= to the Publisher"
            )
        if (view := View(name, shard(own[name])[0])).numel and not view.writable():
            raise ValueError(f"Follower: {name!r} is read-only or expanded; pass a writable array or tensor")
        if owners.get(memory, published) != published:
            raise ValueError(
                f"Follower: {name!r} is tied to {owners[memory]!r} here, but not at the publisher; untie "
                "them, or publish the module instead of copies of its tensors"
            )
        if memory not in owners and tensors.setdefault(published, own[name]) is not own[name]:
            untied.append((own[name], published))
        owners[memory] = published
    missing = [name for name in layout.tensors if layout.tied.get(name, name) not in tensors]
    extra = [name for name in own if tied.get(name, name) not in owners]
    if missing or extra:
        problem = (
            f"{missing[0]!r} is published but missing here" if missing else f"{extra[0]!r} is not published"
        )
        raise ValueError(
            f"Follower: {problem}; pass the same model (with PEFT, wrap both alike), or a mapping of the "
            "published tensors"
        )
    return tensors, untied
