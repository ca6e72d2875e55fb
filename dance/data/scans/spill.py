"""Arrays in an unnamed temporary file, which the system removes when the process ends."""

from __future__ import annotations

import os
import tempfile
import threading
from collections.abc import Hashable
from typing import IO, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dance.errors import DanceError


class _Place(NamedTuple):
    file: IO[bytes]
    offset: int
    nbytes: int
    shape: tuple[int, ...]
    dtype: np.dtype[Any]


class Spill:
    """A forked worker reads what its parent has written, and writes to a file of its own."""

    def __init__(self) -> None:
        self._places: dict[Hashable, _Place] = {}
        self._files: dict[int, IO[bytes]] = {}  # by process
        self._lock = threading.Lock()

    def __reduce__(self) -> tuple[type[Spill], tuple[()]]:
        return Spill, ()

    def __del__(self) -> None:
        for file in self._files.values():
            file.close()

    def __contains__(self, key: Hashable) -> bool:
        return key in self._places

    def put(self, key: Hashable, array: NDArray[Any]) -> None:
        try:
            with self._lock:
                if os.getpid() not in self._files:
                    self._files[os.getpid()] = tempfile.TemporaryFile()  # noqa: SIM115
                file = self._files[os.getpid()]
                place = _Place(file, file.tell(), array.nbytes, array.shape, array.dtype)
                file.write(array.tobytes())
                file.flush()
        except OSError as error:
            raise DanceError(
                f"{tempfile.gettempdir()}: cannot keep the converted slices ({error.strerror}); "
                "set TMPDIR to a folder with more space"
            ) from error
        self._places[key] = place

    def get(self, key: Hashable) -> NDArray[Any]:
        place = self._places[key]
        data = os.pread(place.file.fileno(), place.nbytes, place.offset)
        return np.frombuffer(data, place.dtype).reshape(place.shape)
