"""The forms whose flat parts go through zlib, and the decoder of any form.

"deflate" has the number of a form of `columns`, and then its bytes through zlib; it suits masks. "extremes"
has two masks through zlib, of each channel's least and greatest values, and then the bytes of `cosine`; it
suits images with a background or highlights.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from dance.distributed.devices.pcie import upload_tensor
from dance.gan.attached.coding.columns import ColumnCodec
from dance.gan.attached.coding.cosine import CosineCodec
from dance.gan.attached.coding.headers import Arrival, Encoding, allocate
from dance.gan.attached.coding.images import find_extremes, view_as_volumes
from dance.gan.attached.coding.torch_columns import FORMS


def deflate(encoding: Encoding) -> Encoding:
    """Returns a result of `ColumnCodec` in fewer bytes, or else as it is."""
    header, inner_data = encoding
    data = bytes([FORMS.index(header["form"])]) + zlib.compress(inner_data, zlib.Z_BEST_SPEED)
    return Encoding({**header, "form": "deflate"}, data) if len(data) < len(inner_data) else encoding


def decode_deflated(arrival: Arrival) -> None:
    header, data, tensor = arrival
    inner_data, _ = _inflate(data[1:], tensor.nbytes)  # no form is longer than the raw one
    ColumnCodec.decode(Arrival({**header, "form": FORMS[data[0]]}, inner_data, tensor))


def add_extremes(cosine: Encoding, images: Tensor) -> Encoding:
    """Makes the extremes of ``images`` exact. They must be the bounds of the rounding in ``cosine``."""
    masks = zlib.compress(np.packbits(find_extremes(images).numpy()).tobytes())
    return Encoding({**cosine.header, "form": "extremes"}, masks + cosine.data)


def decode_extremes(arrival: Arrival) -> None:
    header, data, tensor = arrival
    packed, cosine = _inflate(data, math.ceil(2 * tensor.numel() / 8))
    CosineCodec.decode(Arrival(header, cosine, tensor))
    rounding = CosineCodec.recover(Encoding(header, cosine)).rounding
    if not rounding.lows:
        raise ValueError("an image has masks, but no extremes")
    volumes = view_as_volumes(tensor)
    bits = np.unpackbits(np.frombuffer(packed, np.uint8))[: 2 * tensor.numel()].reshape(2, *volumes.shape)
    masks = upload_tensor(torch.from_numpy(bits), tensor.device).bool()
    for mask, values in zip(masks, (rounding.lows, rounding.highs), strict=True):
        extremes = torch.tensor(values, dtype=tensor.dtype, device="cpu").view(-1, 1, 1, 1)
        volumes.copy_(torch.where(mask, upload_tensor(extremes, tensor.device), volumes))


def _inflate(data: memoryview, max_nbytes: int) -> tuple[memoryview, memoryview]:
    """Returns the content of the untrusted stream at the start of ``data``, and the bytes that follow it."""
    decompressor = zlib.decompressobj()
    content = decompressor.decompress(data, max_nbytes + 1)
    if not decompressor.eof or len(content) > max_nbytes:
        raise ValueError(f"deflated masks or values have the wrong length; the limit is {max_nbytes} bytes")
    return memoryview(content), memoryview(decompressor.unused_data)


_DECODERS: dict[str, Callable[[Arrival], None]] = {
    **{str(form): ColumnCodec.decode for form in FORMS},
    "cosine": CosineCodec.decode,
    "extremes": decode_extremes,
    "deflate": decode_deflated,
}


def decode_to(encoding: Encoding, device: torch.device) -> Tensor:
    """Returns the tensor of an untrusted ``encoding`` whose size has been checked."""
    header, data = encoding
    tensor = allocate(header, device)
    _DECODERS[header["form"]](Arrival(header, memoryview(data), tensor))
    return tensor.to(device)
