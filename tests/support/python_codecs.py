"""Codecs as users write them."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

import dance


class Halves(dance.Codec):
    def encode(self, x):
        return x.astype("float16").tobytes()

    def decode(self, data, shape):
        return np.frombuffer(data, "float16").reshape(shape)


@dataclass(frozen=True)
class Top(dance.Codec):
    ratio: float = 0.25

    def encode(self, x):
        indices = np.argsort(-abs(x.ravel()), kind="stable")[: int(np.ceil(self.ratio * x.size))]
        return indices.astype("int32").tobytes() + x.ravel()[indices].tobytes()

    def decode(self, data, shape):
        x = np.zeros(shape, "float32")
        count = int(np.ceil(self.ratio * x.size))
        x.flat[np.frombuffer(data, "int32", count)] = np.frombuffer(data, "float32", offset=4 * count)
        return x
