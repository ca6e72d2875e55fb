"""The forms of `columns` in torch's operations, for GPUs and for the dtypes that the core lacks.

Codecs round relative to the largest value of a block, which would erase a table's small columns. After
scaling, the error of each column is a fixed share of that column's own range. A CUDA tensor is scaled,
encoded and decoded on its GPU, unless dance's kernels cannot run there: `coding_device` is then the CPU.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal

import torch
from torch import Tensor

from dance.codecs import Codec, Uncompressed
from dance.codecs.coding import decode, encode
from dance.codecs.packet import Packet
from dance.distributed.devices.device_packets import coding_device
from dance.distributed.devices.pcie import Downloads, move_packet, upload_tensor
from dance.gan.attached.coding.headers import Encoding, Header, make_header

_MIN_NUMEL = 256  # smaller tensors travel exactly
_MIN_SCALE = 1e-37  # avoids a division by zero in a constant column
_WITHIN_COLUMN = (0, 2)  # the dimensions to reduce in a tensor of shape (before, columns, after)

# "raw" and "int8" are exact. A packet is "scaled" by the largest magnitude of each column, or "ranged"
# between the column's minimum and maximum.
Form = Literal["raw", "int8", "scaled", "ranged"]
FORMS: tuple[Form, ...] = ("raw", "int8", "scaled", "ranged")  # by their numbers in the core
_SCALES_PER_COLUMN = {"scaled": 1, "ranged": 2}


def is_compressible(tensor: Tensor, codec: Codec | None) -> bool:
    """Returns whether ``tensor`` may travel in another form than the raw one."""
    if codec is None or type(codec) is Uncompressed:
        return False
    return tensor.numel() >= _MIN_NUMEL and not tensor.is_complex()


def choose_scaling(kind: str) -> Form:
    """Returns the form of a packet of ``kind``; gradients keep their zero."""
    return "scaled" if kind == "feedback" else "ranged"


def to_raw_bytes(tensor: Tensor) -> Encoding:
    """Returns the header and the exact bytes of a tensor on the CPU."""
    header = make_header(tensor)
    if tensor.dtype is torch.bfloat16:  # which NumPy lacks
        tensor = tensor.detach().view(torch.int16)
    return Encoding(header, tensor.numpy(force=True).transpose(header["order"]).tobytes())


@dataclass(frozen=True)
class _Body:
    """An encoded tensor.

    ``exact_bytes`` has its values, or the scales of its columns if it has a ``packet``.
    """

    form: Form
    exact_bytes: Tensor
    packet: Packet | None = None


class Outgoing:
    """A tensor to send in ``codec``. Raises ValueError for an unusual tensor.

    Its form depends on its values. The constructor only starts the `checks`, so that the host can read those
    of a whole message at once.
    """

    def __init__(self, tensor: Tensor, kind: str, codec: Codec | None, seed: int) -> None:
        self.header = make_header(tensor)
        self.checks: dict[Form, Tensor] = {}
        """Whether the values allow each compressed form, in order of preference."""
        self._tensor = tensor.detach().to(coding_device(tensor.device))
        self._codec = Uncompressed() if codec is None else codec
        self._seed = seed
        if is_compressible(tensor, codec):
            self._start_checks(kind)

    def _start_checks(self, kind: str) -> None:
        """Normalizes the columns, and fills `checks` with boolean scalars on the tensor's device."""
        tensor = self._tensor
        if kind == "input":  # labels and masks often fit into int8 exactly
            self.checks["int8"] = (tensor.to(torch.int8) == tensor).all()
        if not tensor.is_floating_point():
            return
        columns = tensor.float().reshape(fold_shape(tensor.shape))
        form = choose_scaling(kind)
        self._normalized_columns, self._scales = _normalize_columns(columns, form)
        self.checks[form] = self._normalized_columns.sum().isfinite()
        if kind == "input":  # labels beside noise must not be rounded
            self.checks[form] &= ~_has_integer_column(columns)

    @property
    def is_predictable(self) -> bool:
        """Whether only NaN or infinity can fail its checks, so that a GPU may encode it beforehand."""
        if "int8" in self.checks:
            return False
        return not self.checks or (self._tensor.is_cuda and self._codec.fixed_size)

    def encode(self, passes: Callable[[Tensor], object]) -> _Body:
        """Returns the tensor in the first form that ``passes`` its check and saves bytes, on its device."""
        for form, check in self.checks.items():
            if not passes(check):
                continue
            if form == "int8":
                return _Body(form, _view_bytes(self._tensor.to(torch.int8)))
            shape = self._tensor.shape if self._codec.is_python else -1
            packet = encode(self._normalized_columns.flatten().view(shape), self._codec, seed=self._seed)
            if self._scales.nbytes + packet.nbytes < self._tensor.nbytes:
                return _Body(form, _view_bytes(self._scales), packet)
        return _Body("raw", _view_bytes(self._tensor.permute(self.header["order"])))


def _download(bodies: Sequence[_Body], checks: Sequence[Tensor] = ()) -> Downloads:
    packets = [body.packet for body in bodies if body.packet is not None]
    return Downloads(packets, [*checks, *(body.exact_bytes for body in bodies)])


