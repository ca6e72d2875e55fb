"""Packets: one encoded array each, with a header and a payload on the wire (docs/format.md)."""

from __future__ import annotations

from hashlib import blake2b
from operator import index
from typing import TYPE_CHECKING, Any

import numpy as np

from dance.codecs import DTYPES, HEADER_NBYTES, Codec, Layout, Lossless, _native, lossless
from dance.codecs.arrays import CPU, Kind, Memory, kind_of
from dance.codecs.arrays.kind import NO_INDEX
from dance.codecs.header import Expect, Header, parse_header
from dance.errors import NonFiniteError

if TYPE_CHECKING:
    from numpy.typing import NDArray  # takes longer to import than all of this package


class Packet:
    """One encoded array: codec, shape, dtype and payload (uint8, of the input's library and device).

    ``seed``, ``round`` and ``sender`` go into the header; set ``round`` and ``sender`` before sending.
    Packets come from `dance.encode` and its siblings, `dance.reduce`, `from_bytes` and `from_parts`. On CUDA
    the size of a threshold, dgc or lossless packet is known only after the kernel, and methods that need it
    wait. Waiting synchronises the stream that encoded the packet, not the current stream.
    """

    __slots__ = (
        "_bad",
        "_buffer",
        "_dtype",
        "_flags",
        "_kind",
        "_memory",
        "_report",
        "_spec",
        "_stream",
        "_waited",
        "codec",
        "numel",
        "round",
        "seed",
        "sender",
        "shape",
    )

    def __init__(
        self, codec: Codec, shape: tuple[int, ...], spec: _native.Spec, kind: Kind, memory: Memory, numel: int
    ) -> None:
        self.codec = codec
        self.shape = shape
        self.numel = numel
        self.seed = 0
        self.round = 0
        self.sender = 0
        self._dtype = 0  # of the array, as its position in DTYPES
        self._spec = spec
        self._kind = kind
        self._memory = memory  # address, bytes, device, payload
        self._buffer: tuple[int, Any] | None = None  # size and array, if larger than the payload
        self._flags: Any = None  # on CUDA: result flags of the kernel, read by `_settle`
        self._stream: Any = None  # on CUDA: the stream of the encode, which may still be running
        self._waited = False  # whether the host has synchronized with it
        self._report = False  # whether a non-finite input is an error
        self._bad = -1

    @property
    def dtype(self) -> str:
        """The dtype of the encoded array, which decode returns: float32, float16 or bfloat16."""
        return DTYPES[self._dtype]

    @property
    def payload(self) -> Any:
        """The encoded bytes, as a uint8 array."""
        self._size()
        return self._kind.own(self._memory[3])

    @property
    def nbytes(self) -> int:
        """Number of bytes on the wire, the 64-byte header included."""
        self._size()
        return HEADER_NBYTES + self._memory[1]

    def indices(self) -> NDArray[np.int64]:
        """Returns the increasing indices of the elements that a sparse packet holds; waits for a GPU.

        Raises ValueError for a dense codec, FrameError for an invalid payload.
        """
        self._size()
        address, num_bytes, device, _, _ = self._memory
        indices = np.empty(_native.num_values(self._spec, self.numel), np.int64)
        host = None if device < 0 else self._to_host()
        if self.numel >= self.codec.parallel_numel:
            _native.sync_threads_with_torch(self.numel)
        _native.indices(
            self._spec,
            self._dtype,
            self.seed,
            address if host is None else _native.address(host),
            num_bytes,
            self.numel,
            _native.address(indices),
        )
        return indices

    def check_finite(self) -> None:
        """Raises NonFiniteError if the input was not finite and ``nonfinite`` was "raise".

        On the CPU the encode has already done so; on CUDA this waits for the kernel. `header` and `to_bytes`
        call it. It raises only once: calling it again accepts the packet, with non-finite blocks sent as
        zeros.
        """
        if self._flags is not None:
            self._settle()
        if self._bad >= 0:
            bad, self._bad = self._bad, -1
            raise nonfinite_error(self, bad)

    def header(self) -> bytes:
        """Returns the 64-byte header, with the checksums of header and payload; waits for a GPU."""
        self.check_finite()
        return self._header(None if self._memory[2] < 0 else self._to_host())

    def to_bytes(self) -> bytes:
        """Returns header and payload as they go over the wire; waits for a GPU."""
        header, payload = self._on_host()
        return b"".join((header, payload.data))

    def _on_host(self) -> tuple[bytes, NDArray[np.uint8]]:
        """Returns the two parts of `to_bytes`; a payload on the CPU is not copied."""
        self.check_finite()
        host = self._to_host()
        return self._header(host), host

    def _header(self, host: NDArray[np.uint8] | None) -> bytes:
        """Returns the header of a finished encode; ``host`` is a copy of the payload if it is on a GPU."""
        try:
            stamped = 0 <= index(self.round) < 1 << 32 and 0 <= index(self.sender) < 1 << 32
        except TypeError:
            stamped = False
        if not stamped:
            raise ValueError(
                "packet: round and sender must be integers in [0, 2^32), "
                f"got {self.round!r} and {self.sender!r}"
            )
        address, num_bytes, _, _, _ = self._memory
        return _native.header_write(
            self._spec,
            self._dtype,
            self.numel,
            self.seed,
            self.round,
            self.sender,
            address if host is None else _native.address(host),
            num_bytes,
        )

    @classmethod
    def from_bytes(cls, data: Any, expect: Expect | None = None) -> Packet:
        """Parses and validates an untrusted packet.

        Args:
            data: Contiguous bytes: header and payload.
            expect: The expected (codec, shape, dtype). Without it the packet is one-dimensional, with at most
                2^28 elements.

        Returns:
            A packet whose payload is a NumPy view of ``data``.

        Raises:
            FrameError: The packet is invalid or not the expected one.
            ValueError: ``data`` is not a contiguous buffer, or ``expect`` is malformed.

        Example:
            >>> data = dance.encode(torch.randn(1024), "int8").to_bytes()
            >>> packet = dance.Packet.from_bytes(data, expect=("int8", (1024,), "float32"))
        """
        try:
            view = np.frombuffer(data, np.uint8)
        except (TypeError, ValueError, BufferError):  # not a buffer, or not contiguous
            raise ValueError(
                f"from_bytes: expected contiguous bytes-like data, got {type(data).__name__}; "
                "pass bytes(...) of it, or header and payload to Packet.from_parts (arrays of any library)"
            ) from None
        return cls.from_parts(view[:HEADER_NBYTES], view[HEADER_NBYTES:], expect=expect)

    @classmethod
    def from_parts(cls, header: Any, payload: Any, *, expect: Expect | None = None) -> Packet:
        """Returns the packet of a header (its 64 bytes, or a `Header`) and a separate payload.

        ``payload`` is a contiguous uint8 array of any library, or bytes-like; it is not copied, so do not
        change it while the packet is in use. Checks every field, the payload's length, its checksum and its
        content: raises FrameError for anything that `encode` cannot have made.
        """
        fields = header if isinstance(header, Header) else parse_header(header)
        codec = fields.check(expect)
        return cls.of_header(fields, payload, codec, (fields.numel,) if expect is None else tuple(expect[1]))

    @classmethod
    def of_header(cls, fields: Header, payload: Any, codec: Codec, shape: tuple[int, ...]) -> Packet:
        """Like `from_parts`, given a checked header and the expected codec and shape."""
        if isinstance(payload, (bytes, bytearray, memoryview)):
            payload = np.frombuffer(payload, np.uint8) if len(payload) else np.empty(0, np.uint8)
        kind = kind_of(payload, "payload")
        memory = kind.payload(payload, "payload")
        if fields.numel >= codec.parallel_numel:
            _native.sync_threads_with_torch(fields.numel)
        if memory[2] < 0:
            if memory[0] % 4:  # the kernels read 4-byte words
                memory = kind.payload(kind.copy(payload), "payload")
            readable = memory[0], memory[1]
        else:
            host = kind.to_host(payload)
            readable = _native.address(host), host.size
        _native.payload_check(fields.raw, *readable)
        packet = cls(codec, shape, fields.spec, kind, memory, fields.numel)
        packet._dtype = DTYPES.index(fields.dtype)
        if isinstance(codec, Lossless):
            lossless.check(fields.numel, packet._dtype, *readable)
        packet.seed, packet.round, packet.sender = fields.seed, fields.round, fields.sender
        return packet

    def _reuse(
        self, codec: Codec, shape: tuple[int, ...], place: tuple[Kind, int, int], layout: Layout
    ) -> None:
        """Reuses this packet for another array on the same device; the new payload must fit its buffer."""
        kind, numel, device = place
        if kind is not self._kind and type(kind) is not type(self._kind):
            raise ValueError(
                "out: its payload is of another library than the input; use a packet of the same"
            )
        address, num_bytes, payload_device, payload, _ = self._memory
        capacity, buffer = self._buffer or (num_bytes, payload)
        spec, needed, _ = layout
        if needed > capacity or device != payload_device:
            raise ValueError(
                f"out: expected a packet with room for {needed} payload bytes on {place_text(device)}, "
                f"got {capacity} on {place_text(payload_device)}"
            )
        read_only = isinstance(payload, np.ndarray) and not payload.flags.writeable
        if read_only or (device >= 0 and not kind.may_reuse(payload)):
            raise ValueError("out: its payload is read-only, as in a packet parsed from bytes; use another")
        if needed != num_bytes:
            self._buffer = (capacity, buffer)
            self._memory = (address, needed, device, kind.slice(buffer, needed), 0)
        self.codec, self.shape, self.numel, self._spec, self._kind = codec, shape, numel, spec, kind
        self.round = self.sender = 0
        self._flags, self._stream, self._report, self._bad = None, None, False, -1
        self._waited = False

    def _trim(self, count: int) -> None:
        """Cuts the payload after ``count`` values; for codecs of varying size."""
        self._spec = self._spec.with_count(count)
        self._cut(_native.payload_nbytes(self._spec, self._dtype, self.numel))

    def _cut(self, num_bytes: int) -> None:
        address, capacity, device, payload, _ = self._memory
        self._buffer = self._buffer or (capacity, payload)
        self._memory = (address, num_bytes, device, self._kind.slice(payload, num_bytes), 0)

    def _size(self) -> None:
        if self._flags is not None and not self.codec.fixed_size:
            self._settle()

    def _settle(self) -> None:
        """Waits for the CUDA kernel and reads its result flags."""
        self._wait()
        if isinstance(self.codec, Lossless):  # its size in bytes may need more bits than a count has
            bad, num_bytes = self._flags.tolist()
            self._cut(num_bytes)
        else:
            bad, count = self._kind.read_flags(self._flags)
            if not self.codec.fixed_size:
                self._trim(count)
        self._flags = None
        self._bad = bad if self._report and bad != NO_INDEX else -1

    def _order_behind_encode(self, kind: Kind, stream: Any) -> None:
        """Makes ``stream``, of the library of ``kind``, wait for the encode if that runs on another one."""
        if self._stream is None:
            return
        if type(kind) is type(self._kind):
            kind.follow(stream, self._stream, self._memory[3])
        else:
            self._wait()

    def _wait(self) -> None:
        if self._stream is not None and not self._waited:
            self._stream.synchronize()
            self._waited = True

    def _to_host(self) -> NDArray[np.uint8]:
        self._wait()
        return self._kind.to_host(self._memory[3])

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles the payload as bytes, without the unused part of its memory.

        Not as a torch tensor: a worker process that raises NonFiniteError shares tensors only while it runs.
        """
        if self._flags is not None:
            self._settle()
        host, device = self._to_host(), self._memory[2]
        header = self._header(None if device < 0 else host)
        return _restored, (header, host, self._kind, device, self.codec, self.shape, self._bad)

    def __repr__(self) -> str:
        size = "" if self._flags is not None and not self.codec.fixed_size else f", nbytes={self.nbytes}"
        return f"Packet({str(self.codec)!r}, shape={self.shape}, dtype={self.dtype}{size}, seed={self.seed})"


def wrap_payload(codec: Codec, numel: int, dtype: int, payload: Any) -> Packet:
    """Returns a packet in the uint8 array ``payload``, to encode or receive into. Nothing is checked."""
    kind = kind_of(payload, "payload")
    spec = codec.layout(numel, dtype)[0]
    packet = Packet(codec, (numel,), spec, kind, kind.payload(payload, "payload"), numel)
    packet._dtype = dtype
    return packet


def with_payload(packet: Packet, payload: Any, flags: Any = None) -> Packet:
    """Returns ``packet`` with copies, on another device, of its payload and its `kernel_flags`."""
    kind = kind_of(payload, "payload")
    memory = kind.payload(payload, "payload")
    moved = Packet(packet.codec, packet.shape, packet._spec, kind, memory, packet.numel)
    moved.seed = packet.seed
    moved.round = packet.round
    moved.sender = packet.sender
    moved._dtype = packet._dtype
    moved._bad = packet._bad
    if flags is not None and packet._report:
        moved._bad = kind.read_flags(flags)[0]
    return moved


def copy_packet(source: Packet, target: Packet) -> None:
    """Overwrites ``target`` with ``source``, in the memory of ``target``. Both are on the CPU."""
    layout = (source._spec, source._memory[1], source.codec.fixed_size)
    target._reuse(source.codec, source.shape, (target._kind, source.numel, CPU), layout)
    target._to_host()[:] = source._to_host()
    target.seed = source.seed
    target._dtype = source._dtype


def is_on_gpu(packet: Packet) -> bool:
    return packet._memory[2] != CPU


def kernel_flags(packet: Packet) -> Any:
    """Returns the array on the GPU in which the encode reports; None if it was read.

    It holds the first non-finite index or `NO_INDEX`, and for ``lossless`` the bytes of the payload.
    """
    return packet._flags


def order_after_encode(packet: Packet) -> None:
    """Makes the current stream of the packet's GPU wait for its encode."""
    stream, _ = packet._kind.stream(packet._memory[2])
    packet._order_behind_encode(packet._kind, stream)


