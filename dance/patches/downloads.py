"""Downloads versions in a background thread, into temporary files, and resumes where it was interrupted."""

from __future__ import annotations

import errno
import math
import tempfile
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import IO

from dance.patches.index import INDEX, Form, Index, Route, Version
from dance.patches.layout import Layout, combined
from dance.patches.locations import Location, NoBucketError
from dance.patches.patch import Patch, PatchError
from dance.patches.progress import LOG, Progress
from dance.patches.records import HEAD_NBYTES, LARGEST_RECORD, file_of, parse_layout

_POLL_S = 0.01, 1.0  # the first pause between two requests, and the longest
_SILENT_S = 60.0  # without a new byte, after which a download raises; a later call resumes it
_GRACE_S = 1.0  # that a look at the index gets, however short the timeout is
_SLICE_S = 5.0  # the other ranks of a sharded follower wait in a collective meanwhile
_SPOOL_NBYTES = 1 << 22  # more is kept in a temporary file
_MOST_OVERTAKEN = 4


class _StoppedError(Exception):
    """Ends the thread."""


class _Spool:
    """A file that one thread appends to while another reads it."""

    def __init__(self, path: str | None = None) -> None:
        self._file: IO[bytes] = open(path, "rb") if path else tempfile.SpooledTemporaryFile(_SPOOL_NBYTES)  # noqa: SIM115
        self._lock = threading.Lock()
        self.size = self._file.seek(0, 2)
        weakref.finalize(self, _close, self._file)

    def append(self, data: bytes) -> None:
        try:
            with self._lock:
                self._file.seek(self.size)
                self._file.write(data)
                self._file.flush()
        except OSError as error:
            text = f"{error.strerror} for a download; free some space, or set TMPDIR to another folder"
            raise OSError(error.errno, text, tempfile.gettempdir()) from None
        self.size += len(data)

    def read(self, start: int, nbytes: int) -> bytes:
        with self._lock:
            self._file.seek(start)
            return self._file.read(nbytes)


def _close(file: IO[bytes]) -> None:
    with suppress(OSError):  # it flushes, and the disk may be full
        file.close()


class _Step:
    """One form of a version, as far as it has arrived: the place of each record, which has been checked."""

    def __init__(self, version: Version, kind: str, spool: _Spool) -> None:
        self.version, self.kind, self.form = version, kind, (version.name, kind)
        self.records: list[tuple[_Spool, int, int]] = []
        self.results: list[str] = []
        self.nbytes = self.part = 0
        self.begin(spool, spool.size)

    def begin(self, spool: _Spool, start: int) -> None:
        """Continues with the file of the next part, which begins at ``start`` of ``spool``."""
        self.spool, self.start, self._scanned = spool, start, start

    def scan(self) -> Iterator[None]:
        """Checks the records that have become complete, and yields after each."""
        while (start := self._scanned + HEAD_NBYTES) <= self.spool.size:
            nbytes = int.from_bytes(self.spool.read(self._scanned, HEAD_NBYTES), "little")
            if nbytes > min(LARGEST_RECORD, self.version.sizes[self.kind]):
                raise PatchError("a file does not consist of patches")
            if start + nbytes > self.spool.size:
                return
            self.results.append(Patch.from_bytes(self.spool.read(start, nbytes)).result)
            self.records.append((self.spool, start, nbytes))
            self._scanned = start + nbytes
            yield


@dataclass
class Call:
    """One call of a follower, which waits until ``end_s``; if it ``finishes``, for its download, too."""

    end_s: float
    finishes: bool
    looked_s: float = -math.inf


