"""Codecs: frozen, hashable values with a string form such as ``int8:block=256``.

    base, dense, sparse, rice, lossless    the base class, and the codecs
    packet, header                         one encoded array, and its 64-byte header
    coding, checks                         the public operations, and the checks of their arguments
    encoding, decoding, reducing, mixing   one operation each
    recoding, outer_step                   ``lossless`` packets, and the fused passes of local SGD
    python, python_packets                 the methods of a user's codec, and its packets
    images                                 the bits of a GAN's images, as a policy chooses them
    feedback, momentum                     error feedback, and its momentum correction
    feedback_snapshot, undo_log            its saved state, and the undoing of a step
    _native, arrays, gpu, fallback         the core, the memory that it gets, and a warning without kernels
    migration                              the saved states of earlier releases
    speed                                  the measured speed of codecs on this device

Terms:

- A codec's *spec* holds its options as numbers, for the header of a packet and for the core. ``spec`` makes
  it, and ``from_spec`` converts it back.
- The *contraction* of a codec is a w with ||C(x) - x||^2 <= (1 - w) ||x||^2, where C(x) is the decoded array.
  Error feedback needs one.
- A codec is *bounded* if its residuals cannot grow without limit.
- The *key* of a residual is the name under which error feedback keeps it, usually that of a parameter.
- With momentum, a key also has a *velocity*: a decaying sum of its inputs (Lin et al. 2018).
- On a GPU an encode only enqueues a kernel, which later writes the *kernel flags*. These are two int64 in GPU
  memory: the index of the first non-finite element, and the size of the payload.

`Kind` and `Memory`, through which all modules reach arrays, are described in `dance.codecs.arrays`.
"""

from __future__ import annotations

import reprlib

from dance.codecs import _native, dense, sparse
from dance.codecs.base import CLASSES, PYTHON_ID, Codec, Layout, hash_name
from dance.codecs.base import of_text as of_text
from dance.codecs.dense import *  # noqa: F403
from dance.codecs.dense import DENSE
from dance.codecs.lossless import Lossless
from dance.codecs.rice import Rice
from dance.codecs.sparse import *  # noqa: F403
from dance.codecs.sparse import SPARSE
from dance.errors import FrameError

__all__ = [
    "Codec",
    "Layout",
    "Lossless",
    "Rice",
    "codec",
]
__all__ += dense.__all__
__all__ += sparse.__all__

type Like = "Codec | str"  # every codec argument takes the value or its text

CODECS: tuple[type[Codec], ...] = (*DENSE, *SPARSE, Rice)  # those of csrc/codec_api.h: all but Lossless
_ALL: tuple[type[Codec], ...] = (*CODECS, Lossless)
CLASSES.update({codec_class.name: codec_class for codec_class in _ALL})
_BY_ID: dict[int, type[Codec]] = {codec_class.id: codec_class for codec_class in _ALL}


def codec(text: Like) -> Codec:
    """Parses a codec string.

    Args:
        text: ``name`` or ``name:option=value,...``; a `Codec` is returned unchanged. Options of a nested
            codec are separated by semicolons: ``topk:ratio=0.01,values=int8:block=64;rounding=stochastic``.

    Returns:
        The codec. ``str`` converts it back, with its main option and those that are not the default.

    Raises:
        ValueError: The name or an option is invalid.

    Example:
        >>> str(dance.codec("int8"))
        'int8:block=256'
    """
    if isinstance(text, Codec):
        return text
    if not isinstance(text, str):
        hint = ""
        if isinstance(text, type):
            hint = f"; pass an instance, {text.__name__}()"
        elif hasattr(text, "choose"):
            hint = "; a policy cannot be used here, so name one codec"
        elif callable(text):
            hint = "; for a rule, define choose in a subclass of dance.policy.Policy"
        raise ValueError(
            "codec: expected a text such as 'int8:block=256' or a codec, "
            f"got {type(text).__name__} {reprlib.repr(text)}{hint}"
        )
    return of_text(text)


def from_header(spec: _native.Spec, numel: int) -> Codec:
    """Returns the codec that a wire header describes; FrameError if there is none.

    Args:
        spec: The codec's parameters in the header.
        numel: The packet's number of elements.
    """
    codec_class = _find_python_class(spec.count) if spec.id == PYTHON_ID else _BY_ID.get(spec.id)
    if codec_class is None:
        raise FrameError(
            f"header: unknown codec {spec.id}; this version knows {', '.join(CLASSES)}; upgrade dance"
        )
    try:
        return codec_class.from_spec(spec, numel)
    except ValueError as error:
        raise FrameError(f"header: {error}; if a later version has made it, upgrade dance") from None


def _find_python_class(name_hash: int) -> type[Codec]:
    """Returns one of the classes that this process has defined; nothing is imported for a packet."""
    classes = {hash_name(name): each for name, each in CLASSES.items() if each.is_python}
    if name_hash not in classes:
        names = ", ".join(each.name for each in classes.values()) or "none"
        raise FrameError(
            f"header: the sender uses a codec in Python that this process lacks (it has {names}); no code "
            "travels, so define or import the same subclass of dance.Codec at every rank"
        )
    return classes[name_hash]
