"""`Patch` and its file format (csrc/spec/format.md).

A file has, in this order:

    head       the magic and the version
    payloads
    index      text: compressed JSON that describes the tensors
               numbers: the digest of each tensor, then the checksum of each payload
               tail: the sizes of text and numbers, and the checksum of the index
"""

from __future__ import annotations

import json
import logging
import math
import os
import struct
import zlib
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from hashlib import blake2b
from typing import IO, Annotated, Any, NamedTuple

import msgspec
import numpy as np

from dance.codecs import _native
from dance.codecs.lossless import CHUNK, payload_bound
from dance.errors import DanceError
from dance.patches.elements import DTYPES, PIECE, ByteArray, View, itemsize
from dance.patches.jobs import Job, Report, sum_reports

LOG = logging.getLogger("dance.patches")
_MAGIC = b"DNCP"
_VERSION = 1
HEAD = _MAGIC + bytes([_VERSION])
_TAIL = struct.Struct("<III")
_DIGEST_NBYTES = 8
_CHECKSUM_NBYTES = 4
_MAX_INDEX_NBYTES = 100_000_000  # the limit of safetensors for headers
_MAX_TENSOR_NBYTES = (1 << 63) - 1

type Source = "ByteArray | IO[bytes]"
Count = Annotated[int, msgspec.Meta(ge=0)]
_TensorType = tuple[str, Annotated[tuple[Count, ...], msgspec.Meta(max_length=64)]]  # dtype and shape
# An entry in the index: its name, old and new type, changed elements, and payload sizes or tied row.
_Row = tuple[str, _TensorType | None, _TensorType | None, int, list[int] | int]


class PatchError(DanceError, ValueError):
    """A patch that is damaged or cannot be applied."""


class WrongBaseError(PatchError):
    """A patch for other tensors than those given, or one that has already been applied."""


class UnknownEncodingError(PatchError):
    """A patch that needs a later version of dance."""


class TensorInfo(NamedTuple):
    """The name of a tensor's dtype, its shape, and the 64-bit digest of its bits."""

    dtype: str
    shape: tuple[int, ...]
    digest: int


class Payload(NamedTuple):
    """The location of a piece's payload in a uint8 array or a file."""

    source: Source | None  # None once the payload is written out
    offset: int
    nbytes: int
    checksum: int

    def read(self) -> ByteArray:
        """Returns the bytes. Those from a file are verified now; those in memory were verified before."""
        if isinstance(self.source, np.ndarray):
            return self.source[self.offset : self.offset + self.nbytes]
        assert self.source is not None
        data = _read(self.source, self.offset, self.nbytes)
        _verify_checksum(data, self.checksum)
        return data


class Entry(NamedTuple):
    """One name in a patch: its tensor before and after (None: added, removed), and how many elements changed.

    Elements of 64 bits and more count once for each 32 bits that changed. Tied tensors share ``payloads``.
    """

    old: TensorInfo | None
    new: TensorInfo | None
    changed: int
    payloads: list[Payload]

    @property
    def relative(self) -> bool:
        """True if the new tensor is coded against the old one."""
        return self.old is not None and self.new is not None and are_comparable(self.old, self.new)


def have_same_type(old: TensorInfo | View, new: TensorInfo | View) -> bool:
    """Returns whether two tensors have the same dtype and shape."""
    return old.dtype == new.dtype and old.shape == new.shape


def are_comparable(old: TensorInfo | View, new: TensorInfo | View) -> bool:
    """Returns whether ``new`` can be coded against ``old``: both have the same dtype and size."""
    if old.dtype != new.dtype:
        return False
    return old.shape == new.shape or math.prod(old.shape) == math.prod(new.shape)


def digest_infos(infos: Mapping[str, TensorInfo | None]) -> str:
    """Returns one digest of the names, dtypes, shapes and digests of all tensors."""
    rows = [(name, *info) for name, info in sorted(infos.items()) if info is not None]
    text = json.dumps(rows, separators=(",", ":"))
    return blake2b(text.encode(), digest_size=16).hexdigest()


