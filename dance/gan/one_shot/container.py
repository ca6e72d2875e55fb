"""Messages as files: a short header, JSON metadata, packets and a checksum (csrc/spec/format.md).

A file comes from another site: its sizes are checked before anything is allocated, and nothing is unpickled.
"""

from __future__ import annotations

import hashlib
import json
import struct
import tempfile
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from torch import Tensor

from dance.base.files import explain_write_errors, write_atomic
from dance.base.records import convert
from dance.base.write_text import escape_invisible
from dance.codecs import Codec
from dance.codecs.base import HEADER_NBYTES
from dance.codecs.header import parse_header
from dance.codecs.packet import Packet
from dance.errors import DanceError, FrameError
from dance.gan.one_shot.messages import Form, Packets, decode_packet

MAGIC = b"DNCM"
VERSION = 1
KINDS = ("summary", "plan", "generator", "private", "gaussians")
# Magic, version, index of the kind, number of packets, bytes of JSON.
_HEADER = struct.Struct("<4sBBHQ")
_CHECKSUM_NBYTES = 32
_MAX_JSON_NBYTES = 1 << 20
_MAX_PACKETS = 16
_MAX_FILE_NBYTES = 1 << 30
_ARCHIVE_MAGICS = (b"PK\x03\x04", b"\x1f\x8b", b"7z\xbc\xaf", b"Rar!")  # zip, gzip, 7z, rar
# For messages: the noun of each kind of file, and the command that makes it.
_NOUNS = {kind: kind for kind in KINDS} | {"private": "private generator", "gaussians": "file of Gaussians"}
_COMMANDS = {kind: kind for kind in KINDS} | {"generator": "train"}


@dataclass(frozen=True, kw_only=True)
class File:
    """A message that was read. All of it is untrusted: use `parse` and `read_packet`."""

    path: Path
    kind: str
    metadata: Mapping[str, Any]
    packets: Sequence[bytes]
    raw: bytes

    @property
    def digest(self) -> str:
        """The SHA-256 of the content: equal for copies of a file."""
        return self.raw[-_CHECKSUM_NBYTES:].hex()

    @property
    def noun(self) -> str:
        """The name of this kind of file in error messages."""
        return _NOUNS[self.kind]

    def parse[T](self, record_type: type[T]) -> T:
        """Returns the fields of the metadata that a record has. Raises DanceError for an invalid one."""
        try:
            return convert(self.metadata, record_type)
        except ValueError as error:
            raise self.make_error(str(error)) from None

    def read_packet(self, index: int, codec: Codec, shape: Sequence[int]) -> Packet:
        """Returns a packet. Raises DanceError unless it is valid float32 of this shape, in this codec."""
        try:
            return Packet.from_bytes(self.packets[index], (codec, tuple(shape), "float32"))
        except IndexError:
            raise self.make_error(f"it has {len(self.packets)} packets") from None
        except FrameError as error:
            raise self.make_error(str(error)) from None

    def read_tensor(self, index: int, codec: Codec, shape: Sequence[int]) -> Tensor:
        return decode_packet(self.read_packet(index, codec, shape))

    def read_message(self, form: Form, first_index: int = 0) -> Packets:
        """Returns the packets from `first_index` on. Raises DanceError unless they have this form."""
        slots = enumerate(form.items(), start=first_index)
        return {kind: self.read_packet(index, *slot) for index, (kind, slot) in slots}

    def make_error(self, problem: str) -> DanceError:
        """Returns the error for a file whose checksum is correct but whose content is invalid."""
        return DanceError(
            f"{escape_invisible(self.path)} is not a valid {self.noun} ({escape_invisible(problem)}); make "
            "it again, with the same version of dance at all nodes"
        )


def prepare_output(out: str | Path) -> Path:
    """Returns the path of a file to write, whose folder it makes. Raises DanceError if writing would fail."""
    path = Path(out).expanduser()
    with explain_write_errors(path):
        if path.is_dir():
            raise DanceError(f"--out: {escape_invisible(path)} is a folder; give the name of a file")
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}.", suffix=".tmp") as file:
            file.write(MAGIC)
    return path


