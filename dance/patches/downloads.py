"""Downloads versions in a background thread, into temporary files, and resumes where it was interrupted.

An *attempt* is one run of the thread: it reads the version index, and downloads a version route.
"""

from __future__ import annotations

import errno
import math
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial

from dance.base.progress import Progress
from dance.base.transcript import announce
from dance.base.write_text import format_bytes
from dance.patches.index import INDEX_FILE, Fingerprint, Form, Index, Route, Step, Version
from dance.patches.layout import Layout, hash_texts
from dance.patches.locations import Location
from dance.patches.patch import LOG, PatchError, UnknownEncodingError
from dance.patches.records import format_file_name, parse_layout
from dance.patches.spool import Download, Spool
from dance.patches.storage_errors import NoBucketError

_MIN_PAUSE_S = 0.01  # between two requests
_MAX_PAUSE_S = 1.0
_IDLE_BACKOFF = 1.3  # the pause grows by this factor after each attempt without a new version
_SILENT_S = 60.0  # without a new byte, after which a download raises; a later call resumes it
_GRACE_S = 1.0  # the time that an attempt gets, however short the timeout is
_MAX_BLOCK_S = 5.0  # per call of `wait`: the other ranks of a sharded follower wait in a collective meanwhile
_MAX_EXPIRED_ROUTES = 4  # routes per attempt that the publisher deletes during their download

# True: downloads are ready to be applied. False: none are. None: undecided, so ask again.
# A string is a layout as JSON: pass the weights' fingerprint in that layout to `restart`, and ask again.
Status = bool | str | None


class _StoppedError(Exception):
    """Ends the thread."""


@dataclass
class WaitState:
    """The state that repeated calls of `Downloader.wait` share. Times are those of `time.monotonic`."""

    deadline_s: float
    finishes_download: bool  # whether to wait for a running attempt even after the deadline
    attempt_start_s: float = -math.inf  # of the last attempt that these calls have started

    @property
    def has_attempted(self) -> bool:
        return self.attempt_start_s > -math.inf