class Patch:
    """The change from one mapping of tensors to another; made by `diff`, `from_bytes` or `from_file`.

    Attributes:
        entries: An `Entry` for each name of either mapping, in the order of the file.
        metadata: Strings that its creator has added.
        is_torch: Whether it was made from torch tensors.
    """

    def __init__(self, entries: dict[str, Entry], metadata: Mapping[str, str] | None, is_torch: bool) -> None:
        self.entries = entries
        self.metadata = dict(metadata or {})
        self.is_torch = is_torch
        for key, value in self.metadata.items():
            if type(key) is not str or type(value) is not str:
                raise ValueError(f"patches: expected metadata of strings, got {metadata!r}")

    @cached_property
    def base(self) -> str:
        """The `digest` of the tensors that it applies to."""
        return digest_infos({name: entry.old for name, entry in self.entries.items()})

    @cached_property
    def result(self) -> str:
        """The `digest` of the tensors that it produces."""
        return digest_infos({name: entry.new for name, entry in self.entries.items()})

    @property
    def full(self) -> bool:
        """True if it needs no base."""
        return all(entry.old is None for entry in self.entries.values())

    @property
    def nbytes(self) -> int:
        """The length of `to_bytes`."""
        payloads_nbytes = sum(payload.nbytes for payload in _list_payloads(self))
        return len(HEAD) + payloads_nbytes + len(serialize_index(self))

    def to_bytes(self) -> bytes:
        """Returns the patch as it goes into a file or over a link."""
        payloads = [payload.read().data for payload in _list_payloads(self)]
        return b"".join([HEAD, *payloads, serialize_index(self)])

    @classmethod
    def from_bytes(cls, data: Any) -> Patch:
        """Parses an untrusted patch and verifies its checksums.

        Args:
            data: Contiguous bytes. They are not copied, so do not change them while the patch is in use.

        Returns:
            The patch.

        Raises:
            PatchError: It is damaged, or of a newer version.

        Example:
            >>> data = dance.patches.diff({}, {"w": torch.ones(8)}).to_bytes()
            >>> dance.patches.Patch.from_bytes(data).entries["w"].new.shape
            (8,)
        """
        try:
            source = np.frombuffer(data, np.uint8)
        except (TypeError, ValueError, BufferError):
            raise ValueError(f"patches: expected a Patch or its bytes, got {type(data).__name__}") from None
        patch = _parse(source, source.size)
        for payload in _list_payloads(patch):
            _verify_checksum(payload.read(), payload.checksum)
        return patch

    @classmethod
    def from_file(cls, file: IO[bytes]) -> Patch:
        """Like `from_bytes`, for a seekable file, which must stay open: pieces are read on demand."""
        size = file.seek(0, os.SEEK_END)
        return _parse(file, size)

    def __reduce__(self) -> tuple[Callable[[bytes], Patch], tuple[bytes]]:
        return Patch.from_bytes, (self.to_bytes(),)

    def __repr__(self) -> str:
        return f"Patch({self.base} -> {self.result}, {len(self.entries)} tensors, {self.nbytes} bytes)"


def encode_payloads(jobs: Sequence[Job]) -> tuple[list[Payload], list[Report]]:
    """Encodes pieces on the CPU. Returns the payload and the report of each job."""
    _native.sync_threads_with_torch()
    # Memory pages past the payloads are never touched. The extra byte keeps the buffer from being empty.
    max_nbytes = sum(payload_bound(job.num_words, job.word_nbytes) for job in jobs)
    buffer = np.empty(max_nbytes + 1, np.uint8)
    rows = _native.lossless_encode(jobs, _native.address(buffer), buffer.size)
    reports = [Report(*row) for row in rows]
    buffer.resize(sum(report.payload_nbytes for report in reports) + 1, refcheck=False)

    payloads = []
    offset = 0
    memory = buffer.data
    for report in reports:
        nbytes = report.payload_nbytes
        checksum = _native.crc32c(memory[offset : offset + nbytes])
        payloads.append(Payload(buffer, offset, nbytes, checksum))
        offset += nbytes
    return payloads, reports


def make_decode_error(name: str, entry: Entry) -> PatchError:
    """Returns the error for a payload that the decoder has refused."""
    if entry.relative:
        return WrongBaseError(
            f"the patch does not fit {name}; apply it to the tensors that it was made from or, if it was "
            "made from these, upgrade dance"
        )
    return make_encoding_error(f"the encoding of {name}")


