"""torch tensors; the module torch is an argument, so that it is not imported here."""

from __future__ import annotations

from types import ModuleType
from typing import Any

import numpy as np

from dance.codecs import _native
from dance.codecs.arrays.errors import (
    check_cuda,
    make_device_error,
    make_dtype_error,
    make_layout_error,
    make_payload_error,
)
from dance.codecs.arrays.kind import (
    CPU,
    FLOAT32,
    LARGEST,
    NO_INDEX,
    SMALL_PAYLOAD,
    Array,
    HostBytes,
    Kind,
    Memory,
    Stream,
    of_library,
)

# An address below this may be an offset in a storage without memory, such as a shard that FSDP has freed.
_MAX_OFFSET = 1 << 40


def _check_memory(x: Array, label: str) -> None:
    """Raises ValueError if the storage of ``x`` was freed, which would crash a kernel."""
    if (x.is_cpu or x.is_cuda) and x.numel() and x.untyped_storage().data_ptr() == 0:
        raise ValueError(
            f"{label}: expected a tensor with memory, got one of {x.numel()} elements whose storage was "
            "freed; gather or allocate it first"
        )


class TorchKind(Kind):
    """torch tensors on the CPU or a CUDA GPU, gradients ignored."""

    def __init__(self, torch: ModuleType) -> None:
        self._torch = torch
        self._float32 = torch.float32
        self._strided = torch.strided
        self._dtypes = (torch.float32, torch.float16, torch.bfloat16)
        self._uint8 = torch.uint8
        self._empty = torch.empty
        self._cpu = torch.device("cpu")
        # DLPack's C API replaces seven Python calls by one; earlier versions of torch lack it.
        self._dlpack_api = getattr(torch.Tensor, "__dlpack_c_exchange_api__", None)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles the name of the library in place of its module, which `of_library` imports again."""
        return of_library, (TorchKind, "torch")

    def _get_dtype_number(self, dtype: object, label: str) -> int:
        if dtype not in self._dtypes:
            raise make_dtype_error(label, dtype)
        return self._dtypes.index(dtype)

    def read(self, x: Array, label: str) -> Memory:
        """Returns address, numel, device, owner and dtype of ``x``, or of a copy that kernels can read."""
        if self._dlpack_api is not None:
            memory = _native.tensor_floats(self._dlpack_api, x)  # None unless it can be used as it is
            if memory is not None:
                return memory
        dtype = FLOAT32
        if x.dtype is not self._float32:
            if x.dtype is self._torch.float64:
                x = x.detach().to(self._float32)
            else:
                dtype = self._get_dtype_number(x.dtype, label)
        if x.layout is not self._strided:
            raise ValueError(f"{label}: expected a dense tensor, got layout {x.layout}; call to_dense first")
        if not x.is_contiguous() or x.is_neg():  # a lazily negated view has the bits of its base
            x = x.detach().resolve_neg().contiguous()
        address = x.data_ptr()
        if address < _MAX_OFFSET:
            _check_memory(x, label)
        device = CPU if x.is_cpu else self._get_gpu_index(x, label)
        return address, x.numel(), device, x, dtype

    def write(self, x: Array, label: str) -> Memory:
        """Like `read`, but raises ValueError where that would copy."""
        if self._dlpack_api is not None:
            memory = _native.tensor_floats(self._dlpack_api, x)  # None unless it can be used as it is
            if memory is not None:
                return memory
        dtype = FLOAT32 if x.dtype is self._float32 else self._get_dtype_number(x.dtype, label)
        if x.layout is not self._strided or not x.is_contiguous() or x.is_neg():
            raise make_layout_error(label, x)
        address = x.data_ptr()
        if address < _MAX_OFFSET:
            _check_memory(x, label)
        device = CPU if x.is_cpu else self._get_gpu_index(x, label)
        return address, x.numel(), device, x, dtype

    def payload(self, payload: Array, label: str) -> Memory:
        """Returns the `Memory` of a packet's bytes, with 0 as a placeholder for the dtype."""
        if payload.dtype is not self._uint8 or not payload.is_contiguous():
            raise make_payload_error(label, payload)
        device = CPU if payload.is_cpu else self._get_gpu_index(payload, label)
        address = payload.data_ptr()
        if address < _MAX_OFFSET:
            _check_memory(payload, label)
        return address, payload.numel(), device, payload, 0

    def _get_gpu_index(self, x: Array, label: str) -> int:
        """Returns the ordinal of the GPU of ``x``; UnavailableError if no kernels can run there."""
        if not x.is_cuda:
            raise make_device_error(label, str(x.device))
        check_cuda(label)
        return int(x.get_device())

    def _to_torch_device(self, device: int) -> Any:
        return self._cpu if device == CPU else self._torch.device("cuda", device)

    def new_payload(self, num_bytes: int, device: int) -> tuple[Array, int]:
        """Returns new bytes and their address; few bytes come from NumPy, which allocates faster."""
        if device == CPU and num_bytes < SMALL_PAYLOAD:
            return _native.new_bytes(num_bytes)
        payload = self._empty(num_bytes, dtype=self._uint8, device=self._to_torch_device(device))
        return payload, payload.data_ptr()

    def to_library(self, payload: Array) -> Array:
        """Returns a payload as a tensor, without a copy."""
        return self._torch.from_numpy(payload) if type(payload) is np.ndarray else payload

    def new_output(self, shape: tuple[int, ...], device: int, dtype: int) -> Memory:
        out = self._empty(shape, dtype=self._dtypes[dtype], device=self._to_torch_device(device))
        return out.data_ptr(), out.numel(), device, out, dtype

    def zeros(self, x: Array, dtype: int) -> Array:
        with self._torch.inference_mode(False):  # torch refuses to update tensors of inference mode later
            return self._torch.zeros(tuple(x.shape), dtype=self._dtypes[dtype], device=x.device)

    def copy(self, x: Array) -> Array:
        with self._torch.inference_mode(False):
            return x.detach().clone(memory_format=self._torch.contiguous_format)

    def assign(self, y: Array, x: Array) -> None:
        y.copy_(x)

    def add(self, y: Array, x: Array) -> None:
        y.add_(x)
        self._saturate(y)

    def apply_momentum(
        self, residual: Array, velocity: Array, factor: float, x: Array
    ) -> tuple[Array, Array]:
        """Returns residual + factor * velocity and factor * velocity + x, both kept finite."""
        new_velocity = velocity * factor
        new_residual = residual + new_velocity  # alpha=factor may fuse, and give other bits than NumPy
        x = x.detach().to(new_velocity.dtype)
        new_velocity.add_(self._torch.where(x.isfinite(), x, 0.0))
        self._saturate(new_residual)
        self._saturate(new_velocity)
        return new_residual, new_velocity

    def _saturate(self, y: Array) -> None:
        largest = LARGEST[self._dtypes.index(y.dtype)]
        y.clamp_(-largest, largest)

    def clear(self, y: Array, indices: Array) -> None:
        y.view(-1)[self._torch.from_numpy(indices).to(y.device)] = 0.0

    def to_host(self, payload: Array) -> HostBytes:
        host: HostBytes = payload if type(payload) is np.ndarray else payload.cpu().numpy()
        return host

    def from_host(self, host: HostBytes, device: int) -> Array:
        """Returns the bytes on ``device``, or on the CPU if this machine has no such GPU."""
        if device >= self._torch.cuda.device_count():
            device = CPU
        return self._torch.from_numpy(host).to(self._to_torch_device(device))

    def stream(self, device: int) -> tuple[Stream, int]:
        stream = self._torch.cuda.current_stream(device)
        return stream, int(stream.cuda_stream)

    def follow(self, stream: Stream, earlier: Stream, payload: Array) -> None:
        """Makes ``stream`` wait for the stream ``earlier``, which writes ``payload``."""
        # A CUDA graph may not wait for work outside of it; torch synchronizes before the capture.
        if stream == earlier or (self._is_capturing(stream) and not self._is_capturing(earlier)):
            return
        stream.wait_stream(earlier)
        payload.record_stream(stream)  # or the allocator might reuse its memory too early

    def _is_capturing(self, stream: Stream) -> bool:
        with self._torch.cuda.stream(stream):
            return bool(self._torch.cuda.is_current_stream_capturing())

    def new_flags(self, device: int) -> tuple[Array, int]:
        """Returns the two integers in which a kernel reports its result, and their address.

        They take the index of the first non-finite element, and the size of a packet if that varies.
        """
        flags = self._torch.full(
            (2,), NO_INDEX, dtype=self._torch.int64, device=self._to_torch_device(device)
        )
        return flags, flags.data_ptr()
