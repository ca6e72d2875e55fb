"""`Writer`: streams a patch into a file, for tensors that need not fit in memory.

The core encodes each new piece against the old piece if both tensors have the same dtype and size. A list of
all tensors ends the file.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import IO, Any, TypeAlias

from dance.codecs import _native
from dance.patches.elements import PIECE, ByteArray
from dance.patches.jobs import Report, make_job, sum_reports
from dance.patches.patch import (
    HEAD,
    Entry,
    Patch,
    TensorInfo,
    encode_payloads,
    serialize_index,
    validate_pieces,
)

# A tensor's dtype, its shape, and a buffer with the bytes of each piece.
Stream: TypeAlias = "tuple[str, Sequence[int], Iterable[Any]]"


class _StreamedTensor:
    """A `Stream` with named fields. Its pieces are validated, and can be read once."""

    def __init__(self, name: str, stream: Stream) -> None:
        dtype, shape, pieces = stream
        self.dtype = dtype
        self.shape = tuple(int(size) for size in shape)
        self.numel = math.prod(shape)
        self.pieces = validate_pieces(name, dtype, self.numel, pieces)

    def compute_info(self) -> TensorInfo:
        """Reads all pieces, and returns the tensor's dtype, shape and digest."""
        reports = []
        for number, piece in enumerate(self.pieces):
            job = make_job(
                self.dtype, self.numel, number * PIECE, old_address=0, new_address=_native.address(piece)
            )
            [row] = _native.lossless_digest([job])
            reports.append(Report(*row))
        return TensorInfo(self.dtype, self.shape, sum_reports(reports).new_digest)


class Writer:
    """Writes a patch to a buffered binary file, one piece of a tensor at a time.

    Example:
        >>> import io
        >>> writer = Writer(io.BytesIO())
        >>> writer.add("w", old=("uint8", (3,), [b"abc"]), new=("uint8", (3,), [b"abd"]))
        >>> base, result = writer.close()
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._entries: dict[str, Entry] = {}
        file.write(HEAD)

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
        old_tensor = None if old is None else _StreamedTensor(name, old)
        if new is None:
            assert old_tensor is not None
            self._entries[name] = Entry(old_tensor.compute_info(), new=None, changed=0, payloads=[])
        else:
            self._entries[name] = self._write_payloads(old_tensor, _StreamedTensor(name, new))

    def _write_payloads(self, old: _StreamedTensor | None, new: _StreamedTensor) -> Entry:
        """Encodes and writes the pieces of ``new``, and returns its entry for the index."""
        old_info = None
        old_pieces: Iterable[ByteArray] = ()
        if old is not None:
            if old.dtype == new.dtype and old.numel == new.numel:
                old_pieces = old.pieces
            else:
                old_info = old.compute_info()

        payloads = []
        reports = []
        for number, (new_piece, old_piece) in enumerate(zip_longest(new.pieces, old_pieces)):
            old_address = 0 if old_piece is None else _native.address(old_piece)
            job = make_job(new.dtype, new.numel, number * PIECE, old_address, _native.address(new_piece))
            [payload], [report] = encode_payloads([job])
            self._file.write(payload.read().data)
            payloads.append(payload._replace(source=None))  # the index needs only size and checksum
            reports.append(report)

        total = sum_reports(reports)
        if old is not None and old_info is None:
            old_info = TensorInfo(old.dtype, old.shape, total.old_digest)
        new_info = TensorInfo(new.dtype, new.shape, total.new_digest)
        return Entry(old_info, new_info, total.changed_words, payloads)

    def close(self, metadata: Mapping[str, str] | None = None) -> tuple[str, str]:
        """Writes the index, and returns the digests of base and result. The file stays open."""
        patch = Patch(self._entries, metadata, is_torch=False)
        self._file.write(serialize_index(patch))
        return patch.base, patch.result
