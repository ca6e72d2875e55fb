"""Holds the downloaded bytes of a version until a follower applies them."""

from __future__ import annotations

import os
import tempfile
import threading
import weakref
from contextlib import suppress
from typing import IO, NamedTuple

from dance.patches.index import Step
from dance.patches.patch import Patch, PatchError
from dance.patches.records import LENGTH_NBYTES, MAX_RECORD_NBYTES

_MAX_MEMORY_NBYTES = 1 << 22  # more is kept in a temporary file


class Spool:
    """A temporary file that one thread appends to while another reads it, or the read-only file ``path``."""

    def __init__(self, path: str | None = None) -> None:
        self._file: IO[bytes]
        if path is None:
            self._file = tempfile.SpooledTemporaryFile(_MAX_MEMORY_NBYTES)  # noqa: SIM115
        else:
            self._file = open(path, "rb")  # noqa: SIM115
        self._lock = threading.Lock()
        self.size = self._file.seek(0, os.SEEK_END)
        weakref.finalize(self, _close, self._file)

    def append(self, data: bytes) -> None:
        """Adds bytes at the end. An OSError has the temporary folder as its ``filename``."""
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


class SpooledRecord(NamedTuple):
    """The position of a verified record, and the digest of the batch that it produces."""

    spool: Spool
    start: int
    nbytes: int
    digest: str

    def read(self) -> bytes:
        return self.spool.read(self.start, self.nbytes)


class Download:
    """The patch or the full copy of one version, as far as it has arrived."""

    def __init__(self, step: Step, spool: Spool) -> None:
        self.step = step
        self.records: list[SpooledRecord] = []
        self.nbytes = 0  # received so far, of all files
        self.part = 0  # the number of the current file
        self._begin_file(spool, spool.size)

    def _begin_file(self, spool: Spool, start: int) -> None:
        self._spool = spool
        self._file_start = start
        self._scan_position = start

    @property
    def file_offset(self) -> int:
        """The bytes of the current file that have arrived."""
        return self._spool.size - self._file_start

    @property
    def _expected_nbytes(self) -> int:
        return self.step.version.sizes[self.step.kind]

    def use_local_file(self, path: str) -> None:
        """Takes the current file from ``path``, without a copy. The caller then scans its records."""
        self._begin_file(Spool(path), 0)

    def finish_file(self) -> None:
        self.part += 1
        self._begin_file(self._spool, self._spool.size)

    def append(self, data: bytes) -> None:
        """Adds bytes to the current file, and verifies the records that they complete."""
        self._spool.append(data)
        self.nbytes += len(data)
        if self.nbytes > self._expected_nbytes:
            raise PatchError("a file is longer than the index says")
        while self.scan_record() is not None:
            pass

    def scan_record(self) -> SpooledRecord | None:
        """Verifies the next record, and adds it to ``records``. Returns None if it is not complete yet."""
        start = self._scan_position + LENGTH_NBYTES
        if start > self._spool.size:
            return None
        nbytes = int.from_bytes(self._spool.read(self._scan_position, LENGTH_NBYTES), "little")
        if nbytes > min(MAX_RECORD_NBYTES, self._expected_nbytes):
            raise PatchError("a file does not consist of patches")
        if start + nbytes > self._spool.size:
            return None
        patch = Patch.from_bytes(self._spool.read(start, nbytes))
        record = SpooledRecord(self._spool, start, nbytes, patch.result)
        self.records.append(record)
        self._scan_position = start + nbytes
        return record
