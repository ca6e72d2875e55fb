"""The codecs that are safe for each kind of tensor, and the choice among them for a link."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeAlias

from dance.bandwidth import LinkInfo
from dance.codecs import Codec, Like, Uncompressed
from dance.codecs import codec as to_codec
from dance.distributed.connections import path_of
from dance.policy import Auto, Send

Setting: TypeAlias = "Like | Mapping[str, Like]"

# From finest to coarsest. Samples with two or more spatial dimensions are images; tables and signals are not.
SAFE = {
    "input": ("none", "fp16", "int8"),
    "sample": ("none", "fp16", "int8"),
    "image": ("none", "fp16", "int8", "int4"),
    "feedback": ("none", "int8", "eden:bits=4", "eden:bits=2"),
    "discriminator": ("none", "int8", "eden:bits=3", "eden:bits=1"),
}
MODEL = "model"  # the kind of the data parallel layout, for which LocalSGD makes the choice
_COARSEST_FOR_MODEL = "eden:bits=3"
_KINDS = (*SAFE, MODEL)
_SHARE = 0.03  # of a step's time, which the tensors of one kind may spend on a link
_PACING = 0.4  # round trips over which TCP spreads even a short message, so that fewer bits gain nothing
_NUMEL = 1 << 16  # at which the sizes of codecs are compared


class Codecs:
    """The argument ``codec`` of `attach`: "auto", the coarsest codec to use, or a codec for each kind."""

    def __init__(self, setting: Setting) -> None:
        self.fixed = _parse_setting(setting)
        self._policy = Auto(SAFE, objective="error")

    def __str__(self) -> str:
        return " ".join(f"{kind}={codec}" for kind, codec in sorted(self.fixed.items())) or "auto"

    @property
    def is_exact(self) -> bool:
        """Whether nothing is compressed."""
        return all(isinstance(self.fixed.get(kind), Uncompressed) for kind in SAFE)

    def coarsest(self, kind: str) -> Codec:
        """Returns the codec of ``kind`` on a slow link."""
        if kind in self.fixed:
            return self.fixed[kind]
        if kind in SAFE:
            return to_codec(SAFE[kind][-1])
        return to_codec(_COARSEST_FOR_MODEL)

    def choose(
        self, kind: str, numel: int, links: Mapping[int, LinkInfo | None], step: int, step_s: float | None
    ) -> Codec:
        """Returns the finest codec that crosses ``links`` in a small share of a step of ``step_s``."""
        estimates = [link for link in links.values() if link is not None]
        if kind in self.fixed or not step_s or len(estimates) < len(links):
            return self.coarsest(kind)
        target = str(list(links))
        budget_s = _SHARE * step_s
        path = path_of(None)
        if path is not None and path.is_distant:
            budget_s = max(budget_s, _PACING * path.round_trip_s)
        send = Send(kind=kind, round=step, numel=numel, target=target, links=estimates, budget_s=budget_s)
        return self._policy.choose(send)


def _parse_setting(setting: Setting) -> dict[str, Codec]:
    """Returns the codecs of the kinds that ``setting`` does not leave to "auto"."""
    if isinstance(setting, Mapping):
        unknown_kinds = setting.keys() - set(_KINDS)
        if unknown_kinds:
            kinds = ", ".join(_KINDS)
            raise ValueError(
                f"attach: codec has the key {min(unknown_kinds)!r}; the kinds of tensors are {kinds}"
            )
        return {kind: to_codec(codec) for kind, codec in setting.items() if codec != "auto"}
    if setting == "auto":
        return {}
    codecs = dict.fromkeys(_KINDS, to_codec(setting))
    for kind, safe_codecs in SAFE.items():
        coarsest = to_codec(safe_codecs[-1])
        if codecs[kind].packet_nbytes(_NUMEL) < coarsest.packet_nbytes(_NUMEL):
            codecs[kind] = coarsest
    return codecs
