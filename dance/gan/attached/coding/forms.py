"""Decodes a tensor of any form."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from dance.gan.attached.coding.columns import ColumnCodec
from dance.gan.attached.coding.cosine import CosineCodec
from dance.gan.attached.coding.deflate import decode_deflated, decode_extremes
from dance.gan.attached.coding.headers import Arrival, Encoding, allocate
from dance.gan.attached.coding.torch_columns import FORMS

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