def to_bytes(tensors: Sequence[Outgoing]) -> list[Encoding]:
    """Returns the header and the bytes of each tensor. It waits once or twice for a GPU, for all of them."""
    checks = [check for tensor in tensors for check in tensor.checks.values()]
    is_predictable = all(tensor.is_predictable for tensor in tensors)
    bodies = [tensor.encode(lambda _: True) for tensor in tensors] if is_predictable else []
    downloads = _download(bodies, checks)
    if not is_predictable or not all(map(downloads.get_tensor, checks)):
        bodies = [tensor.encode(downloads.get_tensor) for tensor in tensors]
        downloads = _download(bodies)
    encodings: list[Encoding] = []
    for tensor, body in zip(tensors, bodies, strict=True):
        data = downloads.get_tensor(body.exact_bytes).numpy().tobytes()
        if body.packet is not None:
            data += downloads.get_packet(body.packet).to_bytes()
        header: Header = {**tensor.header, "form": body.form}
        encodings.append(Encoding(header, data))
    return encodings


def fill(tensor: Tensor, header: Header, data: memoryview) -> None:
    """Decodes the untrusted ``data`` into a result of `allocate`, without waiting for a GPU."""
    form = header["form"]
    if form == "raw":
        memory = tensor.permute(header["order"])
        values = _read_tensor(data, tensor.dtype).view(memory.shape)
        memory.copy_(upload_tensor(values, tensor.device))
    elif form == "int8":
        values = _read_tensor(data, torch.int8).view(tensor.shape)
        tensor.copy_(upload_tensor(values, tensor.device))
    else:
        tensor.copy_(_decode_columns(data, form, tensor.shape, tensor.device))


def _has_integer_column(columns: Tensor) -> Tensor:
    """Returns, as a scalar, whether a column of a (before, columns, after) tensor has only whole numbers."""
    is_integer = columns == columns.round()
    return is_integer.all(dim=2).all(dim=0).any()


def _normalize_columns(columns: Tensor, form: Form) -> tuple[Tensor, Tensor]:
    """Returns ``columns`` mapped into [-1, 1], and the scales that undo this."""
    if form == "scaled":
        magnitude = columns.abs().amax(_WITHIN_COLUMN, keepdim=True)
        return columns / magnitude.clamp_min(_MIN_SCALE), magnitude
    minimum = columns.amin(_WITHIN_COLUMN, keepdim=True)
    maximum = columns.amax(_WITHIN_COLUMN, keepdim=True)
    width = (maximum - minimum).clamp_min(_MIN_SCALE)
    fraction = (columns - minimum).div_(width)
    return fraction.mul_(2).sub_(1), torch.stack([minimum, maximum])


def count_scales_nbytes(form: str, shape: torch.Size) -> int:
    """Returns the bytes before the packet."""
    _, column_count, _ = fold_shape(shape)
    return torch.float32.itemsize * column_count * _SCALES_PER_COLUMN[form]


def _decode_columns(data: memoryview, form: str, shape: torch.Size, device: torch.device) -> Tensor:
    """Returns the float32 tensor whose scales and packet are in ``data``."""
    leading_size, column_count, trailing_size = fold_shape(shape)
    scales_nbytes = count_scales_nbytes(form, shape)
    scales = _read_tensor(data[:scales_nbytes], torch.float32).view(-1, 1, column_count, 1)
    expected_format = (None, (shape.numel(),), "float32")  # any codec, but this shape and dtype
    packet = Packet.from_bytes(data[scales_nbytes:], expected_format)
    scales = upload_tensor(scales, device)
    packet = move_packet(packet, device)
    buffer = torch.empty(shape.numel(), dtype=torch.float32, device=device)
    normalized_columns: Tensor = decode(packet, out=buffer).view(leading_size, column_count, trailing_size)
    if form == "scaled":
        (magnitude,) = scales
        return normalized_columns.mul_(magnitude).view(shape)
    # The ends of a range are exact, so that the output of a sigmoid stays a probability.
    minimum, maximum = scales
    fraction = normalized_columns.clamp_(-1, 1).add_(1).mul_(0.5)
    values = (1 - fraction).mul_(minimum).add_(fraction * maximum)  # the bits of `lerp` depend on the device
    return torch.clamp(values, minimum, maximum).view(shape)


@lru_cache(maxsize=256)
def fold_shape(shape: torch.Size) -> tuple[int, int, int]:
    """Returns ``shape`` folded into three dimensions, (before, columns, after).

    The columns are the features of a table, or the channels of a signal or an image. The channels are taken
    to be the second or the last dimension, whichever is smaller.
    """
    if len(shape) <= 1:
        return math.prod(shape), 1, 1
    sample_shape = shape[1:]
    sample_numel = math.prod(sample_shape)
    if len(sample_shape) <= 2 and sample_numel in sample_shape:  # a table: (n,), (1, n) or (n, 1) per sample
        return shape[0], sample_numel, 1
    if shape[1] <= shape[-1]:
        return shape[0], shape[1], math.prod(shape[2:])
    return math.prod(shape[:-1]), shape[-1], 1


def _view_bytes(tensor: Tensor) -> Tensor:
    """Returns the elements of ``tensor`` as a flat uint8 tensor, which shares their memory if possible."""
    if not tensor.numel():
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    # Viewing another dtype needs a stride of 1, which `contiguous` does not ensure for a single element.
    vector = tensor.resolve_conj().contiguous().as_strided((tensor.numel(),), (1,))
    return vector.view(torch.uint8)


def _read_tensor(data: memoryview, dtype: torch.dtype) -> Tensor:
    """Copies ``data`` into a flat CPU tensor of ``dtype``."""
    if not len(data):
        return torch.empty(0, dtype=dtype, device="cpu")
    if dtype is torch.bool:  # a peer may send bytes other than 0 and 1
        dtype = torch.uint8
    return torch.frombuffer(bytearray(data), dtype=dtype)
