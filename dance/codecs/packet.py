"""Packets: one encoded array each, with a header and a payload on the wire (csrc/spec/format.md).

`Layout` is the tuple (spec, largest payload in bytes, whether that size is fixed).

Reading the kernel flags waits for the kernel, so a packet on a GPU puts that off until they are needed. If
all elements are finite, the index of the first non-finite one is `NO_INDEX` in the flags, and `ALL_FINITE` on
the host.

Members of `Packet` with an underscore are shared by the modules of `dance.codecs`; accessors would slow every
call down. Other packages use the functions at the end of this file.
"""

from __future__ import annotations

import math
import re
from hashlib import blake2b
from operator import index
from typing import TYPE_CHECKING, Any

import numpy as np

from dance.codecs import Codec, Layout, Lossless, _native, lossless
from dance.codecs.arrays import CPU, Array, Kind, Memory, kind_of
from dance.codecs.arrays.kind import ALL_FINITE, FLOAT32, NO_INDEX, HostBytes, Stream
from dance.codecs.base import DTYPES, HEADER_NBYTES, parse
from dance.codecs.header import Expect, Header, parse_header
from dance.errors import FrameError, NonFiniteError

if TYPE_CHECKING:
    from numpy.typing import NDArray  # takes longer to import than all of this package


_PAYLOAD_ALIGNMENT = 4  # the kernels read words of 4 bytes
# The first line of a payload of a codec in Python: the shape unless it is flat, and the options.
_PREAMBLE = re.compile(rb"(\d{1,13}(?:x\d{1,13}){1,31})?(:[^\n]{1,1000})?\n")