def make_encoding_error(feature: str) -> UnknownEncodingError:
    """Returns the error for a patch that has the right checksums, but a ``feature`` that cannot be read."""
    return UnknownEncodingError(
        f"the patch is intact, but {feature} is unknown to dance {_native.version}; upgrade dance"
    )


def verify_digests(name: str, entry: Entry, reports: Sequence[Report]) -> None:
    """Raises PatchError unless the digests of all decoded pieces add up to those of the entry."""
    total = sum_reports(reports)
    if entry.old is not None and entry.relative and total.old_digest != entry.old.digest:
        raise WrongBaseError(
            f"the patch is for another {name}; apply it to the tensors that it was made from"
        )
    if entry.new is not None and total.new_digest != entry.new.digest:
        raise _make_damage_error(f"the decoded {name} does not match its digest")


def _list_payloads(patch: Patch) -> list[Payload]:
    """Returns the payloads in the order of the file. Those of tied tensors come only once."""
    payloads_by_id = {id(entry.payloads): entry.payloads for entry in patch.entries.values()}
    all_payloads = []
    for payloads in payloads_by_id.values():
        all_payloads += payloads
    return all_payloads


def serialize_index(patch: Patch) -> bytes:
    """Returns the index, which ends the file: its text, its numbers and its tail."""
    rows = []
    digests = []
    first_rows: dict[int, int] = {}  # by the id of a list of payloads, which tied tensors share
    for row_number, (name, entry) in enumerate(patch.entries.items()):
        old_type = new_type = None
        if entry.old is not None:
            old_type = (entry.old.dtype, entry.old.shape)
            digests.append(entry.old.digest)
        if entry.new is not None:
            new_type = (entry.new.dtype, entry.new.shape)
            digests.append(entry.new.digest)
        # In place of its payloads' sizes, a tied tensor has the number of the row that lists them.
        first_row = first_rows.setdefault(id(entry.payloads), row_number)
        sizes = [payload.nbytes for payload in entry.payloads] if first_row == row_number else first_row
        rows.append((name, old_type, new_type, entry.changed, sizes))
    columns = list(zip(*rows, strict=True))  # they compress better than rows
    index = {"metadata": patch.metadata, "torch": patch.is_torch, "entries": columns}
    text = zlib.compress(json.dumps(index, separators=(",", ":")).encode())
    checksums = [payload.checksum for payload in _list_payloads(patch)]
    numbers = struct.pack(f"<{len(digests)}Q{len(checksums)}I", *digests, *checksums)
    body = text + numbers + struct.pack("<II", len(text), len(numbers))
    return body + struct.pack("<I", _native.crc32c(body))


def _make_damage_error(reason: str) -> PatchError:
    return PatchError(f"the patch is damaged: {reason}; fetch or make it again")


def _verify_checksum(data: ByteArray, checksum: int) -> None:
    if _native.crc32c(data) != checksum:
        raise _make_damage_error("a checksum does not match")


def _read(source: Source, offset: int, nbytes: int) -> ByteArray:
    if isinstance(source, np.ndarray):
        return source[offset : offset + nbytes]
    source.seek(offset)
    return np.frombuffer(source.read(nbytes), np.uint8)


