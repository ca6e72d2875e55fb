"""The codec of images: a cosine transform, rounding and Huffman codes, all in csrc/images.

A GPU transforms and rounds its own tensors, and their codes cross to the host as int16.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import NamedTuple

import torch
from torch import Tensor

from dance.codecs import _native
from dance.distributed.devices.device_packets import coding_device
from dance.distributed.devices.pcie import Downloads, upload_tensor
from dance.gan.attached.coding.headers import CORE_DTYPES, Arrival, Encoding, make_header
from dance.gan.attached.coding.images import (
    Floats,
    count_channels,
    has_image_shape,
    measure_ranges,
    view_as_volumes,
)

_MAX_CODE = 8190  # kMaxCode, less one for the rounding
_MAX_TILE_NUMEL = 512
SAFE_STEP = math.sqrt(_MAX_TILE_NUMEL) / _MAX_CODE
"""No code overflows if the step is at least this share of the values' greatest distance from their center."""


class _Pass(IntEnum):
    QUANTIZE = 0
    RESTORE = 1
    ROUND = 2


class Rounding(NamedTuple):
    """The settings of csrc/spec/images.md. Without ``lows`` and ``highs``, decoded values are not clamped."""

    steps: Floats
    centers: Floats
    lows: Floats = ()
    highs: Floats = ()
    seed: int = 0  # of 32 bits
    is_stochastic: bool = False
    is_tilted: bool = False


@dataclass(frozen=True)
class CosineCodec:
    """For floating-point tensors of four or five dimensions."""

    rounding: Rounding

    def encode(self, tensor: Tensor) -> Encoding | None:
        """Returns None if the rounding cannot hold the values."""
        images = tensor if _suits_core(tensor) else _copy_for_core(tensor)
        if images.is_cuda:
            codes = _allocate_codes(images, images.device)
            self._run(_Pass.QUANTIZE, images, codes.data_ptr())
            host_codes = Downloads(tensors=[codes]).get_tensor(codes)
            data = _native.encode_images(_describe(images), self.rounding, host_codes.data_ptr())
        else:
            data = _native.encode_images(_describe(images), self.rounding, 0)
        return None if data is None else Encoding({**make_header(tensor), "form": "cosine"}, data)

    @staticmethod
    def decode(arrival: Arrival) -> None:
        header, data, tensor = arrival
        if tensor.dim() not in (4, 5) or not tensor.is_floating_point():
            raise ValueError(f"a tensor of {tensor.dtype} and {tensor.dim()} dimensions is no image")
        if not has_image_shape(tensor.shape):  # its codes would take up to 64 places for each value
            images = torch.empty(tensor.shape, dtype=torch.float32, device="cpu")
        else:
            images = tensor if _suits_core(tensor) else torch.empty_like(tensor, dtype=torch.float32)
        if images.is_cuda:
            host_codes = _allocate_codes(images, torch.device("cpu"))
            _native.decode_images(data, _describe(images), host_codes.data_ptr())
            codes = upload_tensor(host_codes, images.device)
            CosineCodec.recover(Encoding(header, data))._run(_Pass.RESTORE, images, codes.data_ptr())
        else:
            _native.decode_images(data, _describe(images), 0)
        if images is not tensor:
            tensor.copy_(images)

    @staticmethod
    def recover(encoding: Encoding) -> CosineCodec:
        channels = count_channels(encoding.header["shape"])
        return CosineCodec(Rounding(*_native.read_image_rounding(memoryview(encoding.data), channels)))

    def round(self, tensor: Tensor) -> Tensor:
        """Returns what a receiver would decode. If this codec clamps, that is to the range of ``tensor``.

        NaN and infinity stay in their places, and no value leaves the range of the dtype.
        """
        # A GPU is not asked, since the host would wait.
        is_tame = tensor.is_cpu and tensor.dtype == torch.float32 and math.isfinite(tensor.norm())
        images = _copy_for_core(tensor)
        if not is_tame:
            images.nan_to_num_(*[self.rounding.centers[0]] * 3)
        codec = self
        if self.rounding.lows:
            ranges = measure_ranges(images)
            codec = replace(self, rounding=self.rounding._replace(lows=ranges.lows, highs=ranges.highs))
        codec._run(_Pass.ROUND, images, codes=0)
        return images if is_tame else torch.where(tensor.isfinite(), images.to(tensor).nan_to_num_(), tensor)

    def _run(self, number: _Pass, images: Tensor, codes: int) -> None:
        """Does nothing if the rounding is invalid."""
        rounding = self.rounding
        buffer = _native.make_image_constants(rounding, count_channels(images.shape))
        if buffer is None:
            return
        constants = upload_tensor(torch.frombuffer(buffer, dtype=torch.float32), images.device)
        stream = torch.cuda.current_stream(images.device).cuda_stream if images.is_cuda else 0
        _native.run_image_pass(
            number,
            _describe(images),
            constants.data_ptr(),
            rounding.seed,
            rounding.is_stochastic,
            codes,
            images.get_device(),
            stream,
        )


def _suits_core(tensor: Tensor) -> bool:
    """A zero gradient of autograd may lack memory."""
    is_plain = type(tensor) is Tensor and not tensor.is_neg() and tensor.data_ptr() != 0
    return is_plain and tensor.dtype in CORE_DTYPES and tensor.device == coding_device(tensor.device)


def _copy_for_core(tensor: Tensor) -> Tensor:
    dtype = tensor.dtype if tensor.dtype in CORE_DTYPES else torch.float32
    return torch.empty_like(tensor, dtype=dtype, device=coding_device(tensor.device)).copy_(tensor.detach())


def _describe(images: Tensor) -> tuple[int, int, torch.Size, tuple[int, ...]]:
    """Returns the core's view of ``images``, and gives it torch's number of threads."""
    _native.sync_threads_with_torch(images.numel())
    volumes = view_as_volumes(images)
    return volumes.data_ptr(), CORE_DTYPES.index(volumes.dtype), volumes.shape, volumes.stride()


def _allocate_codes(images: Tensor, device: torch.device) -> Tensor:
    return torch.empty(_native.count_image_codes(_describe(images)), dtype=torch.int16, device=device)