class Packet:
    """One encoded array: codec, shape, dtype and payload (uint8, of the input's library and device).

    ``seed``, ``round`` and ``sender`` go into the header; set ``round`` and ``sender`` before sending.
    Packets come from `dance.encode` and its siblings, `dance.reduce`, `from_bytes` and `from_parts`. On CUDA
    the size of a packet without `Codec.fixed_size` is known only after the kernel, and methods that need it
    wait. Waiting synchronises the stream that encoded the packet, not the current stream.
    """

    __slots__ = (
        "_address",
        "_buffer",
        "_capacity",
        "_device",
        "_dtype",
        "_flags",
        "_is_synchronized",
        "_kind",
        "_nonfinite_index",
        "_payload",
        "_payload_nbytes",
        "_raises_nonfinite",
        "_spec",
        "_stream",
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
        self._dtype = FLOAT32  # of the encoded array
        self._spec = spec
        self._kind = kind
        self._address, nbytes, self._device, payload, _ = memory
        self._payload = payload
        self._payload_nbytes = nbytes
        # The payload is the start of the buffer, all of which is available when the packet is reused.
        self._buffer = payload
        self._capacity = nbytes
        # The rest describes an encode on a GPU.
        self._flags: Array = None  # None once they are read
        self._stream: Stream | None = None
        self._is_synchronized = False  # whether the host has waited for that stream
        self._raises_nonfinite = False  # whether a non-finite input is an error
        self._nonfinite_index = ALL_FINITE  # read from the flags, and not yet raised

    @property
    def dtype(self) -> str:
        """The dtype of the encoded array, which decode returns: float32, float16 or bfloat16."""
        return DTYPES[self._dtype]

    @property
    def payload(self) -> Array:
        """The encoded bytes, as a uint8 array."""
        self._wait_for_size()
        return self._kind.to_library(self._payload)

    @property
    def nbytes(self) -> int:
        """Number of bytes on the wire, the 64-byte header included."""
        self._wait_for_size()
        return HEADER_NBYTES + self._payload_nbytes

    def indices(self) -> NDArray[np.int64]:
        """Returns the increasing indices of the elements that a sparse packet holds; waits for a GPU.

        Raises ValueError for a dense codec, FrameError for an invalid payload.
        """
        self._wait_for_size()
        indices = np.empty(_native.num_values(self._spec, self.numel), np.int64)
        host_address = self._address
        if self._device != CPU:
            host_payload = self._to_host()
            host_address = _native.address(host_payload)
        # From this size on the core works in parallel, by default with as many threads as torch.
        if self.numel >= self.codec.parallel_numel:
            _native.sync_threads_with_torch(self.numel)
        _native.indices(
            self._spec,
            self._dtype,
            self.seed,
            host_address,
            self._payload_nbytes,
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
            self._read_flags()
        nonfinite_index = self._nonfinite_index
        if nonfinite_index != ALL_FINITE:
            self._nonfinite_index = ALL_FINITE
            raise nonfinite_error(self, nonfinite_index)

    def header(self) -> bytes:
        """Returns the 64-byte header, with the checksums of header and payload; waits for a GPU."""
        self.check_finite()
        if self._device == CPU:
            return self._write_header(self._address)
        host_payload = self._to_host()
        return self._write_header(_native.address(host_payload))

    def to_bytes(self) -> bytes:
        """Returns header and payload as they go over the wire; waits for a GPU."""
        header, payload = self._to_host_parts()
        return b"".join((header, payload.data))

    def _to_host_parts(self) -> tuple[bytes, HostBytes]:
        """Returns the two parts of `to_bytes`; a payload on the CPU is not copied."""
        self.check_finite()
        host_payload = self._to_host()
        return self._write_header(_native.address(host_payload)), host_payload

    def _write_header(self, host_address: int) -> bytes:
        """Returns the header of a finished encode; its checksum is of the payload at ``host_address``."""
        try:
            fits_uint32 = 0 <= index(self.round) < 1 << 32 and 0 <= index(self.sender) < 1 << 32
        except TypeError:
            fits_uint32 = False
        if not fits_uint32:
            raise ValueError(
                "packet: round and sender must be integers in [0, 2^32), "
                f"got {self.round!r} and {self.sender!r}"
            )
        return _native.header_write(
            self._spec,
            self._dtype,
            self.numel,
            self.seed,
            self.round,
            self.sender,
            host_address,
            self._payload_nbytes,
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
    def from_parts(cls, header: Any, payload: Array, *, expect: Expect | None = None) -> Packet:
        """Returns the packet of a header (its 64 bytes, or a `Header`) and a separate payload.

        ``payload`` is a contiguous uint8 array of any library, or bytes-like; it is not copied, so do not
        change it while the packet is in use. Checks every field, the payload's length, its checksum and its
        content: raises FrameError for anything that `encode` cannot have made.
        """
        fields = header if isinstance(header, Header) else parse_header(header)
        codec = fields.check(expect)
        if expect is None:
            return cls.of_header(fields, payload, codec, (fields.numel,))
        _, expected_shape, _ = expect
        return cls.of_header(fields, payload, codec, tuple(expected_shape))

    @classmethod
    def of_header(cls, fields: Header, payload: Array, codec: Codec, shape: tuple[int, ...]) -> Packet:
        """Like `from_parts`, given a checked header and the expected codec and shape."""
        if isinstance(payload, (bytes, bytearray, memoryview)):
            payload = np.frombuffer(payload, np.uint8) if len(payload) else np.empty(0, np.uint8)
        kind = kind_of(payload, "payload")
        memory = kind.payload(payload, "payload")
        host_address, nbytes, device, _, _ = memory
        if device != CPU:  # the checks run on the host
            host_payload = kind.to_host(payload)
            host_address = _native.address(host_payload)
        elif host_address % _PAYLOAD_ALIGNMENT != 0:
            memory = kind.payload(kind.copy(payload), "payload")
            host_address, _, _, _, _ = memory

        dtype = DTYPES.index(fields.dtype)
        if fields.numel >= codec.parallel_numel:  # large enough to be checked by several threads
            _native.sync_threads_with_torch(fields.numel)
        _native.payload_check(fields.raw, host_address, nbytes)
        if isinstance(codec, Lossless):
            lossless.check(fields.numel, dtype, host_address, nbytes)

        packet = cls(codec, shape, fields.spec, kind, memory, fields.numel)
        packet._dtype = dtype
        packet.seed = fields.seed
        packet.round = fields.round
        packet.sender = fields.sender
        if codec.is_python and fields.numel:
            packet.codec, _, _ = split_python_payload(packet)  # the header lacks the options
            if codec is not fields.codec and packet.codec != codec:
                raise FrameError(f"payload: expected codec {codec}, got {packet.codec}")
        return packet

    def _reuse(
        self, codec: Codec, shape: tuple[int, ...], numel: int, kind: Kind, device: int, layout: Layout
    ) -> None:
        """Reuses this packet for another array on the same device; the new payload must fit its buffer."""
        if kind is not self._kind and type(kind) is not type(self._kind):
            raise ValueError(
                "out: its payload is of another library than the input; use a packet of the same"
            )
        spec, nbytes, _ = layout
        if nbytes > self._capacity or device != self._device:
            raise ValueError(
                f"out: expected a packet with room for {nbytes} payload bytes on {place_text(device)}, "
                f"got {self._capacity} on {place_text(self._device)}"
            )
        payload = self._payload
        is_read_only = isinstance(payload, np.ndarray) and not payload.flags.writeable
        if is_read_only or (device != CPU and not kind.may_reuse(payload)):
            raise ValueError("out: its payload is read-only, as in a packet parsed from bytes; use another")

        if nbytes != self._payload_nbytes:
            self._resize_payload(nbytes)
        self.codec = codec
        self.shape = shape
        self.numel = numel
        self.round = 0
        self.sender = 0
        self._spec = spec
        self._kind = kind
        self._flags = None
        self._stream = None
        self._is_synchronized = False
        self._raises_nonfinite = False
        self._nonfinite_index = ALL_FINITE

    def _trim_to_count(self, count: int) -> None:
        """Cuts the payload after ``count`` values, or words of ``rice``; for codecs of varying size."""
        self._spec = self._spec.with_count(count)
        self._resize_payload(_native.payload_nbytes(self._spec, self._dtype, self.numel))

    def _resize_payload(self, nbytes: int) -> None:
        """Makes the first ``nbytes`` of the buffer the payload."""
        self._payload = self._kind.slice(self._buffer, nbytes)
        self._payload_nbytes = nbytes

    def _wait_for_size(self) -> None:
        """Waits for a GPU's kernel if only that knows the size of the payload."""
        if self._flags is not None and not self.codec.fixed_size:
            self._read_flags()

    def _read_flags(self) -> None:
        """Waits for the CUDA kernel and reads its result flags."""
        self._wait_for_encode()
        if isinstance(self.codec, Lossless):  # its size in bytes may need more bits than a count has
            nonfinite_index, num_bytes = self._kind.list_flags(self._flags)
            self._resize_payload(num_bytes)
        else:
            nonfinite_index, count = self._kind.read_flags(self._flags)
            if not self.codec.fixed_size:
                self._trim_to_count(count)
        self._flags = None
        if self._raises_nonfinite and nonfinite_index != NO_INDEX:
            self._nonfinite_index = nonfinite_index

    def _order_after_encode(self, kind: Kind, stream: Stream) -> None:
        """Makes ``stream``, of the library of ``kind``, wait for the encode if that runs on another one."""
        if self._stream is None:
            return
        if type(kind) is type(self._kind):
            kind.follow(stream, self._stream, self._payload)
        else:  # the streams are of different libraries, so the host waits instead
            self._wait_for_encode()

    def _wait_for_encode(self) -> None:
        """Blocks until an encode on a GPU has finished."""
        if self._stream is not None and not self._is_synchronized:
            self._stream.synchronize()
            self._is_synchronized = True

    def _to_host(self) -> HostBytes:
        """Returns the finished payload as a NumPy array: a view on the CPU, a copy from a GPU."""
        self._wait_for_encode()
        return self._kind.to_host(self._payload)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles the payload as bytes, without the unused part of its memory.

        Not as a torch tensor: a worker process that raises NonFiniteError shares tensors only while it runs.
        """
        if self._flags is not None:
            self._read_flags()
        host_payload = self._to_host()
        header = self._write_header(_native.address(host_payload))
        arguments = (
            header,
            host_payload,
            self._kind,
            self._device,
            self.codec,
            self.shape,
            self._nonfinite_index,
        )
        return _restored, arguments

    def __repr__(self) -> str:
        is_size_known = self._flags is None or self.codec.fixed_size  # printing must not wait for a GPU
        size = f", nbytes={self.nbytes}" if is_size_known else ""
        return f"Packet({str(self.codec)!r}, shape={self.shape}, dtype={self.dtype}{size}, seed={self.seed})"


def join_python_payload(packet: Packet, data: bytes) -> bytes:
    """Returns the payload for ``data``, which the packet's codec in Python has returned."""
    shape = "x".join(map(str, packet.shape)) if len(packet.shape) > 1 else ""
    options = str(packet.codec).removeprefix(packet.codec.name)
    return f"{shape}{options}\n".encode() + data


def split_python_payload(packet: Packet) -> tuple[Codec, bytes, tuple[int, ...]]:
    """Returns the codec, the data and the shape in an untrusted payload; FrameError if it is invalid."""
    payload = packet._to_host().tobytes()
    name = packet.codec.name
    preamble = _PREAMBLE.match(payload)
    if preamble is None:
        raise FrameError(f"{name}: the payload does not begin with a line of shape and options")
    sizes, options = preamble.groups(b"")
    shape = tuple(map(int, sizes.split(b"x"))) if sizes else (packet.numel,)
    if math.prod(shape) != packet.numel:
        raise FrameError(f"{name}: the payload has the shape {shape}, but the header {packet.numel} elements")
    try:
        codec = parse(name + options.decode(), {name: type(packet.codec)})
    except Exception as error:  # the user's `__post_init__` may raise anything
        raise FrameError(f"{error}; define the same class at every rank") from error
    return codec, payload[preamble.end() :], shape


def wrap_payload(codec: Codec, numel: int, dtype: int, payload: Array) -> Packet:
    """Returns a packet in the uint8 array ``payload``, to encode or receive into. Nothing is checked."""
    kind = kind_of(payload, "payload")
    spec, _, _ = codec.layout(numel, dtype)
    packet = Packet(codec, (numel,), spec, kind, kind.payload(payload, "payload"), numel)
    packet._dtype = dtype
    return packet


def with_payload(packet: Packet, payload: Array, flags: Array = None) -> Packet:
    """Returns a packet like ``packet`` on another device.

    ``payload`` and ``flags`` are copies of its payload and its `kernel_flags`, which the caller has made.
    """
    kind = kind_of(payload, "payload")
    memory = kind.payload(payload, "payload")
    new_packet = Packet(packet.codec, packet.shape, packet._spec, kind, memory, packet.numel)
    new_packet.seed = packet.seed
    new_packet.round = packet.round
    new_packet.sender = packet.sender
    new_packet._dtype = packet._dtype
    new_packet._nonfinite_index = packet._nonfinite_index
    if flags is not None and packet._raises_nonfinite:
        new_packet._nonfinite_index, _ = kind.read_flags(flags)
    return new_packet


def copy_packet(source: Packet, target: Packet) -> None:
    """Overwrites ``target`` with ``source``, in the memory of ``target``. Both are on the CPU."""
    layout = (source._spec, source._payload_nbytes, source.codec.fixed_size)
    target._reuse(source.codec, source.shape, source.numel, target._kind, CPU, layout)
    target._to_host()[:] = source._to_host()
    target.seed = source.seed
    target._dtype = source._dtype


def is_on_gpu(packet: Packet) -> bool:
    return packet._device != CPU


def kernel_flags(packet: Packet) -> Array:
    """Returns the array on the GPU in which the encode reports; None if it was read.

    It holds the first non-finite index or `NO_INDEX`, and for ``lossless`` the bytes of the payload.
    """
    return packet._flags


def order_after_encode(packet: Packet) -> None:
    """Makes the current stream of the packet's GPU wait for its encode."""
    stream, _ = packet._kind.stream(packet._device)
    packet._order_after_encode(packet._kind, stream)


def _restored(
    header: bytes,
    payload: HostBytes,
    kind: Kind,
    device: int,
    codec: Codec,
    shape: tuple[int, ...],
    nonfinite_index: int,
) -> Packet:
    """Rebuilds a packet from its pickle, which refers to this function by name."""
    packet = Packet.of_header(parse_header(header), kind.from_host(payload, device), codec, shape)
    packet._kind = kind
    packet._nonfinite_index = nonfinite_index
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
    # Types and the key's length are included, so that different arguments never give the same text.
    key_type = "text" if isinstance(key, str) else "int"
    phase_type = "text" if isinstance(phase, str) else "int"
    text = f"{run_seed} {step} {sender} {key_type} {phase_type} {len(str(key))} {key} {phase}"
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "little")


def place_text(device: int) -> str:
    """Returns the name of a device, for error messages."""
    return "the CPU" if device == CPU else f"cuda:{device}"


def nonfinite_error(packet: Packet, index: int) -> NonFiniteError:
    """Returns the error for the non-finite element ``index``; it carries the packet of the others."""
    return NonFiniteError(
        f"{packet.codec.name}: element {index} to be sent is NaN or infinite; "
        "fix the input or pass nonfinite='zero'",
        index,
        packet,
    )
