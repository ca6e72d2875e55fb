"""The patch file format: a payload for each piece, then an index of the tensors (docs/patch_format.md)."""

from __future__ import annotations

import json
import math
import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from hashlib import blake2b
from itertools import islice, zip_longest
from typing import IO, Any, NamedTuple, TypeAlias

import numpy as np

from dance.codecs import _native
from dance.codecs.lossless import CHUNK, payload_bound
from dance.errors import DanceError
from dance.patches.elements import DTYPES, PIECE, Job, View, itemsize, job

_HEAD = b"DNCP\x01"  # the magic and the version
_TAIL = struct.Struct("<III")  # bytes of the index's text and of its numbers, and the checksum of all three
_MOST_INDEX_NBYTES = 100_000_000  # the limit of safetensors for headers
_MASK = (1 << 64) - 1

# dtype, shape, and the bytes of each PIECE elements
Stream: TypeAlias = "tuple[str, Sequence[int], Iterable[Any]]"


class PatchError(DanceError, ValueError):
    """A patch that is damaged or cannot be applied."""


class WrongBaseError(PatchError):
    """A patch for other tensors than those given, or one that has already been applied."""


class TensorInfo(NamedTuple):
    """The name of a tensor's dtype, its shape, and the 64-bit digest of its bits."""

    dtype: str
    shape: tuple[int, ...]
    digest: int


class Payload(NamedTuple):
    """The location of a piece's payload in a uint8 array or a file."""

    source: Any
    offset: int
    nbytes: int
    checksum: int

    def read(self) -> Any:
        if isinstance(self.source, np.ndarray):
            return self.source[self.offset : self.offset + self.nbytes]
        return _checked(_read(self.source, self.offset, self.nbytes), self.checksum)


class Entry(NamedTuple):
    """One name in a patch: its tensor before and after (None: added, removed), and how many elements changed.

    Elements of 64 bits and more count once for each 32 bits that changed. Tied tensors share ``payloads``.
    """

    old: TensorInfo | None
    new: TensorInfo | None
    changed: int
    payloads: list[Payload]

    @property
    def nbytes(self) -> int:
        """Bytes of its payloads."""
        return sum(payload.nbytes for payload in self.payloads)

    @property
    def relative(self) -> bool:
        """True if the new tensor is coded against the old one."""
        return self.old is not None and self.new is not None and comparable(self.old[:2], self.new[:2])


def comparable(old: Sequence[Any], new: Sequence[Any]) -> bool:
    """Returns whether tensors of these (dtype, shape) have the same dtype and size."""
    return bool(old[0] == new[0] and (old[1] == new[1] or math.prod(old[1]) == math.prod(new[1])))


def digest_of(infos: Mapping[str, TensorInfo | None]) -> str:
    rows = [(name, *info) for name, info in sorted(infos.items()) if info is not None]
    return blake2b(json.dumps(rows, separators=(",", ":")).encode(), digest_size=16).hexdigest()


