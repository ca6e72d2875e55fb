"""Parses and checks the ``codec`` argument of the DDP hook: a codec, a policy, "lowrank" or PowerSGD."""

from __future__ import annotations

import reprlib
from typing import Any

from dance.codecs import Codec, Like
from dance.codecs import codec as to_codec
from dance.codecs.base import CLASSES, unknown_codec
from dance.ddp.powersgd_settings import PowerSGD
from dance.lowrank.settings import LowRankCodec

UNCOMPRESSED = to_codec("none")

# A codec (text or value), "auto" or another policy, or PowerSGD (text or settings).
type Algorithm = "Like | PowerSGD | Any"


def parse_algorithm(text: str) -> Codec | PowerSGD | LowRankCodec:
    """Returns the codec or the settings in ``text``; a ValueError lists all that DDP accepts."""
    name, _, _ = text.partition(":")
    name = name.strip()
    if name == "powersgd":
        return PowerSGD.parse(text)
    if name == LowRankCodec.name:
        return LowRankCodec.parse(text)
    examples = {known_name: codec_class.examples[0] for known_name, codec_class in CLASSES.items()}
    examples |= {PowerSGD.name: PowerSGD.examples[0], "auto": "auto", "lowrank": "lowrank"}
    if name not in examples:
        raise unknown_codec(text, examples)
    return to_codec(text)


def check_algorithm(algorithm: object, feedback: bool | None) -> None:
    """Raises ValueError unless ``algorithm`` is one, and works with this option ``feedback``."""
    is_policy = hasattr(algorithm, "choose")
    if not isinstance(algorithm, (Codec, PowerSGD, LowRankCodec)) and not is_policy:
        raise ValueError(
            "CompressionState: expected a codec, a policy or PowerSGD, "
            f"got {type(algorithm).__name__} {reprlib.repr(algorithm)}; "
            'pass a text such as "auto", "int8" or "powersgd:rank=4"'
        )
    if feedback is False and isinstance(algorithm, PowerSGD):
        raise ValueError(f"CompressionState: {algorithm} does not converge without feedback; leave that out")