class Downloader:
    """Downloads versions for a follower, and holds them until they are applied."""

    def __init__(self, location: Location) -> None:
        self._location = location
        self._thread = threading.Thread()
        self._lock = threading.Lock()  # for replacing `_downloads`
        self._stop_event = threading.Event()
        self._index: Index | None = None
        self._layout: Layout | None = None
        self._needs_fingerprint = False  # only the follower's thread may read the weights to compute it

        # What the weights will hold once all downloads are applied.
        self._fingerprint: Fingerprint | None = None
        self._version_name = ""

        self._downloads: list[Download] = []  # complete ones; the list is replaced, never changed
        self._taken_downloads: list[Download] = []  # those that the follower is applying
        self._partial_download: Download | None = None
        self._route_end: Download | None = None  # the last download when `poll` last found the thread ended
        self._patch_spool = Spool()  # patches share one file

        self._is_late = False  # the last route was more than a single patch
        self._is_slow = False  # the publisher has deleted versions that this follower still needed
        self._error: BaseException | None = None  # of the last attempt
        self._warnings: set[str] = set()  # those logged since the last bytes arrived
        self._pause_s = _MIN_PAUSE_S
        self._next_attempt_s = 0.0

    # ---- in the follower's thread

    def wait(self, state: WaitState) -> Status:
        """Waits a few seconds at most for a new version, and starts an attempt if none is running."""
        if not self._thread.is_alive():
            if self._needs_fingerprint:
                state.attempt_start_s = -math.inf  # that attempt could not download, so it does not count
                return self._request_fingerprint()
            if state.has_attempted:
                if not self._should_retry() or time.monotonic() >= state.deadline_s:
                    return self._check_ready()
                if self._error is not None:
                    self._warn_once(f"cannot follow, and tries again: {self._error}")
                time.sleep(_seconds_until(min(self._next_attempt_s, state.deadline_s)))
            self._start_attempt()
            state.attempt_start_s = time.monotonic()

        deadline_s = max(state.deadline_s, state.attempt_start_s + _GRACE_S)
        if state.finishes_download:
            deadline_s = math.inf
        self._thread.join(min(_MAX_BLOCK_S, _seconds_until(deadline_s)))
        if self._thread.is_alive() and time.monotonic() >= deadline_s:
            return self._check_ready()
        return None

    def poll(self) -> Status:
        """Like `wait`, without waiting. A route is ready at its end, since it may begin at an old version."""
        if not self._thread.is_alive():
            if self._needs_fingerprint:
                return self._request_fingerprint()
            self._route_end = self._downloads[-1] if self._downloads else None
            if self._error is None and time.monotonic() >= self._next_attempt_s:
                self._start_attempt()
        return self._check_ready() and self._route_end in self._downloads

    def restart(self, fingerprint: Fingerprint) -> None:
        """Drops the complete downloads. The next attempt begins at weights with this fingerprint."""
        self._stop_event.set()
        if self._thread.is_alive():
            self._thread.join()
        self._stop_event.clear()
        self._fingerprint = fingerprint
        self._version_name = ""
        self._downloads = []
        self._next_attempt_s = 0.0

    def take_route(self) -> Route:
        """Returns the steps that are completely downloaded. `read_route` and `release_route` follow."""
        self._taken_downloads = self._downloads
        return [download.step for download in self._taken_downloads]

    def read_route(self) -> Iterator[bytes]:
        """Yields the record of each step for the first batch, then those for the second, and so on."""
        records_by_step = [download.records for download in self._taken_downloads if download.records]
        for batch_records in zip(*records_by_step, strict=True):
            for record in batch_records:
                yield record.read()

    def release_route(self) -> None:
        """Frees the downloads of `take_route`, once they are applied."""
        with self._lock:
            self._downloads = [
                download for download in self._downloads if download not in self._taken_downloads
            ]
            self._taken_downloads = []
            self._patch_spool = Spool()

    def raise_pending_error(self) -> None:
        """Raises the error of the last attempt, once."""
        error = self._error
        self._error = None
        if error is not None:
            raise error

    def stop(self) -> None:
        """Ends the thread, at the latest when the interpreter exits: it must not be in C++ code then."""
        self._stop_event.set()
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(_GRACE_S)

    def _request_fingerprint(self) -> Status:
        assert self._layout is not None
        self._needs_fingerprint = False
        return self._layout.text

    def _should_retry(self) -> bool:
        """Returns whether the last attempt found nothing new, or met an error that may pass."""
        if self._error is None:
            return not self._downloads
        return isinstance(self._error, OSError) and not isinstance(self._error, NoBucketError)

    def _check_ready(self) -> bool:
        """Returns whether any download is complete. If none is, it raises the last attempt's error."""
        if not self._downloads:
            self.raise_pending_error()
        return bool(self._downloads)

    def _start_attempt(self) -> None:
        self._thread = threading.Thread(target=self._run_attempt, name="dance-download", daemon=True)
        self._thread.start()

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            LOG.warning("%s", text)
        self._warnings.add(text)

    # ---- in the background

    def _run_attempt(self) -> None:
        """Catches up, keeps any error for the follower's thread, and schedules the next attempt."""
        previous_name = self._version_name
        try:
            self._catch_up()
            self._error = None
        except _StoppedError:
            pass
        except BaseException as error:
            self._error = error
        if self._version_name == previous_name:
            self._pause_s = min(_IDLE_BACKOFF * self._pause_s, _MAX_PAUSE_S)
        else:
            self._pause_s = _MIN_PAUSE_S
        self._next_attempt_s = time.monotonic() + self._pause_s

    def _catch_up(self) -> None:
        """Downloads a route to the newest version, and another if one of its files is lost or damaged."""
        failures: dict[Form, Exception] = {}
        num_expired_routes = 0
        while True:
            index = self._refresh_index()
            if index is None or index.versions[-1].name == self._version_name:
                return
            newest_version = index.versions[-1]
            self._refresh_layout(newest_version)
            if self._fingerprint is None or self._fingerprint.layout != newest_version.layout:
                self._needs_fingerprint = True
                return
            route = self._choose_route(index, failures)
            if num_expired_routes >= _MAX_EXPIRED_ROUTES:
                raise FileNotFoundError(
                    f"versions in {self._location.display_url} are deleted faster than this follower "
                    "downloads them; leave the Publisher's `keep` unset, or publish less often"
                )
            if not route:  # the weights are those of the newest version already
                self._add_download(Download(Step(newest_version, "same"), self._patch_spool))
                break
            failed_form = self._download_route(route, failures)
            if failed_form is None:
                break
            new_index = self._refresh_index()
            if new_index is not None and failed_form not in new_index.forms:
                num_expired_routes += 1
                self._is_slow = True

        self._is_late = len(route) > 1 or any(step.kind == "full" for step in route)
        if not self._is_late:
            self._is_slow = False

    def _refresh_index(self) -> Index | None:
        """Reads the index, and returns the newest one seen so far; None if the file is missing."""
        url = self._location.display_url
        try:
            index = Index.parse(self._location.read(INDEX_FILE), f"{url}/{INDEX_FILE}")
        except NoBucketError:
            raise
        except FileNotFoundError:
            self._warn_once(f"nothing is published at {url}: check the address, or start the publisher")
            return None
        if self._index is None or not index.precedes(self._index):
            self._index = index
        return self._index

    def _refresh_layout(self, version: Version) -> None:
        if self._layout is None or self._layout.name != version.layout:
            self._layout = parse_layout(self._location.read(f"{version.layout}.layout"), version)

    def _choose_route(self, index: Index, failures: Mapping[Form, Exception]) -> Route:
        """Returns the cheapest route without the forms that have failed. Raises if there is none."""
        downloaded_nbytes = {}
        if self._partial_download is not None:
            downloaded_nbytes[self._partial_download.step.form] = self._partial_download.nbytes
        if self._is_late and all(version.fingerprint != self._fingerprint for version in index.versions):
            self._is_slow = True
        # A slow follower stays with what it has begun, or takes the full version that will be kept longest.
        preferred_forms: set[Form] = set()
        if self._is_slow:
            preferred_forms.update(downloaded_nbytes)
            for version in index.versions:
                if index.lasting and version.number == index.lasting[-1]:
                    preferred_forms.add(Form(version.name, "full"))

        route = index.drop_forms(failures).find_route(self._fingerprint, downloaded_nbytes, preferred_forms)
        if route is not None:
            return route
        for form, error in failures.items():
            if form in index.forms:
                raise error
        raise PatchError(f"{INDEX_FILE} names no full version of these weights")

    def _download_route(self, route: Route, failures: dict[Form, Exception]) -> Form | None:
        """Downloads each step. If a form is lost or damaged, adds it to ``failures`` and returns it."""
        progress = Progress(
            f"downloading version {route[-1].version.number} from {self._location.display_url}",
            total=sum(version.sizes[kind] for version, kind in route),
            done=self._resume_or_begin(route[0]).nbytes,
            report=partial(announce, LOG),
        )
        for step in route:
            download = self._resume_or_begin(step)
            try:
                self._download_files(download, progress)
            except (FileNotFoundError, PermissionError) as error:
                failures[step.form] = error
                return step.form
            except UnknownEncodingError as error:
                self._partial_download = None
                failures[step.form] = error
                return step.form
            except PatchError as error:
                self._partial_download = None
                failures[step.form] = PatchError(
                    f"version {step.version.number} ({step.version.name}.*.{step.kind}) is damaged: {error}; "
                    "following resumes with the next full version"
                )
                return step.form
            self._add_download(download)
        return None

    def _resume_or_begin(self, step: Step) -> Download:
        """Returns the partial download if it is that of ``step``; else a new one replaces it."""
        if self._partial_download is None or self._partial_download.step.form != step.form:
            spool = Spool() if step.kind == "full" else self._patch_spool
            self._partial_download = Download(step, spool)
        return self._partial_download

    def _add_download(self, download: Download) -> None:
        """Hands a complete download to the follower's thread. A full version replaces all before it."""
        version, kind = download.step
        with self._lock:
            self._downloads = [download] if kind == "full" else [*self._downloads, download]
        self._fingerprint = version.fingerprint
        self._version_name = version.name
        self._partial_download = None

    def _download_files(self, download: Download, progress: Progress) -> None:
        """Completes a download, with a file per publishing rank. Raises PatchError if one is damaged."""
        assert self._layout is not None
        batch_counts = [len(batches) for batches in self._layout.parts]
        version, kind = download.step
        while download.part < len(batch_counts):
            name = format_file_name(version, download.part, kind)
            num_records = sum(batch_counts[: download.part + 1])
            path = self._location.local_path(name) if kind == "full" else None
            if path is None:
                self._fetch_file(download, name, num_records, progress)
            else:
                download.use_local_file(path)
                while record := download.scan_record():
                    self._note_progress(progress, record.nbytes)
            if len(download.records) != num_records:
                raise PatchError("a file is truncated")
            download.finish_file()
        if hash_texts(record.digest for record in download.records) != version.digest:
            raise PatchError("its files belong to another version")

    def _fetch_file(self, download: Download, name: str, num_records: int, progress: Progress) -> None:
        """Appends a file to the download, until that has ``num_records`` or the file has no more bytes."""
        last_data_s = time.monotonic()
        pause_s = _MIN_PAUSE_S
        last_end = None
        while len(download.records) < num_records:
            try:
                for data in self._location.stream(name, download.file_offset):
                    download.append(data)
                    self._note_progress(progress, len(data))
                    last_data_s = time.monotonic()
                    pause_s = _MIN_PAUSE_S
            except OSError as error:
                if _is_permanent(error) or time.monotonic() - last_data_s > _SILENT_S:
                    raise
                if pause_s > _MIN_PAUSE_S:  # it has failed twice in a row
                    self._warn_once(f"a download is interrupted, and will resume: {error}")
                if self._stop_event.wait(pause_s):
                    raise _StoppedError from None
                pause_s = min(2 * pause_s, _MAX_PAUSE_S)
                continue
            # Without a length, a connection that is closed early looks like the end. So it must end twice.
            if download.nbytes == last_end:
                return
            last_end = download.nbytes

    def _note_progress(self, progress: Progress, nbytes: int) -> None:
        """Counts new bytes, which make earlier errors obsolete. Ends the thread if it was told to stop."""
        if self._stop_event.is_set():
            raise _StoppedError
        self._error = None
        self._warnings = set()
        done = progress.done + nbytes
        progress.update(done, note=format_bytes(done))


def _seconds_until(time_s: float) -> float:
    return max(0.0, time_s - time.monotonic())


def _is_permanent(error: OSError) -> bool:
    """Returns whether repeating the request cannot help."""
    is_from_spool = error.filename == tempfile.gettempdir()
    return is_from_spool or error.errno in (errno.ENOENT, errno.EACCES, errno.EPERM, errno.EISDIR)
