"""The error and the size of a codec on normal values, by which policies order and predict codecs."""

from __future__ import annotations

from functools import cache, lru_cache
from statistics import NormalDist

import numpy as np
import numpy.typing as npt

from dance.codecs import Codec, Lossless, Rice
from dance.codecs.coding import decode, encode

_NUMEL = 4096  # a multiple of all usual block sizes
_STRIDE = 1597  # coprime to _NUMEL: puts the quantiles in an order without trend
_LOSSLESS_SHARES = {"float32": 0.84, "float16": 0.87, "bfloat16": 0.68}


@cache
def _list_quantiles() -> npt.NDArray[np.float32]:
    """Returns quantiles of the normal distribution in a fixed order, so all machines get the same results."""
    normal = NormalDist()
    positions = np.arange(_NUMEL) * _STRIDE % _NUMEL
    return np.array([normal.inv_cdf((k + 0.5) / _NUMEL) for k in positions.tolist()], dtype=np.float32)


@lru_cache(maxsize=256)
def relative_error(codec: Codec) -> float:
    """Returns ||decoded - x|| / ||x|| of one encoding of normal values, rounded to three digits."""
    x = _list_quantiles()
    error = decode(encode(x, codec)).astype(np.float64) - x
    ratio = np.linalg.norm(error) / np.linalg.norm(x.astype(np.float64))
    return float(f"{ratio:.2e}")


@lru_cache(maxsize=256)
def size_share(codec: Codec, dtype: str) -> float:
    """Returns the size of packets of normal values, as a share of the bound that plans and layouts state."""
    if isinstance(codec, Lossless):
        return _LOSSLESS_SHARES[dtype]
    if codec.fixed_size or not (isinstance(codec, Rice) or codec.is_python):
        return 1.0
    return encode(_list_quantiles(), codec).nbytes / codec.packet_nbytes(_NUMEL)
