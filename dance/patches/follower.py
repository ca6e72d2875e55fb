"""`Follower`: keeps a model's weights equal to those of a `Publisher`.

A `Downloader` fetches versions from a folder, a URL or a process group, and `Target` writes them into the
weights.

torch is optional, so `peers` and `shards` are imported only where they are used.
"""

from __future__ import annotations

import json
import math
import os
import time
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from dance.patches.downloads import Downloader
from dance.patches.index import Fingerprint, Step, Version
from dance.patches.layout import Layout
from dance.patches.locations import Location
from dance.patches.patch import LOG, WrongBaseError
from dance.patches.target import UNKNOWN_DIGEST, OnChange, Target
from dance.patches.weights import collect_tensors, find_mesh


class Follower:
    """Updates a model's weights in place to the newest published version, without a copy of them.

    Weights that equal a stored version, such as the checkpoint that training began with, need only the
    patches since then. Any others are overwritten by a full version. With FSDP2 or other DTensors, all ranks
    of the model create a follower and make each call together; only the first one downloads.

    In an inference server, pass views of the engine's tensors under the published names, which
    `checkpoint_views` gives for a transformers model:

    - For fused tensors, pass slices such as ``{"q_proj.weight": qkv[:q]}``, which may be transposed.
    - For a padded vocabulary, pass ``embedding[:vocabulary]``. If it was padded and then sharded, pass a
      DTensor of the padded shape, and name it in ``padded``.
    - Under tensor parallelism, pass ``DTensor.from_local(shard, mesh, [Shard(0)])`` for each shard or slice.
    - If you cannot view the tensors, follow with a copy, and pass the changes on: ``changed`` suits SGLang,
      and ``on_change`` suits vLLM.

    It needs room for one full version in TMPDIR, and `apply` takes up to an eighth of the model's size in
    memory. HTTP needs the package aiohttp, and S3 the permission s3:GetObject. A broken download begins its
    file again. With ``subset`` the patches of the whole model are still downloaded.

    Args:
        weights: A module, or a mapping of names to torch or NumPy tensors or views, with the publisher's
            names, shapes and dtypes. Any device, and any sharding.
        source: The publisher's folder, fsspec URL or process group.
        src: In a process group, the global rank of the publisher.
        storage_options: Arguments of the fsspec file system, such as credentials.
        subset: Whether ``weights`` may lack published tensors, as a pipeline stage does.
        padded: Names of tensors that are larger here than published. Their ends are left alone.

    Attributes:
        version: The version that the weights hold. None before the first, and after an error in writing
            them: do not use them until `update` has brought a full version.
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
        self.version: int | None = None
        self.changed: list[str] = []
        self.bytes_received = 0
        self._is_in_group = not isinstance(source, (str, os.PathLike))
        if self._is_in_group:
            from dance.patches.peers import GroupLocation

            self._downloader = Downloader(GroupLocation(source, src))
        else:
            self._downloader = Downloader(Location(source, storage_options))
        weakref.finalize(self, self._downloader.stop)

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
        if self._is_in_group:
            timeout = 0.0
        if timeout is None or math.isnan(timeout):
            raise ValueError(
                f"update: timeout: expected seconds, got {timeout}; math.inf waits without a limit"
            )
        wait = partial(self._downloader.wait, time.monotonic() + timeout, finishes_download=timeout <= 0)
        try:
            return self._wait_and_apply(wait, on_change)
        except WrongBaseError as error:
            LOG.warning("%s", error)
            return self._wait_and_apply(wait, on_change)  # the downloader now fetches a full version
        finally:
            self._downloader.release_publisher()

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
        if self._is_in_group:
            raise ValueError("prefetch needs a folder or a URL; over a process group, call update")
        return self._advance_download(self._downloader.poll)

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
            ValueError: As for `update`.
        """
        downloader = self._downloader
        self.changed = []
        steps = self._run_on_first(lambda: [(vars(step.version), step.kind) for step, _ in downloader.ready])
        route = [Step(Version(**fields), kind) for fields, kind in steps]
        if not route:
            return False
        self.version = None
        try:
            self.changed = self._target.write(route, self._read_records(), on_change)
        except BaseException as error:
            downloader.restart(Fingerprint(route[-1].version.layout, UNKNOWN_DIGEST))
            if isinstance(error, WrongBaseError):
                raise WrongBaseError(
                    "something else has changed the follower's weights; a full version will replace them"
                ) from None
            raise
        downloader.clear_route()
        self.version = route[-1].version.number
        return True

    def _wait_and_apply(self, wait: Callable[[], Iterable[bytes]], on_change: OnChange | None) -> bool:
        """Applies the versions that arrive in time, and returns whether there were any."""
        is_ready = self._advance_download(wait)
        if is_ready:
            self.apply(on_change=on_change)
            self._run_on_first(self._downloader.raise_pending_error)  # the rest of the route may have failed
        return is_ready

    def _advance_download(self, wait_or_poll: Callable[[], Iterable[bytes]]) -> bool:
        """Gives the downloader the fingerprints that it asks for. Returns whether a version is ready."""
        for layout_text in self._read_on_first(wait_or_poll):
            if layout_text:
                layout = Layout(**json.loads(layout_text))
                self._downloader.restart(self._target.adopt_layout(layout))
        return self._run_on_first(lambda: bool(self._downloader.ready))

    def _read_records(self) -> Iterator[bytes]:
        for record in self._read_on_first(self._downloader.read_route):
            self.bytes_received += len(record)
            yield record

    def _read_on_first(self, read: Callable[[], Iterable[bytes]]) -> Iterable[bytes]:
        """Runs ``read`` on the first rank of a sharded model. All ranks get its records or its error."""
        if self._mesh is None:
            return read()
        from dance.patches.shards import broadcast_records

        return broadcast_records(read, self._mesh)

    def _run_on_first[Result](self, function: Callable[[], Result]) -> Result:
        """Runs ``function`` on the first rank. All get its result as JSON, and so take the same steps."""
        [text] = self._read_on_first(lambda: [json.dumps(function()).encode()])
        result: Result = json.loads(text)
        return result
