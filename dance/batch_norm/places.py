"""Tells apart the places in the script from which a layer is called.

The positions in the calling functions give each of them a number. It means nothing at another site, and
only lets `order` notice that a call recurs. It leaves out the frames of the networks, those of torch and
dance, and whatever has started the function that attached the networks.

The text of the calling lines is alike at sites that run the same script, whichever branches they take.
"""

from __future__ import annotations

import inspect
import linecache
import zlib
from collections.abc import Iterable, Iterator
from types import FrameType

from torch import nn

from dance.batch_norm.finding import find_forward_code

_LIBRARIES = ("torch", "dance")
_PLACES = 1 << 53  # so that JSON keeps them


class Places:
    """Finds the places of the calls of ``modules``. Code is known by its id, as its hash is slow."""

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        self._forwards = {id(code) for code in map(find_forward_code, modules) if code is not None}
        self._outer_code = {id(frame.f_code): frame.f_code for frame in _walk_script()}

    def find(self) -> int:
        """Returns the current place."""
        positions = tuple(frame.f_lasti for frame in self._list_callers())
        return hash(positions) % _PLACES  # the hash of integers has no seed

    def hash_lines(self) -> int:
        """Returns a hash of the text of the current place."""
        return zlib.crc32(b"".join(map(_read_line, self._list_callers())))

    def _list_callers(self) -> list[FrameType]:
        frames: list[FrameType] = []
        for frame in _walk_script():
            code_id = id(frame.f_code)
            if code_id in self._forwards:
                frames.clear()
                continue
            frames.append(frame)
            if code_id in self._outer_code:
                break
        return frames


def _read_line(frame: FrameType) -> bytes:
    """Returns the line that ``frame`` is at; without a source file, its position in its bytecode."""
    code = frame.f_code
    text = linecache.getline(code.co_filename, frame.f_lineno or 0).strip()
    return repr((code.co_name, text or (code.co_code, frame.f_lasti))).encode()


def _walk_script() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _LIBRARIES:
            yield frame
        frame = frame.f_back
