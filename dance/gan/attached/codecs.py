"""The codecs that are safe for each kind of tensor, and the choice among them for a link."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeAlias

from dance.bandwidth import LinkInfo
from dance.codecs import Codec, Like, Uncompressed
from dance.codecs import codec as to_codec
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
_SHARE = 0.03  # of a step's time, which the tensors of one kind may spend on a link
_NUMEL = 1 << 16  # at which the sizes of codecs are compared


class Codecs:
    """The argument ``codec`` of `attach`: "auto", the coarsest codec to use, or a codec for each kind."""

    def __init__(self, setting: Setting) -> None:
        if not isinstance(setting, Mapping):
            given = dict.fromkeys([*SAFE, MODEL], setting)
        elif unknown := setting.keys() - {*SAFE, MODEL}:
            kinds = ", ".join([*SAFE, MODEL])
            raise ValueError(f"attach: codec has the key {min(unknown)!r}; the kinds of tensors are {kinds}")
        else:
            given = dict(setting)
        self.fixed = {kind: to_codec(each) for kind, each in given.items() if each != "auto"}
        if not isinstance(setting, Mapping):
            for kind in SAFE.keys() & self.fixed.keys():
                self.fixed[kind] = max(self.fixed[kind], to_codec(SAFE[kind][-1]), key=_nbytes)
        self._policy = Auto(SAFE, objective="error")

    def __str__(self) -> str:
        return " ".join(f"{kind}={each}" for kind, each in sorted(self.fixed.items())) or "auto"

    @property
    def is_exact(self) -> bool:
        """Whether nothing is compressed."""
        return all(isinstance(self.fixed.get(kind), Uncompressed) for kind in SAFE)

    def coarsest(self, kind: str) -> Codec:
        """Returns the codec of ``kind`` on a slow link."""
        return self.fixed.get(kind) or to_codec(SAFE.get(kind, ["eden:bits=3"])[-1])

    def choose(
        self, kind: str, numel: int, links: Mapping[int, LinkInfo | None], step: int, step_s: float | None
    ) -> Codec:
        """Returns the finest codec that crosses ``links`` in a small share of a step of ``step_s``."""
        known: Sequence[LinkInfo] = [each for each in links.values() if each is not None]
        if kind in self.fixed or not step_s or len(known) < len(links):
            return self.coarsest(kind)
        target, budget_s = str([*links]), _SHARE * step_s
        return self._policy.choose(
            Send(kind=kind, round=step, numel=numel, target=target, links=known, budget_s=budget_s)
        )


def _nbytes(codec: Codec) -> int:
    return codec.packet_nbytes(_NUMEL)