def _restored(
    header: bytes,
    payload: NDArray[np.uint8],
    kind: Kind,
    device: int,
    codec: Codec,
    shape: tuple[int, ...],
    bad: int,
) -> Packet:
    packet = Packet.of_header(parse_header(header), kind.from_host(payload, device), codec, shape)
    packet._kind, packet._bad = kind, bad
    return packet


def derive_seed(run_seed: int, step: int, sender: int, key: str | int, phase: str | int) -> int:
    """Derives independent seeds for the packets of a run.

    Args:
        run_seed: Seed of the run.
        step: Training step.
        sender: Rank of the sender.
        key: Name of the tensor.
        phase: Part of the round.

    Returns:
        A 64-bit hash of the arguments, the same on every machine.

    Example:
        >>> seed = dance.derive_seed(0, step=7, sender=1, key="layer1.weight", phase="up")
    """
    kinds = f"{'text' if isinstance(key, str) else 'int'} {'text' if isinstance(phase, str) else 'int'}"
    text = f"{run_seed} {step} {sender} {kinds} {len(str(key))} {key} {phase}"
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "little")


def place_text(device: int) -> str:
    return "the CPU" if device == CPU else f"cuda:{device}"


def nonfinite_error(packet: Packet, index: int) -> NonFiniteError:
    return NonFiniteError(
        f"{packet.codec.name}: element {index} to be sent is NaN or infinite; "
        "fix the input or pass nonfinite='zero'",
        index,
        packet,
    )
