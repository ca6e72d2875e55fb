"""Names the place in the script from which a network is called, alike at all sites.

The name hashes the text of the calling lines, so paths and line numbers may differ. It leaves out the lines
of the networks, those of torch and dance, and whatever has started the function that attached the networks.
"""

from __future__ import annotations

import inspect
import linecache
import zlib
from collections.abc import Iterable, Iterator
from types import CodeType, FrameType

from torch import nn

from dance.batch_norm.finding import find_forward_code

_LIBRARIES = ("torch", "dance")


class Places:
    """Finds the places of the calls of ``modules``. Code is known by its id, as its hash is slow."""

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        self._forwards = {id(code) for code in map(find_forward_code, modules) if code is not None}
        self._outer_code = {id(frame.f_code): frame.f_code for frame in _walk() if _is_script(frame)}
        self._lines: dict[tuple[int, int], bytes] = {}
        self._known_code: list[CodeType] = []  # keeps the ids in use

    def find(self) -> int:
        """Returns a hash of the current place."""
        place = 0
        for frame in _walk():
            code_id = id(frame.f_code)
            if code_id in self._forwards:
                place = 0
                continue
            line = self._lines.get((code_id, frame.f_lasti))
            if line is None:
                line = self._lines[code_id, frame.f_lasti] = _read_line(frame)
                self._known_code.append(frame.f_code)
            place = zlib.crc32(line, place)
            if code_id in self._outer_code:
                break
        return place


def _walk() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def _is_script(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] not in _LIBRARIES


def _read_line(frame: FrameType) -> bytes:
    if not _is_script(frame):
        return b""
    text = linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0).strip()
    return f"{frame.f_code.co_name}: {text or frame.f_lineno}\n".encode()
