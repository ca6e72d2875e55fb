"""The codec of the gradients that a coarse one would falsify: masked ones, and those that a script discards.

A coarse codec delivers much of a gradient in later steps, and spreads its errors over all elements. A *fine*
codec needs no error feedback, and keeps zeros.
"""

from __future__ import annotations

from dance.codecs import Codec, codec
from dance.codecs.sparse import SPARSE

_INT8 = codec("int8")
_COMPARED_NUMEL = 1 << 20


def is_fine(method: object) -> bool:
    """Returns whether ``method`` is a dense codec with at least a byte per element."""
    if not isinstance(method, Codec) or isinstance(method, SPARSE) or method.is_python:
        return False
    return method.packet_nbytes(_COMPARED_NUMEL) >= _COMPARED_NUMEL


def refine(method: object) -> Codec:
    """Returns ``method`` if it is a fine codec, and int8 for any other codec, policy or method."""
    return method if isinstance(method, Codec) and is_fine(method) else _INT8
