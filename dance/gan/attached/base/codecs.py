"""The codecs that are safe for each kind of tensor, and the argument ``codec`` of `attach`.

The kinds of tensors are the generator's "input", its output ("sample" or "image"), the gradient at that
output ("feedback"), the weights of the "discriminator", and those of the whole "model" in the data parallel
layout. A coarser codec sends fewer bits.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache

from dance.codecs import Codec, Like, Lossless, Rice, Uncompressed
from dance.codecs import codec as to_codec
from dance.policy.base import Policy
from dance.policy.normal import size_share

type Setting = "Like | Policy | Mapping[str, Like | Policy]"


class Limits:
    """The packet codecs that keep the quality of one kind of tensor, from the ``fine`` to the ``safe`` one.

    The ``congested`` one is only for a link that holds up the steps.
    """

    def __init__(self, *ladder: str, congested: str | None = None) -> None:
        self.ladder = tuple(map(to_codec, ladder))
        self.fine = self.ladder[0]
        self.safe = self.ladder[-1]
        self.congested = None if congested is None else to_codec(congested)


@dataclass(frozen=True)
class Tolerance:
    """The options of `AttachedGan.match`."""

    max_error: float = math.inf
    is_stochastic: bool = True


MODEL = "model"
SWAP = "swap"  # whole discriminators, whose error no later message makes up for
# No ladder has rice: on real feedback it takes more bits than eden:bits=1, and saves little at 3 bits.
# Samples with two or more spatial dimensions are images; tables and signals are not.
LIMITS = {
    "input": Limits("fp16", "int8"),
    "sample": Limits("fp16", "int8"),
    "image": Limits("int8", "int4"),
    "feedback": Limits("eden:bits=4", "eden:bits=2", congested="eden:bits=1"),
    "discriminator": Limits("int8", "eden:bits=3", "eden:bits=1"),
    MODEL: Limits("int8", "int4:block=256", "eden:bits=3"),  # with error feedback, more bits gain nothing
    SWAP: Limits("fp16", "int8"),
}
GOSSIP_CODEC = to_codec("eden:bits=3")  # of slices; one bit would deliver their changes too late
WHOLE_CODEC = "int8"  # for the weights themselves, which new neighbours need in place of a change
# The limits of images under `AttachedGan.match`, which `python -m benchmarks.images.training` tries.
COARSEST_STEP = 0.75  # times the standard deviation of the real images
COARSEST_NEAREST_STEP = 0.4  # takes about as many bits, where the rounding is to the nearest
FINEST_STEP = 1 / 512  # times their range; its error is that of int8
_FEEDBACK_BITS_PER_ROW = 32  # from 1 bit per value at 32 pixels to half a bit at 64
_COMPARISON_NUMEL = 1 << 16  # at which the sizes of codecs are compared


def find_least_feedback_bits(side: float) -> float:
    """Returns the bits per value for the feedback on matched images of ``side`` pixels."""
    return min(max(_FEEDBACK_BITS_PER_ROW / side, 0.5), 1.0)


@cache
def count_bits(codec: Codec) -> float:
    """Returns the most bits per value in a large packet; if the size varies, those of normal values."""
    bits = 8 * codec.packet_nbytes(_COMPARISON_NUMEL) / _COMPARISON_NUMEL
    return bits * size_share(codec, "float32") if isinstance(codec, Rice) or codec.is_python else bits


class Codecs:
    """The argument ``codec`` of `attach`: "auto", a policy, the coarsest codec, or those for each kind."""

    def __init__(self, setting: Setting) -> None:
        choices = _parse_setting(setting)
        self.policies = {kind: choice for kind, choice in choices.items() if isinstance(choice, Policy)}
        self.fixed_codecs = {kind: choice for kind, choice in choices.items() if isinstance(choice, Codec)}
        """The codecs that the script has set, by kind. Kinds without a codec or a policy are "auto"."""
        check_gossip_codec(self.fixed_codecs.get("discriminator", GOSSIP_CODEC))

    def __str__(self) -> str:
        names = {kind: type(policy).__name__ for kind, policy in self.policies.items()} | self.fixed_codecs
        names.pop(SWAP, None)  # it leaves no residual, so ranks and checkpoints need not agree on it
        return " ".join(f"{kind}={name}" for kind, name in sorted(names.items())) or "auto"

    @property
    def is_exact(self) -> bool:
        """Whether the model parallel layout compresses nothing."""
        kinds = LIMITS.keys() - {MODEL, SWAP}
        return all(isinstance(self.fixed_codecs.get(kind), Uncompressed) for kind in kinds)


def check_gossip_codec(codec: Codec) -> None:
    if _may_diverge(codec):
        raise ValueError(
            f"attach: {codec} does not bound the error of the discriminator's gossip; "
            "take rice with an error below 1, such as rice:error=0.3, or eden:bits=2"
        )


def _parse_setting(setting: Setting) -> Mapping[str, Codec | Policy]:
    """Returns the codecs and policies of the kinds that ``setting`` does not leave to "auto"."""
    if isinstance(setting, Policy):
        return dict.fromkeys(LIMITS, setting)
    if not isinstance(setting, Mapping):
        return {} if setting == "auto" else _limit_to_safe_codecs(to_codec(setting))
    if unknown_kinds := setting.keys() - LIMITS.keys():
        raise ValueError(
            f"attach: codec has the key {min(unknown_kinds)!r}; the kinds of tensors are {', '.join(LIMITS)}"
        )
    return {
        kind: choice if isinstance(choice, Policy) else to_codec(choice)
        for kind, choice in setting.items()
        if choice != "auto"
    }


def _limit_to_safe_codecs(codec: Codec) -> dict[str, Codec]:
    """Returns ``codec`` for every kind that tolerates it, and the coarsest safe codec for the others."""
    codecs = dict.fromkeys(LIMITS, codec)
    may_drop_all = not codec.fixed_size and not isinstance(codec, (Lossless, Rice))  # its size is a bound
    for kind in () if codec.is_python else LIMITS.keys() - {MODEL}:
        if may_drop_all or count_bits(codec) < count_bits(LIMITS[kind].safe):
            codecs[kind] = LIMITS[kind].safe
    if _may_diverge(codec):
        codecs["discriminator"] = LIMITS["discriminator"].safe
    return codecs


def _may_diverge(codec: Codec) -> bool:
    return isinstance(codec, Rice) and codec.contraction is None