def _parse(source: Source, size: int) -> Patch:
    """Reads the head and the index of an untrusted patch of ``size`` bytes, but none of its payloads."""
    head = bytes(_read(source, 0, len(HEAD)))
    if not head.startswith(_MAGIC) or size < len(HEAD) + _TAIL.size:
        raise PatchError(f"this is not a dance patch: it has {size} bytes and begins with {head!r}, not DNCP")
    if head != HEAD:
        raise UnknownEncodingError(
            f"the patch has version {head[-1]} and this dance reads {_VERSION}; upgrade dance"
        )

    tail = bytes(_read(source, size - _TAIL.size, _TAIL.size))
    text_nbytes, numbers_nbytes, checksum = _TAIL.unpack(tail)
    index_nbytes = text_nbytes + numbers_nbytes + _TAIL.size
    index_start = size - index_nbytes
    if index_start < len(HEAD) or index_nbytes > _MAX_INDEX_NBYTES:
        raise _make_damage_error("its end is missing")
    body = _read(source, index_start, index_nbytes - _CHECKSUM_NBYTES)
    _verify_checksum(body, checksum)
    text = bytes(body[:text_nbytes])
    numbers = bytes(body[text_nbytes : text_nbytes + numbers_nbytes])

    try:
        inflater = zlib.decompressobj()
        index = json.loads(inflater.decompress(text, _MAX_INDEX_NBYTES))
        if not inflater.eof:
            raise ValueError("its text is cut")
        rows = msgspec.convert(list(zip(*index["entries"], strict=True)), list[_Row])
        metadata = msgspec.convert(index["metadata"], dict[str, str])
        return Patch(_parse_entries(rows, numbers, source, index_start), metadata, bool(index["torch"]))
    except UnknownEncodingError:
        raise
    except (ValueError, TypeError, LookupError, RecursionError, zlib.error, struct.error) as error:
        raise _make_damage_error(f"its index is invalid ({error})") from None


def _parse_entries(rows: list[_Row], numbers: bytes, source: Source, index_start: int) -> dict[str, Entry]:
    """Returns the entries that `serialize_index` has written."""
    num_digests = sum((old is not None) + (new is not None) for _, old, new, _, _ in rows)
    digests, checksums = _parse_numbers(numbers, num_digests)
    entries: dict[str, Entry] = {}
    offset = len(HEAD)
    for name, old_type, new_type, num_changed, sizes in rows:
        old = None if old_type is None else _parse_info(old_type, digests.popleft())
        new = None if new_type is None else _parse_info(new_type, digests.popleft())
        if name in entries or (old is None and new is None):
            raise ValueError(f"the entry {name!r}")
        if isinstance(sizes, int):  # the row of the tensor that this one is tied to
            tied_name, *_ = rows[sizes]
            entry = entries[tied_name]
            if entry.old != old or entry.new != new:
                raise ValueError(f"{name} is tied to another tensor")
        else:
            _check_payload_sizes(name, new, sizes)
            entry = Entry(old, new, num_changed, [])
            for nbytes in sizes:
                entry.payloads.append(Payload(source, offset, nbytes, checksums.popleft()))
                offset += nbytes
        entries[name] = entry
    if offset != index_start or checksums:
        raise ValueError(f"it describes {offset} bytes of {index_start}")
    return entries


def _parse_numbers(numbers: bytes, num_digests: int) -> tuple[deque[int], deque[int]]:
    """Returns the digests and the checksums of an index."""
    num_checksums = (len(numbers) - _DIGEST_NBYTES * num_digests) // _CHECKSUM_NBYTES
    values = struct.unpack(f"<{num_digests}Q{num_checksums}I", numbers)
    return deque(values[:num_digests]), deque(values[num_digests:])


def _check_payload_sizes(name: str, info: TensorInfo | None, sizes: Sequence[int]) -> None:
    """Raises ValueError unless ``sizes`` has a possible number of bytes for each piece of a new tensor."""
    if info is None:
        if len(sizes) > 0:
            raise ValueError(f"{name} is removed, but has payloads")
        return
    word_format = DTYPES[info.dtype]
    numel = math.prod(info.shape)
    for start, nbytes in zip(range(0, numel, PIECE), sizes, strict=True):
        num_words = min(PIECE, numel - start) * word_format.words_per_element
        min_nbytes = num_words / CHUNK  # the core writes at least one byte per chunk of words
        max_nbytes = payload_bound(num_words, word_format.word_nbytes)
        if not min_nbytes <= nbytes <= max_nbytes:
            raise ValueError(f"{name} cannot have a piece of {nbytes!r} bytes")


def _parse_info(tensor_type: _TensorType, digest: int) -> TensorInfo:
    dtype, shape = tensor_type
    if dtype not in DTYPES:
        raise make_encoding_error(f"the dtype {dtype!r}")
    if itemsize(dtype) * math.prod(filter(None, shape)) > _MAX_TENSOR_NBYTES:
        raise ValueError("a shape is impossible")
    return TensorInfo(dtype, shape, digest)