class Patch:
    """The change from one mapping of tensors to another; made by `diff`, `from_bytes` or `from_file`.

    Attributes:
        entries: An `Entry` for each name of either mapping, in the order of the file.
        metadata: Strings that its creator has added.
    """

    def __init__(self, entries: dict[str, Entry], metadata: Mapping[str, str] | None, is_torch: bool) -> None:
        self.entries, self.metadata, self._is_torch = entries, dict(metadata or {}), is_torch
        if not all(type(text) is str for pair in self.metadata.items() for text in pair):
            raise ValueError(f"patches: expected metadata of strings, got {metadata!r}")

    @cached_property
    def base(self) -> str:
        """The `digest` of the tensors that it applies to."""
        return digest_of({name: entry.old for name, entry in self.entries.items()})

    @cached_property
    def result(self) -> str:
        """The `digest` of the tensors that it produces."""
        return digest_of({name: entry.new for name, entry in self.entries.items()})

    @property
    def full(self) -> bool:
        """True if it needs no base."""
        return all(entry.old is None for entry in self.entries.values())

    @property
    def nbytes(self) -> int:
        """The length of `to_bytes`."""
        return len(_HEAD) + sum(payload.nbytes for payload in self._payloads()) + len(self._index())

    def to_bytes(self) -> bytes:
        """Returns the patch as it goes into a file or over a link."""
        return b"".join(self._parts())

    def write(self, file: IO[bytes]) -> None:
        """Writes `to_bytes` to a buffered binary file, without a copy in memory."""
        for part in self._parts():
            file.write(part)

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
        for payload in patch._payloads():
            _checked(payload.read(), payload.checksum)
        return patch

    @classmethod
    def from_file(cls, file: IO[bytes]) -> Patch:
        """Like `from_bytes`, for a seekable file, which must stay open: pieces are read on demand."""
        return _parse(file, file.seek(0, 2))

    def pieces(self, name: str, old: Iterable[Any] | None = None) -> Iterator[Any]:
        """Yields a new tensor as uint8 arrays of `PIECE` elements, in bounded memory.

        Args:
            name: The name of an entry with a new tensor.
            old: The bytes of the old tensor, cut in the same way. Only read if the entry is ``relative``.

        Raises:
            PatchError: The patch is damaged or the base is wrong. That may show only after the last piece.
        """
        entry = self.entries[name]
        if entry.new is None or (entry.relative and old is None):
            raise ValueError(f"pieces: {name} {'needs its old pieces' if entry.new else 'is removed'}")
        dtype, numel = entry.new.dtype, math.prod(entry.new.shape)
        bases = _cut(name, dtype, numel, old) if old is not None and entry.relative else ()
        found = []
        _native.sync_threads_with_torch()
        for start, payload, base in zip_longest(range(0, numel, PIECE), entry.payloads, bases):
            data, out = payload.read(), np.empty(min(PIECE, numel - start) * itemsize(dtype), np.uint8)
            addresses = 0 if base is None else _native.address(base), _native.address(out)
            found += valid(
                name, entry, _native.lossless_decode([job(dtype, numel, start, *addresses, at(data))])
            )
            yield out
        verify(name, entry, found)

    def _payloads(self) -> list[Payload]:
        own = {id(entry.payloads): entry.payloads for entry in self.entries.values()}
        return [payload for payloads in own.values() for payload in payloads]

    def _parts(self) -> Iterator[Any]:
        yield _HEAD
        yield from (payload.read().data for payload in self._payloads())
        yield self._index()

    def _index(self) -> bytes:
        rows, digests, owners = [], [], dict[int, int]()
        for number, (name, (old, new, changed, payloads)) in enumerate(self.entries.items()):
            owner = owners.setdefault(id(payloads), number)
            sizes = [payload.nbytes for payload in payloads] if owner == number else owner
            rows.append((name, old and old[:2], new and new[:2], changed, sizes))
            digests += [info.digest for info in (old, new) if info is not None]
        columns = list(zip(*rows, strict=True))  # they compress better than rows
        index = {"metadata": self.metadata, "torch": self._is_torch, "entries": columns}
        text = zlib.compress(json.dumps(index, separators=(",", ":")).encode())
        checksums = [payload.checksum for payload in self._payloads()]
        numbers = struct.pack(f"<{len(digests)}Q{len(checksums)}I", *digests, *checksums)
        body = text + numbers + struct.pack("<II", len(text), len(numbers))
        return body + struct.pack("<I", _native.crc32c(body))

    def __reduce__(self) -> tuple[Any, ...]:
        return Patch.from_bytes, (self.to_bytes(),)

    def __repr__(self) -> str:
        return f"Patch({self.base} -> {self.result}, {len(self.entries)} tensors, {self.nbytes} bytes)"


