"""Messages as files: a short header, JSON metadata, packets and a checksum (docs/format.md).

A file comes from another site: its sizes are checked before anything is allocated, and nothing is unpickled.
"""

from __future__ import annotations

import hashlib
import json
import struct
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dance.base.files import write_atomic, writing
from dance.base.write_text import visible
from dance.codecs import HEADER_NBYTES, Codec
from dance.codecs.header import parse_header
from dance.codecs.packet import Packet
from dance.errors import DanceError, FrameError

MAGIC, VERSION = b"DNCM", 1
KINDS = ("summary", "plan", "generator", "private", "gaussians")
# Magic, version, number of the kind, number of packets, bytes of text.
_HEAD = struct.Struct("<4sBBHQ")
_CHECK_NBYTES = 32
_LARGEST_TEXT, _MOST_PACKETS = 1 << 20, 16
_LARGEST = 1 << 30
_PACKED = (b"PK\x03\x04", b"\x1f\x8b", b"7z\xbc\xaf", b"Rar!")  # zip, gzip, 7z, rar


@dataclass(frozen=True, kw_only=True)
class File:
    """A message that was read: `about` is its metadata. All of it is untrusted: read fields with `value`."""

    path: Path
    kind: str
    about: Mapping[str, Any]
    packets: Sequence[bytes]
    raw: bytes

    @property
    def digest(self) -> str:
        """The SHA-256 of the content: equal for copies of a file."""
        return self.raw[-_CHECK_NBYTES:].hex()

    @property
    def noun(self) -> str:
        return _NOUNS[self.kind]

    def value(self, name: str, kind: type[Any], least: float = 0, most: float = 1 << 40) -> Any:
        """Returns a metadata field. Raises DanceError if its type is not `kind`, or it is out of bounds."""
        found: Any = self.about.get(name)
        found = float(found) if kind is float and type(found) is int and abs(found) <= most else found
        if type(found) is not kind or (kind in (int, float) and not least <= found <= most):
            raise self.wrong(f"{name} is {found!r}")
        return found

    def packet(self, number: int, codec: Codec, shape: Sequence[int]) -> Packet:
        """Returns a packet that holds float32 of this shape, in this codec, and checks all of it."""
        try:
            return Packet.from_bytes(self.packets[number], (codec, tuple(shape), "float32"))
        except IndexError:
            raise self.wrong(f"it has {len(self.packets)} packets") from None
        except FrameError as error:
            raise self.wrong(str(error)) from None

    def wrong(self, why: str) -> DanceError:
        """Returns the error for a file whose checksum is correct but whose content is invalid."""
        return DanceError(
            f"{visible(self.path)} is not a valid {self.noun} ({visible(why)}); make "
            "it again, with the same version of dance at all nodes"
        )


def writable(out: str | Path) -> Path:
    """Returns the path of a file to write, whose folder it makes. Raises DanceError if writing would fail."""
    path = Path(out).expanduser()
    with writing(path):
        if path.is_dir():
            raise DanceError(f"--out: {visible(path)} is a folder; give the name of a file")
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}.", suffix=".tmp") as file:
            file.write(MAGIC)
    return path


def write(path: Path, kind: str, about: Mapping[str, Any], packets: Sequence[Packet]) -> int:
    """Writes a message, and returns its number of bytes."""
    text = json.dumps(about, allow_nan=False, indent=1).encode()
    body = b"".join(
        [
            _HEAD.pack(MAGIC, VERSION, KINDS.index(kind), len(packets), len(text)),
            text,
            *(packet.to_bytes() for packet in packets),
        ]
    )
    write_atomic(writable(path), body + hashlib.sha256(body).digest())
    return len(body) + _CHECK_NBYTES


def read(path: str | Path, kind: str | None = None) -> File:
    """Reads a message of this kind, None: of any. Raises DanceError that names the file and the remedy."""
    path = Path(path).expanduser()
    data = _bytes_of(path)
    _, version, number, count, text_nbytes = _HEAD.unpack_from(data)
    body, check = data[:-_CHECK_NBYTES], data[-_CHECK_NBYTES:]
    if version != VERSION:
        raise DanceError(
            f"{visible(path)} has version {version} of the format, this dance reads version {VERSION}; use "
            "the same version of dance at all nodes"
        )
    if hashlib.sha256(body).digest() != check:
        raise DanceError(
            f"{visible(path)} is damaged or not complete; ask for it once more, as an attachment or in a zip "
            "file, because some programs change or truncate files that they treat as text"
        )
    start = _HEAD.size + text_nbytes
    if number >= len(KINDS) or count > _MOST_PACKETS or text_nbytes > _LARGEST_TEXT or start > len(body):
        raise DanceError(f"{visible(path)} is not an offline file; take a file that `dance by-hand` wrote")
    found = File(path=path, kind=KINDS[number], about={}, packets=(), raw=data)
    if kind is not None and kind != found.kind:
        raise DanceError(
            f"{visible(path)} is a {_NOUNS[found.kind]}, and a {_NOUNS[kind]} is needed here; {_MAKERS[kind]}"
        )
    try:
        about = json.loads(body[_HEAD.size : start])
        packets = []
        for _ in range(count):
            end = start + HEADER_NBYTES
            end += parse_header(body[start:end]).payload_nbytes
            packets.append(body[start:end])
            start = end
    except (ValueError, RecursionError, FrameError) as error:
        raise found.wrong(str(error)) from None
    if not isinstance(about, dict) or start != len(body):
        raise found.wrong("its sizes do not add up")
    return File(path=path, kind=found.kind, about=about, packets=packets, raw=data)


_NOUNS = {kind: kind for kind in KINDS} | {"private": "private generator", "gaussians": "file of Gaussians"}
_MAKERS = {
    "summary": "a node makes it by `dance by-hand summary`",
    "plan": "the hub makes it by `dance by-hand plan`",
    "generator": "a node makes it by `dance by-hand train`",
    "private": "a node makes it by `dance by-hand private`",
    "gaussians": "a node makes it by `dance by-hand gaussians`",
}


def _bytes_of(path: Path) -> bytes:
    """Returns the content of a file, after checking its magic number and size."""
    try:
        with open(path, "rb") as file:
            head = file.read(_HEAD.size)
            if not head:
                raise DanceError(f"{visible(path)} is empty; ask for it once more")
            if len(head) < _HEAD.size or not head.startswith(MAGIC):
                packed = head.startswith(_PACKED)
                remedy = "unpack it first" if packed else "take a file that `dance by-hand` wrote"
                raise DanceError(f"{visible(path)} is not an offline file; {remedy}")
            data = head + file.read(_LARGEST)
    except OSError as error:
        raise DanceError(
            f"{visible(path)} cannot be read ({error.strerror or error}); check the path, or ask for the file"
        ) from None
    if len(data) > _LARGEST:
        raise DanceError(f"{visible(path)} is larger than any message of dance; ask for it once more")
    return data
