"""`Rules`: the codec for each kind of traffic."""

from __future__ import annotations

from dataclasses import dataclass

from dance.codecs import Codec, Like, Lossless, Uncompressed
from dance.codecs import codec as to_codec
from dance.codecs.sparse import SPARSE

KINDS = ("sums", "pairs", "copies")
LOSSLESS = Lossless()


@dataclass(frozen=True, eq=False)
class Rules:
    """The codecs of one call of `compress_all` by kind of traffic; None leaves that kind to torch."""

    codecs: dict[str, Codec | None]
    always: bool  # whether lossless is used even on a link that is too fast for it to pay

    def describe(self) -> dict[str, str]:
        """Returns the rules as strings, which must be equal at all ranks."""
        texts = {}
        for kind in KINDS:
            codec = self.codecs[kind]
            texts[kind] = "none" if codec is None else str(codec)
        texts["always"] = str(self.always)
        return texts


def make_rules(*, sums: Like, pairs: Like, copies: Like, always: bool) -> Rules:
    """Returns the rules for the arguments of `compress_all`; raises ValueError for invalid ones."""
    codecs = {
        "sums": _parse_rule("sums", sums),
        "pairs": _parse_rule("pairs", pairs),
        "copies": _parse_rule("copies", copies),
    }
    if codecs["copies"] not in (None, LOSSLESS):
        raise ValueError(
            f"copies: expected 'lossless' or 'none', got '{copies}'; gathers and broadcasts must be exact, "
            "because checkpoints are made with them"
        )
    return Rules(codecs, bool(always))


def _parse_rule(kind: str, rule: Like) -> Codec | None:
    """Returns the codec of ``rule``, or None for "none"; raises ValueError unless it is a dense codec."""
    if rule == "auto" or not isinstance(rule, (str, Codec)):
        raise ValueError(
            f"{kind}: expected a codec such as 'lossless', 'none' or 'int8', got {rule!r}; the default, "
            "'lossless', already adapts to the link"
        )
    try:
        codec = to_codec(rule)
    except ValueError as error:
        raise ValueError(f"{kind}: {error}") from None
    if isinstance(codec, SPARSE):
        raise ValueError(
            f"{kind}: '{rule}' drops most elements, which needs error feedback; take a codec such as "
            "'int8', or use dance.ddp.attach"
        )
    return None if isinstance(codec, Uncompressed) else codec