class Downloads:
    """What a follower has downloaded and not yet applied. Each look at the index has a thread of its own."""

    def __init__(self, location: Location) -> None:
        self._location = location
        self._thread = threading.Thread()
        self._lock, self._stopped = threading.Lock(), threading.Event()
        self._index: Index | None = None
        self._layout: Layout | None = None
        self._wanted = False  # whether the follower must say which state its weights have in that layout
        self._state: tuple[str, str] | None = None  # of the weights, once all steps are applied
        self._name = ""  # of the version that they hold then
        self._steps: list[_Step] = []
        self._taken: list[_Step] = []
        self._partial: _Step | None = None
        self._end: _Step | None = None  # the last step when `poll` last found the thread ended
        self._patches = _Spool()
        self._is_late = self._is_slow = False  # it has needed a full version; it has lost the trail since
        self._error: BaseException | None = None
        self._said: set[str] = set()  # since the last bytes arrived
        self._pause_s, self._next_s = _POLL_S[0], 0.0

    # ---- in the follower's thread

    def wait(self, call: Call) -> bool | str | None:
        """Returns whether steps are ready, or the text of a layout for `locate`; None: call it again."""
        if not self._thread.is_alive():
            if self._wanted:
                call.looked_s = -math.inf
                return self._wanted_layout()
            if call.looked_s > -math.inf:
                is_final = self._is_fatal() if self._error else self._steps
                if is_final or time.monotonic() >= call.end_s:
                    return self._result()
                if self._error is not None:
                    self._say(f"cannot follow, and tries again: {self._error}")
                time.sleep(max(0.0, min(self._next_s, call.end_s) - time.monotonic()))
            self._start()
            call.looked_s = time.monotonic()
        end_s = math.inf if call.finishes else max(call.end_s, call.looked_s + _GRACE_S)
        self._thread.join(max(0.0, min(_SLICE_S, end_s - time.monotonic())))
        return self._result() if self._thread.is_alive() and time.monotonic() >= end_s else None

    def poll(self) -> bool | str:
        """Like `wait`, without waiting. A route is ready at its end, since it may begin at an old version."""
        if not self._thread.is_alive():
            if self._wanted:
                return self._wanted_layout()
            self._end = self._steps[-1] if self._steps else None
            if self._error is None and time.monotonic() >= self._next_s:
                self._start()
        return self._result() and self._end in self._steps

    def locate(self, state: tuple[str, str]) -> None:
        """Begins anew from weights that have this layout and digest."""
        self._halt()
        self._state, self._name, self._steps, self._next_s = state, "", [], 0.0

    def take(self) -> Route:
        """Returns the steps that are complete; `records` and `applied` refer to them."""
        self._taken = self._steps
        return [(step.version, step.kind) for step in self._taken]

    def records(self) -> Iterator[bytes]:
        """Yields the record of each step for the first batch, then those for the second, and so on."""
        for places in zip(*(step.records for step in self._taken if step.records), strict=True):
            yield from (spool.read(start, nbytes) for spool, start, nbytes in places)

    def applied(self) -> None:
        with self._lock:
            self._steps = [step for step in self._steps if step not in self._taken]
            self._taken, self._patches = [], _Spool()

    def check(self) -> None:
        """Raises the error of the last look, once."""
        error, self._error = self._error, None
        if error is not None:
            raise error

    def stop(self) -> None:
        """Ends the thread, at the latest when the interpreter exits: it must not be in the core then."""
        self._stopped.set()
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(_GRACE_S)

    def _halt(self) -> None:
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join()
        self._stopped.clear()

    def _wanted_layout(self) -> str:
        assert self._layout is not None
        self._wanted = False
        return self._layout.text

    def _is_fatal(self) -> bool:
        return isinstance(self._error, NoBucketError) or not isinstance(self._error, OSError)

    def _result(self) -> bool:
        if not self._steps:
            self.check()
        return bool(self._steps)

    def _start(self) -> None:
        self._thread = threading.Thread(target=self._run, name="dance-download", daemon=True)
        self._thread.start()

    def _say(self, text: str) -> None:
        if text not in self._said:
            LOG.warning("%s", text)
        self._said.add(text)

    # ---- in the background

    def _run(self) -> None:
        before = self._name
        try:
            self._catch_up()
            self._error = None
        except _StoppedError:
            pass
        except BaseException as error:
            self._error = error
        self._pause_s = _POLL_S[0] if self._name != before else min(1.3 * self._pause_s, _POLL_S[1])
        self._next_s = time.monotonic() + self._pause_s

    def _catch_up(self) -> None:
        """Downloads a route to the newest version, and another if one of its files is lost or damaged."""
        failures: dict[Form, Exception] = {}
        overtaken = 0
        while (index := self._look()) is not None and (newest := index.versions[-1]).name != self._name:
            if self._layout is None or self._layout.name != newest.layout:
                self._layout = parse_layout(self._location.read(f"{newest.layout}.layout"), newest)
            if self._state is None or self._state[0] != newest.layout:
                self._wanted = True
                return
            if (route := self._route(index, failures)) is None:
                listed = [error for form, error in failures.items() if form in index.forms]
                raise listed[0] if listed else PatchError(f"{INDEX} names no full version of these weights")
            if overtaken >= _MOST_OVERTAKEN:
                raise FileNotFoundError(
                    f"versions in {self._location.shown} are deleted faster than this follower downloads "
                    "them; leave the Publisher's `keep` unset, or publish less often"
                )
            form = ("", "")
            try:
                progress = self._progress(route)
                for version, kind in route:
                    form = version.name, kind
                    self._add(self._download(version, kind, progress))
            except (FileNotFoundError, PermissionError, PatchError) as error:
                failures[form] = error
                self._partial = None if isinstance(error, PatchError) else self._partial
                if form not in (self._look() or index).forms:
                    overtaken, self._is_slow = overtaken + 1, True
                continue
            if not route:  # the weights are those of the newest version already
                self._add(_Step(newest, "same", self._patches))
            self._is_late = any(kind == "full" for _, kind in route) or len(route) > 1
            self._is_slow &= self._is_late
            return

    def _look(self) -> Index | None:
        """Returns the newest index that has been seen."""
        shown = self._location.shown
        try:
            index = Index.parse(self._location.read(INDEX), f"{shown}/{INDEX}")
        except NoBucketError:
            raise
        except FileNotFoundError:
            self._say(f"nothing is published at {shown}: check the address, or start the publisher")
            return None
        if self._index is None or not index.precedes(self._index):
            self._index = index
        return self._index

    def _route(self, index: Index, failures: dict[Form, Exception]) -> Route | None:
        begun = {self._partial.form: self._partial.nbytes} if self._partial else {}
        if self._is_late and all(each.state != self._state for each in index.versions):
            self._is_slow = True
        lasting = [(each.name, "full") for each in index.versions if each.number in index.lasting[-1:]]
        return index.without(failures).route(self._state, begun, [*lasting, *begun] if self._is_slow else ())

    def _progress(self, route: Route) -> Progress:
        what = f"downloading version {route[-1][0].number if route else 0} from {self._location.shown}"
        is_begun = self._partial and any(self._partial.form == (v.name, kind) for v, kind in route[:1])
        done = self._partial.nbytes if self._partial and is_begun else 0
        return Progress(what, sum(version.sizes[kind] for version, kind in route), done)

    def _add(self, step: _Step) -> None:
        with self._lock:
            self._steps = [step] if step.kind == "full" else [*self._steps, step]
        self._state, self._name, self._partial = step.version.state, step.version.name, None

    def _download(self, version: Version, kind: str, progress: Progress) -> _Step:
        assert self._layout is not None
        parts = self._layout.parts
        if self._partial is None or self._partial.form != (version.name, kind):
            self._partial = _Step(version, kind, _Spool() if kind == "full" else self._patches)
        step = self._partial
        try:
            while step.part < len(parts):
                name, due = file_of(version, step.part, kind), sum(map(len, parts[: step.part + 1]))
                if kind == "full" and (path := self._location.local_path(name)):  # needs no copy
                    step.begin(_Spool(path), 0)
                    for _ in step.scan():
                        self._proceed(progress, step.records[-1][2])
                else:
                    self._fetch(step, name, due, progress)
                if len(step.records) != due:
                    raise PatchError("a file is truncated")
                step.part += 1
                step.begin(step.spool, step.spool.size)
            if combined(step.results) != version.digest:
                raise PatchError("its files belong to another version")
        except PatchError as error:
            raise PatchError(
                f"version {version.number} ({version.name}.*.{kind}) is damaged: {error}; following resumes "
                "with the next full version"
            ) from None
        return step

    def _fetch(self, step: _Step, name: str, due: int, progress: Progress) -> None:
        """Appends a file to the step, until that has ``due`` records or the file has no more bytes."""
        heard_s, pause_s = time.monotonic(), _POLL_S[0]
        ends: list[int] = []  # without a length, a connection that is closed early looks like the end
        while len(step.records) < due and ends.count(step.nbytes) < 2:
            try:
                for data in self._location.stream(name, step.spool.size - step.start):
                    step.spool.append(data)
                    step.nbytes += len(data)
                    if step.nbytes > step.version.sizes[step.kind]:
                        raise PatchError("a file is longer than the index says")
                    [*step.scan()]
                    self._proceed(progress, len(data))
                    heard_s, pause_s = time.monotonic(), _POLL_S[0]
                ends.append(step.nbytes)
            except OSError as error:  # noqa: PERF203 - it repeats the request
                is_lasting = error.errno in (errno.ENOENT, errno.EACCES, errno.EPERM, errno.EISDIR)
                if (
                    is_lasting
                    or error.filename == tempfile.gettempdir()
                    or time.monotonic() - heard_s > _SILENT_S
                ):
                    raise
                if pause_s > _POLL_S[0]:
                    self._say(f"a download is interrupted, and will resume: {error}")
                if self._stopped.wait(pause_s):
                    raise _StoppedError from None
                pause_s = min(2 * pause_s, _POLL_S[1])

    def _proceed(self, progress: Progress, nbytes: int) -> None:
        if self._stopped.is_set():
            raise _StoppedError
        self._error, self._said = None, set()
        progress.advance(nbytes)
