"""Downloads versions in a background thread, into temporary files.

An *attempt* is one run of the thread: it reads the version index, and downloads a version route.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from dance.base.progress import Progress
from dance.base.transcript import announce
from dance.base.write_text import format_bytes
from dance.patches.index import INDEX_FILE, Fingerprint, Form, Index, Route, Step
from dance.patches.layout import Layout, hash_texts
from dance.patches.patch import LOG, PatchError, UnknownEncodingError
from dance.patches.records import Record, Spool, format_file_name, parse_layout

if TYPE_CHECKING:
    from dance.patches.locations import Location
    from dance.patches.peers import GroupLocation

_MIN_PAUSE_S = 0.01  # between two attempts
_MAX_PAUSE_S = 1.0
_IDLE_BACKOFF = 1.3  # the pause grows by this factor after each attempt without a new version
_GRACE_S = 1.0  # the time that an attempt gets, however short the timeout is
_MAX_BLOCK_S = 5.0  # the other ranks of a sharded follower wait in a collective meanwhile
_MAX_EXPIRED_ROUTES = 4  # routes per attempt that the publisher deletes during their download


class _StoppedError(Exception):
    """Ends the thread."""


class Download(NamedTuple):
    """A step that has arrived intact."""

    step: Step
    records: list[Record]


class Downloader:
    """Downloads versions for a follower. ``ready`` has the route that the follower may apply and clear.

    Only the follower's thread may read the weights. So `wait` and `poll` yield a layout as JSON when they
    need the weights' fingerprint in it, and the follower passes that to `restart` before it continues them.
    """

    def __init__(self, location: Location | GroupLocation) -> None:
        self.ready: list[Download] = []
        self._location = location
        self._thread = threading.Thread()
        self._stop_event = threading.Event()
        self._attempt_start_s = 0.0
        self._next_attempt_s = 0.0
        self._pause_s = _MIN_PAUSE_S
        self._error: BaseException | None = None  # of the last attempt
        self._warnings: set[str] = set()  # those logged since the last bytes arrived

        self._index: Index | None = None
        self._layout: Layout | None = None
        self._needs_fingerprint = False
        self._arrived: list[Download] = []  # ready only at the end of the route, which may begin long ago
        self._patch_spool = Spool()  # patches share one file
        # What the weights will hold once all downloads are applied.
        self._fingerprint: Fingerprint | None = None
        self._version_name = ""
        self._is_late = False  # the last route was more than a single patch
        self._is_slow = False  # the publisher has deleted versions that this follower still needed

    # ---- in the follower's thread

    def wait(self, deadline_s: float, finishes_download: bool) -> Iterator[bytes]:
        """Makes attempts until a version is ready or `time.monotonic` has passed ``deadline_s``.

        It yields empty bytes every few seconds. With ``finishes_download``, it waits for a running attempt
        even after the deadline.
        """
        has_attempted = False  # the attempt of an earlier call may have read an older index
        while True:
            if self._thread.is_alive():
                end_s = math.inf if finishes_download else max(deadline_s, self._attempt_start_s + _GRACE_S)
                if time.monotonic() >= end_s:
                    break
                self._thread.join(min(_MAX_BLOCK_S, _seconds_until(end_s)))
                yield b""
                continue
            self._collect_downloads()
            if self._needs_fingerprint:
                yield self._request_fingerprint()
            elif has_attempted:
                if not self._should_retry() or time.monotonic() >= deadline_s:
                    break
                if self._error is not None:
                    self._warn_once(f"cannot follow, and tries again: {self._error}")
                time.sleep(_seconds_until(min(self._next_attempt_s, deadline_s)))
                yield b""
            self._start_attempt()
            has_attempted = True
        if not self.ready:
            self.raise_pending_error()

    def poll(self) -> Iterator[bytes]:
        """Starts an attempt if one is due, and does not wait for it."""
        if not self._thread.is_alive():
            self._collect_downloads()
            if self._needs_fingerprint:
                yield self._request_fingerprint()
            if self._error is None and time.monotonic() >= self._next_attempt_s:
                self._start_attempt()
        if not self.ready:
            self.raise_pending_error()

    def restart(self, fingerprint: Fingerprint) -> None:
        """Drops all downloads. The next attempt begins at weights with this fingerprint."""
        self.stop(timeout_s=None)
        self._stop_event.clear()
        self._fingerprint = fingerprint
        self._version_name = ""
        self.ready = []
        self._arrived = []
        self._next_attempt_s = 0.0

    def read_route(self) -> Iterator[bytes]:
        """Yields the record of each ready step for the first batch, then those for the second, and so on."""
        records_by_step = [download.records for download in self.ready if download.records]
        for batch_records in zip(*records_by_step, strict=True):
            for record in batch_records:
                yield record.spool.read(record.start, record.nbytes)

    def clear_route(self) -> None:
        """Frees the ready downloads, once they are applied."""
        self.ready = []
        self._patch_spool = Spool()

    def raise_pending_error(self) -> None:
        """Raises the error of the last attempt, once."""
        error = self._error
        self._error = None
        if error is not None:
            raise error

    def release_publisher(self) -> None:
        """Lets a publisher that waits for this follower continue, unless an attempt still talks to it."""
        if not self._thread.is_alive():
            self._location.release()

    def stop(self, timeout_s: float | None = _GRACE_S) -> None:
        """Ends the thread, at the latest when the interpreter exits: it must not be in C++ code then."""
        self._stop_event.set()
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(timeout_s)

    def _collect_downloads(self) -> None:
        for download in self._arrived:
            _add_download(self.ready, download)
        self._arrived = []

    def _request_fingerprint(self) -> bytes:
        assert self._layout is not None
        self._needs_fingerprint = False
        return self._layout.text.encode()

    def _should_retry(self) -> bool:
        """Returns whether the last attempt found nothing new, or met an error that may pass."""
        if self._error is None:
            return not self.ready
        return isinstance(self._error, OSError)

    def _start_attempt(self) -> None:
        self._attempt_start_s = time.monotonic()
        self._thread = threading.Thread(target=self._run_attempt, name="dance-download", daemon=True)
        self._thread.start()

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            LOG.warning("%s", text)
        self._warnings.add(text)

    # ---- in the background

    def _run_attempt(self) -> None:
        """Catches up, keeps any error for the follower's thread, and schedules the next attempt."""
        try:
            self._catch_up()
            self._error = None
        except _StoppedError:
            pass
        except BaseException as error:
            self._error = error
        self._pause_s = _MIN_PAUSE_S if self._arrived else min(_IDLE_BACKOFF * self._pause_s, _MAX_PAUSE_S)
        self._next_attempt_s = time.monotonic() + self._pause_s

    def _catch_up(self) -> None:
        """Downloads a route to the newest version, and another if one of its files is lost or damaged."""
        failures: dict[Form, Exception] = {}
        while (index := self._refresh_index()) and index.versions[-1].name != self._version_name:
            newest = index.versions[-1]
            if self._layout is None or self._layout.name != newest.layout:
                self._layout = parse_layout(self._location.read(f"{newest.layout}.layout"), newest)
            if self._fingerprint is None or self._fingerprint.layout != newest.layout:
                self._needs_fingerprint = True
                return
            route = self._choose_route(index, failures)
            if self._download_route(route, failures):
                self._is_late = len(route) > 1 or route[0].kind == "full"
                self._is_slow &= self._is_late
                return

    def _refresh_index(self) -> Index | None:
        """Reads the index, and returns the newest one seen so far; None if the file is missing."""
        url = self._location.display_url
        try:
            index = Index.parse(self._location.read(INDEX_FILE), f"{url}/{INDEX_FILE}")
        except FileNotFoundError:
            self._warn_once(f"nothing is published at {url}: check the address, or start the publisher")
            return None
        if self._index is None or index.written_s >= self._index.written_s:  # a cache may send an older one
            self._index = index
        return self._index

    def _choose_route(self, index: Index, failures: Mapping[Form, Exception]) -> Route:
        """Returns the cheapest route without the forms that have failed. Raises if there is none."""
        expired_forms = failures.keys() - index.forms
        if len(expired_forms) >= _MAX_EXPIRED_ROUTES:
            raise FileNotFoundError(
                f"versions in {self._location.display_url} are deleted faster than this follower "
                "downloads them; leave the Publisher's `keep` unset, or publish less often"
            )
        is_listed = any(version.fingerprint == self._fingerprint for version in index.versions)
        if expired_forms or (self._is_late and not is_listed):
            self._is_slow = True
        usable_index = index.drop_forms(failures)
        route = usable_index.find_route(self._fingerprint, only_lasting=self._is_slow)
        route = route or usable_index.find_route(self._fingerprint)
        if route:
            return route
        for form, error in failures.items():
            if form not in expired_forms:
                raise error
        raise PatchError(f"{INDEX_FILE} names no full version of these weights")

    def _download_route(self, route: Route, failures: dict[Form, Exception]) -> bool:
        """Downloads each step. If a form is lost or damaged, adds it to ``failures`` and returns False."""
        progress = Progress(
            f"downloading version {route[-1].version.number} from {self._location.display_url}",
            total=sum(version.sizes.get(kind, 0) for version, kind in route),
            report=partial(announce, LOG),
        )
        for step in route:
            version, kind = step
            try:
                records = [] if kind == "same" else self._download_records(step, progress)
            except (FileNotFoundError, PermissionError, UnknownEncodingError) as error:
                failures[step.form] = error
                return False
            except PatchError as error:
                failures[step.form] = type(error)(
                    f"version {version.number} ({version.name}.*.{kind}) has arrived damaged: {error}; if "
                    "that repeats, following resumes with the next full version"
                )
                return False
            _add_download(self._arrived, Download(step, records))
            self._fingerprint = version.fingerprint
            self._version_name = version.name
        return True

    def _download_records(self, step: Step, progress: Progress) -> list[Record]:
        """Returns the verified records of all parts of a form. Raises PatchError if one is damaged."""
        assert self._layout is not None
        spool = Spool() if step.kind == "full" else self._patch_spool
        records = []
        for part, batches in enumerate(self._layout.parts):
            name = format_file_name(step.version, step.kind, part)
            path = self._location.local_path(name) if step.kind == "full" else None
            if path is None:
                with closing(self._location.stream(name)) as blocks:
                    spool.write(self._track_blocks(blocks, progress))
            else:
                spool = Spool(path)
            for record in spool.scan(len(batches)):
                self._check_not_stopped()
                records.append(record)
        if hash_texts(record.digest for record in records) != step.version.digest:
            raise PatchError("its files belong to another version")
        return records

    def _track_blocks(self, blocks: Iterator[bytes], progress: Progress) -> Iterator[bytes]:
        """Yields the blocks of a file, which make earlier errors obsolete."""
        for block in blocks:
            self._check_not_stopped()
            self._error = None
            self._warnings = set()
            done = progress.done + len(block)
            progress.update(done, note=format_bytes(done))
            yield block

    def _check_not_stopped(self) -> None:
        if self._stop_event.is_set():
            raise _StoppedError


def _add_download(downloads: list[Download], download: Download) -> None:
    """Appends a download. A full version replaces all before it."""
    if download.step.kind == "full":
        downloads.clear()
    downloads.append(download)


def _seconds_until(time_s: float) -> float:
    return max(0.0, time_s - time.monotonic())
