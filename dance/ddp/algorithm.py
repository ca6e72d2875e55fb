"""Parses and checks the ``codec`` argument of the DDP hook: a codec, a policy, "lowrank" or PowerSGD."""

from __future__ import annotations

import reprlib
import warnings
from functools import cache
from typing import Any, TypeAlias

from dance.codecs import CODECS, Codec, Like, Lossless
from dance.codecs import codec as to_codec
from dance.codecs.base import unknown_codec
from dance.ddp.powersgd_settings import PowerSGD
from dance.lowrank.settings import LowRankCodec

UNCOMPRESSED = to_codec("none")
_ONE_BIT_EDEN = to_codec("eden:bits=1")

# A codec (text or value), "auto" or another policy, or PowerSGD (text or settings).
Algorithm: TypeAlias = "Like | PowerSGD | Any"


def parse_algorithm(text: str) -> Codec | PowerSGD | LowRankCodec:
    """Returns the codec or the settings in ``text``; a ValueError lists all that DDP accepts."""
    name, _, _ = text.partition(":")
    name = name.strip()
    if name == "powersgd":
        return PowerSGD.parse(text)
    if name == LowRankCodec.name:
        return LowRankCodec.parse(text)
    codec_classes: tuple[type[Codec], ...] = (*CODECS, Lossless)
    examples = {codec_class.name: codec_class.examples[0] for codec_class in codec_classes}
    examples |= {PowerSGD.name: PowerSGD.examples[0], "auto": "auto", "lowrank": "lowrank"}
    if name not in examples:
        raise unknown_codec(text, examples)
    return to_codec(text)


def check_algorithm(algorithm: object, feedback: bool | None, residual_dtype: str) -> None:
    """Raises ValueError unless ``algorithm`` is one, and works with these options of error feedback."""
    is_policy = hasattr(algorithm, "choose")
    if not isinstance(algorithm, (Codec, PowerSGD, LowRankCodec)) and not is_policy:
        raise ValueError(
            "CompressionState: expected a codec, a policy or PowerSGD, "
            f"got {type(algorithm).__name__} {reprlib.repr(algorithm)}; "
            'pass a text such as "auto", "int8" or "powersgd:rank=4"'
        )
    if feedback and isinstance(algorithm, Codec) and not algorithm.bounded:
        raise ValueError(f"CompressionState: {algorithm} leaves residuals unbounded; pass feedback=None")
    if not isinstance(algorithm, (PowerSGD, LowRankCodec)):
        return
    method = "PowerSGD" if isinstance(algorithm, PowerSGD) else algorithm.name
    if feedback is False:
        raise ValueError(f"CompressionState: {method} does not converge without feedback; pass feedback=None")
    if residual_dtype != "float32":
        raise ValueError(
            f"CompressionState: {method} needs float32 residuals, got {residual_dtype}; "
            "leave residual_dtype out"
        )


def warn_if_harmful(algorithm: object) -> None:
    """Warns, once in a process, of a codec that loses the gain of several ranks without the look-ahead."""
    has_one_bit = isinstance(algorithm, Codec) and (algorithm.name == "sign" or algorithm == _ONE_BIT_EDEN)
    if has_one_bit or (isinstance(algorithm, PowerSGD) and algorithm.rank == 1):
        _warn_once(str(algorithm))


@cache
def _warn_once(codec: str) -> None:
    warnings.warn(
        f"attach: with the codec {codec!r} alone, several ranks may train no better than one. Use "
        "codec='lowrank', or add the look-ahead with optimizer=optimizer (under a trainer: "
        "look_ahead='auto'); look_ahead=0 turns this warning off",
        stacklevel=4,
    )
