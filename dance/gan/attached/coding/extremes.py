"""The codec of images with a background or highlights: `cosine`, with exact extremes in each channel.

Its bytes are two masks through zlib, of the least and of the greatest values, and then those of `cosine`.
"""

from __future__ import annotations

import math
import zlib
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from dance.distributed.pcie import upload_tensor
from dance.gan.attached.coding.cosine import CosineCodec, Rounding
from dance.gan.attached.coding.headers import Arrival, Encoding
from dance.gan.attached.coding.images import find_extremes, view_as_volumes
from dance.gan.attached.coding.tensor_codec import TensorCodec


@dataclass(frozen=True)
class ExtremesCodec(TensorCodec):
    forms = ("extremes",)
    rounding: Rounding  # whose bounds are the extremes

    def encode(self, tensor: Tensor) -> Encoding | None:
        cosine = CosineCodec(self.rounding).encode(tensor)
        if cosine is None:
            return None
        masks = zlib.compress(np.packbits(find_extremes(tensor).numpy()).tobytes())
        return Encoding({**cosine.header, "form": "extremes"}, masks + cosine.data)

    @staticmethod
    def decode(arrival: Arrival) -> None:
        header, data, tensor = arrival
        num_bits = 2 * tensor.numel()
        nbytes = math.ceil(num_bits / 8)
        decompressor = zlib.decompressobj()
        packed = decompressor.decompress(data, nbytes + 1)
        if not decompressor.eof or len(packed) != nbytes:
            raise ValueError(f"the masks of an image are not {nbytes} bytes long")
        cosine = memoryview(decompressor.unused_data)
        CosineCodec.decode(Arrival(header, cosine, tensor))
        rounding = CosineCodec.recover(Encoding(header, cosine)).rounding
        if not rounding.lows:
            raise ValueError("an image has masks, but no extremes")
        volumes = view_as_volumes(tensor)
        bits = np.unpackbits(np.frombuffer(packed, np.uint8), count=num_bits)
        masks = upload_tensor(torch.from_numpy(bits), tensor.device).bool().view(2, *volumes.shape)
        for mask, values in zip(masks, (rounding.lows, rounding.highs), strict=True):
            extremes = torch.tensor(values, dtype=tensor.dtype, device="cpu").view(-1, 1, 1, 1)
            volumes.copy_(torch.where(mask, upload_tensor(extremes, tensor.device), volumes))