class Writer:
    """Writes a patch to a buffered binary file, one piece of a tensor at a time.

    Example:
        >>> import io
        >>> writer = dance.patches.Writer(io.BytesIO())
        >>> writer.add("w", old=("uint8", (3,), [b"abc"]), new=("uint8", (3,), [b"abd"]))
        >>> base, result = writer.close()
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self._entries = file, dict[str, Entry]()
        file.write(_HEAD)

    def add(self, name: str, old: Stream | None = None, new: Stream | None = None) -> None:
        """Writes one tensor.

        Args:
            name: Its name.
            old: Its dtype, its shape, and its bytes in buffers of `PIECE` elements; None if it is added.
            new: The same for the result; None if it is removed. Both are consumed in lockstep.

        Raises:
            ValueError: The name was used, or a piece has the wrong size.
        """
        if name in self._entries or (old is None and new is None):
            raise ValueError(f"add: expected an unused name and a tensor, got {name!r}")
        relative = old is not None and new is not None and comparable(old, new)
        olds, news = (_cut(name, s[0], math.prod(s[1]), s[2]) if s else () for s in (old, new))
        base = result = changed = 0
        payloads = []
        for number, piece in enumerate(() if relative else olds):
            assert old is not None
            hashed = job(old[0], math.prod(old[1]), number * PIECE, 0, _native.address(piece))
            base += _native.lossless_digest([hashed])[0][2]
        for number, (piece, before) in enumerate(zip_longest(news, olds)):
            assert new is not None
            addresses = 0 if before is None else _native.address(before), _native.address(piece)
            ((payload, found),) = encoded([job(new[0], math.prod(new[1]), number * PIECE, *addresses)])
            self._file.write(payload.read().data)
            payloads.append(payload._replace(source=None))
            base, result, changed = base + found[1], result + found[2], changed + found[3]
        old_info, new_info = (
            TensorInfo(s[0], tuple(map(int, s[1])), digest & _MASK) if s else None
            for s, digest in ((old, base), (new, result))
        )
        self._entries[name] = Entry(old_info, new_info, changed, payloads)

    def close(self, metadata: Mapping[str, str] | None = None) -> tuple[str, str]:
        """Writes the index, and returns the digests of base and result. The file stays open."""
        patch = Patch(self._entries, metadata, is_torch=False)
        self._file.write(patch._index())
        return patch.base, patch.result


def encoded(jobs: Sequence[Job]) -> list[tuple[Payload, list[int]]]:
    """Returns the payload of each job, and its (bytes, base, result, changed words)."""
    _native.sync_threads_with_torch()
    # Memory pages past the payloads are never touched.
    buffer = np.empty(sum(payload_bound(each[2], each[4]) for each in jobs) + 1, np.uint8)
    results = _native.lossless_encode(jobs, _native.address(buffer), buffer.size)
    buffer.resize(sum(found[0] for found in results) + 1, refcheck=False)
    payloads, start, data = [], 0, buffer.data
    for found in results:
        end = start + found[0]
        payloads.append((Payload(buffer, start, found[0], _native.crc32c(data[start:end])), found))
        start = end
    return payloads


def at(data: Any, base: int = 0, result: int = 0) -> tuple[int, int, int, int]:
    """Returns the last four fields of a job that reads the payload ``data``."""
    return _native.address(data), data.size, base, result


def valid(name: str, entry: Entry, found: list[list[int]] | None) -> list[list[int]]:
    """Returns the results of a decode, or raises if it has refused the payload."""
    if found is None and entry.relative:
        raise WrongBaseError(f"the patch does not fit {name}; apply it to the tensors that it was made from")
    if found is None:
        raise _damaged(f"the payload of {name} is invalid")
    return found


def verify(name: str, entry: Entry, found: Sequence[Sequence[int]]) -> None:
    """Compares the digests of all decoded pieces with those of the entry."""
    base, result = (sum(each[k] for each in found) & _MASK for k in (1, 2))
    if entry.old is not None and entry.relative and base != entry.old.digest:
        raise WrongBaseError(
            f"the patch is for another {name}; apply it to the tensors that it was made from"
        )
    if entry.new is not None and result != entry.new.digest:
        raise _damaged(f"the decoded {name} does not match its digest")


def _cut(name: str, dtype: str, numel: int, pieces: Iterable[Any]) -> Iterator[Any]:
    """Yields the pieces as aligned uint8 arrays; ValueError if their sizes are not those of the tensor."""
    size = itemsize(dtype)
    for start, piece in zip_longest(range(0, numel, PIECE), pieces):
        nbytes = 0 if start is None else min(PIECE, numel - start) * size
        if isinstance(piece, np.ndarray):
            data = View(name, piece).on_host().bytes()
        else:
            data = np.frombuffer(b"" if piece is None else piece, np.uint8)
        if data.size != nbytes:
            raise ValueError(f"patches: expected a piece of {nbytes} bytes of {name}, got {data.size}")
        if nbytes:
            yield data.copy() if _native.address(data) % DTYPES[dtype][0] else data


def _damaged(why: str) -> PatchError:
    return PatchError(f"the patch is damaged: {why}; fetch or make it again")


def _checked(data: Any, checksum: int) -> Any:
    if _native.crc32c(data) != checksum:
        raise _damaged("a checksum does not match")
    return data


def _read(source: Any, offset: int, nbytes: int) -> Any:
    if isinstance(source, np.ndarray):
        return source[offset : offset + nbytes]
    source.seek(offset)
    return np.frombuffer(source.read(nbytes), np.uint8)


def _parse(source: Any, size: int) -> Patch:
    head = bytes(_read(source, 0, len(_HEAD)))
    if head[:4] != _HEAD[:4] or size < len(_HEAD) + _TAIL.size:
        raise PatchError(f"this is not a dance patch: it has {size} bytes and begins with {head!r}, not DNCP")
    if head != _HEAD:
        raise PatchError(f"the patch has version {head[4]} and this dance reads {_HEAD[4]}; upgrade dance")
    text_nbytes, numbers_nbytes, checksum = _TAIL.unpack(_read(source, size - _TAIL.size, _TAIL.size))
    end = size - _TAIL.size - text_nbytes - numbers_nbytes
    if end < len(_HEAD) or size - end > _MOST_INDEX_NBYTES:
        raise _damaged("its end is missing")
    body = bytes(_checked(_read(source, end, size - end - 4), checksum))
    try:
        inflater = zlib.decompressobj()
        index = json.loads(inflater.decompress(body[:text_nbytes], _MOST_INDEX_NBYTES))
        if not inflater.eof or type(index["metadata"]) is not dict:
            raise ValueError("its text is cut or has no metadata")
        entries = _entries(index["entries"], body[text_nbytes:-8], source, end)
        return Patch(entries, index["metadata"], bool(index["torch"]))
    except (ValueError, TypeError, LookupError, RecursionError, zlib.error, struct.error) as error:
        raise _damaged(f"its index is invalid ({error})") from None


def _entries(columns: Any, numbers: bytes, source: Any, end: int) -> dict[str, Entry]:
    """Returns the entries of an index whose payloads lie before ``end``; all sizes are checked."""
    rows = list(zip(*columns, strict=True))
    count = sum((row[1] is not None) + (row[2] is not None) for row in rows)
    values = iter(struct.unpack(f"<{count}Q{(len(numbers) - 8 * count) // 4}I", numbers))
    digests, checksums = list(islice(values, count))[::-1], list(values)[::-1]
    entries: dict[str, Entry] = {}
    offset = len(_HEAD)
    for name, before, after, changed, sizes in rows:
        old, new = _info(before, digests), _info(after, digests)
        if type(name) is not str or name in entries or type(changed) is not int or not (old or new):
            raise ValueError(f"the entry {name!r}")
        if type(sizes) is int:
            entries[name] = entries[rows[sizes][0]]
            if entries[name][:2] != (old, new):
                raise ValueError(f"{name} is tied to another tensor")
            continue
        width, _, words = DTYPES[new.dtype] if new else (1, 0, 0)
        numel, payloads = math.prod(new.shape) if new else 0, []
        for start, nbytes in zip(range(0, numel, PIECE), sizes, strict=True):
            some = min(PIECE, numel - start) * words
            if type(nbytes) is not int or not some / CHUNK <= nbytes <= payload_bound(some, width):
                raise ValueError(f"{name} cannot have a piece of {nbytes!r} bytes")
            payloads.append(Payload(source, offset, nbytes, checksums.pop()))
            offset += nbytes
        entries[name] = Entry(old, new, changed, payloads)
    if offset != end or checksums:
        raise ValueError(f"it describes {offset} bytes of {end}")
    return entries


def _info(described: Any, digests: list[int]) -> TensorInfo | None:
    return (
        None if described is None else TensorInfo(*_checked_type(described[0], *described[1]), digests.pop())
    )


@lru_cache(maxsize=1024, typed=True)
def _checked_type(dtype: str, *shape: int) -> tuple[str, tuple[int, ...]]:
    sized = len(shape) <= 64 and all(type(size) is int and size >= 0 for size in shape)
    if not sized or itemsize(dtype) * math.prod(size or 1 for size in shape) >> 63:
        raise ValueError("a shape is impossible")
    return dtype, shape
