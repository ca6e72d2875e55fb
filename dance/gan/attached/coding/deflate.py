"""The codec of masks and other flat images: the number of a form of `columns`, and its bytes through zlib."""

from __future__ import annotations

import zlib
from dataclasses import dataclass

from torch import Tensor

from dance.gan.attached.coding.columns import ColumnCodec
from dance.gan.attached.coding.headers import Arrival, Encoding
from dance.gan.attached.coding.tensor_codec import TensorCodec


@dataclass(frozen=True)
class DeflateCodec(TensorCodec):
    forms = ("deflate",)
    inner: ColumnCodec

    def encode(self, tensor: Tensor) -> Encoding:
        return deflate(self.inner.encode(tensor))

    @staticmethod
    def decode(arrival: Arrival) -> None:
        header, data, tensor = arrival
        decompressor = zlib.decompressobj()
        inner_data = decompressor.decompress(
            data[1:], tensor.nbytes + 1
        )  # no form is longer than the raw one
        if not decompressor.eof or decompressor.unused_data:
            raise ValueError("a deflated tensor has the wrong length")
        ColumnCodec.decode(
            Arrival({**header, "form": ColumnCodec.forms[data[0]]}, memoryview(inner_data), tensor)
        )


def deflate(encoding: Encoding) -> Encoding:
    """Returns a result of `ColumnCodec` in fewer bytes, or else as it is."""
    header, inner_data = encoding
    data = bytes([ColumnCodec.forms.index(header["form"])]) + zlib.compress(inner_data, zlib.Z_BEST_SPEED)
    return Encoding({**header, "form": "deflate"}, data) if len(data) < len(inner_data) else encoding