def encode_file(kind: str, metadata: Mapping[str, Any], packets: Collection[Packet]) -> bytes:
    metadata_json = json.dumps(metadata, allow_nan=False, indent=1).encode()
    header = _HEADER.pack(MAGIC, VERSION, KINDS.index(kind), len(packets), len(metadata_json))
    body = b"".join([header, metadata_json, *(packet.to_bytes() for packet in packets)])
    return body + hashlib.sha256(body).digest()


def write(path: Path, kind: str, metadata: Mapping[str, Any], packets: Collection[Packet]) -> None:
    write_atomic(prepare_output(path), encode_file(kind, metadata, packets))


def read(path: str | Path, kind: str | None = None) -> File:
    """Reads a message, which must be of `kind` if that is given. Raises DanceError with file and remedy."""
    path = Path(path).expanduser()
    return decode_file(_read_bytes(path), path, kind)


def decode_file(data: bytes, path: Path, kind: str | None = None) -> File:
    """Like `read`; ``path`` names the file in errors."""
    if len(data) < _HEADER.size:
        raise DanceError(f"{escape_invisible(path)} is not complete; ask for it once more")
    _, version, kind_index, num_packets, json_nbytes = _HEADER.unpack_from(data)
    body = data[:-_CHECKSUM_NBYTES]
    checksum = data[-_CHECKSUM_NBYTES:]
    if version != VERSION:
        raise DanceError(
            f"{escape_invisible(path)} has version {version} of the format, this dance reads version "
            f"{VERSION}; use the same version of dance at all nodes"
        )
    if hashlib.sha256(body).digest() != checksum:
        raise DanceError(
            f"{escape_invisible(path)} is damaged or not complete; ask for it once more, as an attachment or "
            f"in a zip file, because some programs change or truncate files that they treat as text"
        )
    json_end = _HEADER.size + json_nbytes
    is_oversized = num_packets > _MAX_PACKETS or json_nbytes > _MAX_JSON_NBYTES or json_end > len(body)
    if kind_index >= len(KINDS) or is_oversized:
        raise DanceError(
            f"{escape_invisible(path)} is not an offline file; take a file that `dance by-hand` wrote"
        )
    file = File(path=path, kind=KINDS[kind_index], metadata={}, packets=(), raw=data)
    if kind is not None and kind != file.kind:
        raise DanceError(
            f"{escape_invisible(path)} is a {file.noun}, and a {_NOUNS[kind]} is needed here; "
            f"`dance by-hand {_COMMANDS[kind]}` makes it"
        )
    return _parse_body(file, body, json_end, num_packets)


def _parse_body(file: File, body: bytes, json_end: int, num_packets: int) -> File:
    """Returns `file` with the metadata and the packets of `body`, which is all but its checksum."""
    packets = []
    offset = json_end
    try:
        metadata = json.loads(body[_HEADER.size : json_end])
        for _ in range(num_packets):
            packet_header = parse_header(body[offset : offset + HEADER_NBYTES])
            packet_end = offset + HEADER_NBYTES + packet_header.payload_nbytes
            packets.append(body[offset:packet_end])
            offset = packet_end
    except (ValueError, RecursionError, FrameError) as error:
        raise file.make_error(str(error)) from None
    if not isinstance(metadata, dict) or offset != len(body):
        raise file.make_error("its sizes do not add up")
    return replace(file, metadata=metadata, packets=packets)


def _read_bytes(path: Path) -> bytes:
    """Returns the content of a file, after checking its magic number and size."""
    try:
        with open(path, "rb") as file:
            header = file.read(_HEADER.size)
            if not header:
                raise DanceError(f"{escape_invisible(path)} is empty; ask for it once more")
            if len(header) < _HEADER.size or not header.startswith(MAGIC):
                is_archive = header.startswith(_ARCHIVE_MAGICS)
                remedy = "unpack it first" if is_archive else "take a file that `dance by-hand` wrote"
                raise DanceError(f"{escape_invisible(path)} is not an offline file; {remedy}")
            data = header + file.read(_MAX_FILE_NBYTES)
    except OSError as error:
        raise DanceError(
            f"{escape_invisible(path)} cannot be read ({error.strerror or error}); check the path, or ask "
            f"for the file"
        ) from None
    if len(data) > _MAX_FILE_NBYTES:
        raise DanceError(
            f"{escape_invisible(path)} is larger than any message of dance; ask for it once more"
        )
    return data
