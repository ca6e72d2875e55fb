"""The codecs that are safe for each kind of tensor, and the choice among them for a link.

The kinds of tensors are the generator's "input", its output ("sample" or "image"), the gradient at that
output ("feedback"), the weights of the "discriminator", and those of the whole "model" in the data parallel
layout. A coarser codec sends fewer bits.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import TypeAlias

from dance.bandwidth import LinkEstimate
from dance.codecs import Codec, Like, Lossless, Rice, Uncompressed
from dance.codecs import codec as to_codec
from dance.distributed.connections import estimate_path
from dance.gan.attached.base.codec_choice import CodecChoice

Setting: TypeAlias = "Like | Mapping[str, Like]"


@dataclass(frozen=True)
class Limits:
    """The packet codecs that keep the quality of one kind of tensor."""

    finer: tuple[Codec, ...]  # for sites that wait, on links that are faster still
    fine: Codec
    safe: Codec  # the coarsest, unless the link holds up a pipeline
    congested: Codec

    @property
    def ladder(self) -> tuple[Codec, ...]:
        return *self.finer, self.fine, self.safe


@dataclass(frozen=True)
class Tolerance:
    """The options of `AttachedGan.match`."""

    max_error: float = math.inf
    is_stochastic: bool = True


def _parse_limits(*finer: str, fine: str, safe: str, congested: str | None = None) -> Limits:
    return Limits(tuple(map(to_codec, finer)), to_codec(fine), to_codec(safe), to_codec(congested or safe))


# Samples with two or more spatial dimensions are images; tables and signals are not.
LIMITS = {
    "input": _parse_limits("none", fine="fp16", safe="int8"),
    "sample": _parse_limits("none", fine="fp16", safe="int8"),
    "image": _parse_limits("none", "fp16", fine="int8", safe="int4"),
    "feedback": _parse_limits(
        "none", "int8", fine="eden:bits=4", safe="eden:bits=2", congested="eden:bits=1"
    ),
    "discriminator": _parse_limits("none", "int8", fine="eden:bits=3", safe="eden:bits=1"),
}
# The limits of images under `AttachedGan.match`, which `python -m benchmarks.images.training` tries.
COARSEST_STEP = 0.75  # times the standard deviation of the real images
COARSEST_NEAREST_STEP = 0.4  # takes about as many bits, where the rounding is to the nearest
FINEST_STEP = 1 / 512  # times their range; its error is that of int8
_FEEDBACK_BITS_PER_ROW = 32  # from 1 bit per value at 32 pixels to half a bit at 64
MODEL = "model"  # the kind of the data parallel layout, for which LocalSGD makes the choice
_COARSEST_FOR_MODEL = "eden:bits=3"
_KINDS = (*LIMITS, MODEL)
_STEP_TIME_SHARE = 0.03  # of a step's time, which the tensors of one kind may spend on a link
_PACING_ROUND_TRIPS = 0.4  # TCP spreads even a short message over this time, so fewer bits gain nothing
_COMPARISON_NUMEL = 1 << 16  # at which the sizes of codecs are compared


def find_least_feedback_bits(side: float) -> float:
    """Returns the bits per value for the feedback on matched images of ``side`` pixels."""
    return min(max(_FEEDBACK_BITS_PER_ROW / side, 0.5), 1.0)


@cache
def count_bits(codec: Codec) -> float:
    """Returns the most bits per value in a large packet; for rice, those that normal values take."""
    bits = 8 * codec.packet_nbytes(_COMPARISON_NUMEL) / _COMPARISON_NUMEL
    if not isinstance(codec, Rice):
        return bits
    from dance.policy.normal import size_share  # here, so that other codecs do not load the policies

    return bits * size_share(codec, "float32")


class Codecs:
    """The argument ``codec`` of `attach`: "auto", the coarsest codec to use, or a codec for each kind."""

    def __init__(self, setting: Setting) -> None:
        self.fixed_codecs = _parse_setting(setting)
        """The codecs that the user has set, by kind. The others follow the speed of the link."""
        # By kind, octave of the size, and receivers.
        self._choices: dict[tuple[str, int, tuple[int, ...]], CodecChoice] = defaultdict(CodecChoice)

    def __str__(self) -> str:
        if not self.fixed_codecs:
            return "auto"
        return " ".join(f"{kind}={codec}" for kind, codec in sorted(self.fixed_codecs.items()))

    @property
    def is_exact(self) -> bool:
        """Whether nothing is compressed."""
        return all(isinstance(self.fixed_codecs.get(kind), Uncompressed) for kind in LIMITS)

    def get_coarsest(self, kind: str) -> Codec:
        """Returns the codec of ``kind`` on a slow link."""
        if kind in self.fixed_codecs:
            return self.fixed_codecs[kind]
        if kind in LIMITS:
            return LIMITS[kind].safe
        return to_codec(_COARSEST_FOR_MODEL)

    def choose(
        self, kind: str, numel: int, links: Mapping[int, LinkEstimate | None], step: int, step_s: float | None
    ) -> Codec:
        """Returns the finest codec in which ``numel`` elements cross ``links`` in a small share of a step.

        ``links`` has the estimated speed towards each receiver, and ``step_s`` is the duration of a step.
        Until all of these are measured, the result is the coarsest codec. A codec that the user has set
        always wins. `CodecChoice` keeps noise from changing the result.
        """
        estimates = [link for link in links.values() if link is not None]
        if kind in (MODEL, *self.fixed_codecs) or not step_s or not estimates or len(estimates) < len(links):
            return self.get_coarsest(kind)
        budget_s = _STEP_TIME_SHARE * step_s
        path = estimate_path(group=None)  # the TCP measurements of the connections to other machines
        if path is not None and path.is_distant:
            budget_s = max(budget_s, _PACING_ROUND_TRIPS * path.round_trip_s)
        candidates = LIMITS[kind].ladder
        sizes = [codec.packet_nbytes(numel) for codec in candidates]
        times_s = [max(link.predict_s(num_bytes) for link in estimates) for num_bytes in sizes]
        choice = self._choices[kind, numel.bit_length(), tuple(links)]
        return candidates[choice.choose(times_s, budget_s, step)]


def _parse_setting(setting: Setting) -> dict[str, Codec]:
    """Returns the codecs of the kinds that ``setting`` does not leave to "auto"."""
    if isinstance(setting, Mapping):
        unknown_kinds = setting.keys() - set(_KINDS)
        if unknown_kinds:
            kinds = ", ".join(_KINDS)
            raise ValueError(
                f"attach: codec has the key {min(unknown_kinds)!r}; the kinds of tensors are {kinds}"
            )
        codecs = {kind: to_codec(codec) for kind, codec in setting.items() if codec != "auto"}
        if _may_diverge(codecs.get("discriminator")):
            raise ValueError(
                f"attach: {codecs['discriminator']} does not bound the error of the discriminator's gossip; "
                "take rice with an error below 1, such as rice:error=0.3, or eden:bits=2"
            )
        return codecs
    if setting == "auto":
        return {}
    return _limit_to_safe_codecs(to_codec(setting))


def _limit_to_safe_codecs(codec: Codec) -> dict[str, Codec]:
    """Returns ``codec`` for every kind that tolerates it, and the coarsest safe codec for the others."""
    codecs = dict.fromkeys(_KINDS, codec)
    may_drop_all = not codec.fixed_size and not isinstance(
        codec, (Lossless, Rice)
    )  # its size is only a bound
    for kind, limits in LIMITS.items():
        if may_drop_all or count_bits(codec) < count_bits(limits.safe):
            codecs[kind] = limits.safe
    if _may_diverge(codec):
        codecs["discriminator"] = LIMITS["discriminator"].safe
    return codecs


def _may_diverge(codec: Codec | None) -> bool:
    return isinstance(codec, Rice) and codec.contraction is None
