"""Policies that measure nothing: always the same codec, or a replayed log."""

from __future__ import annotations

from collections.abc import Iterable

from dance.codecs import Codec, Like
from dance.codecs import codec as to_codec
from dance.policy.base import Decision, Explanation, Policy, Send, link_cost
from dance.policy.candidates import make_explanation


class Fixed(Policy):
    """Always chooses the same codec.

    Args:
        codec: A codec or its string.

    Raises:
        ValueError: The string is invalid.

    Example:
        >>> policy = dance.policy.Fixed("int8")
    """

    def __init__(self, codec: Like) -> None:
        self.codec = to_codec(codec)

    def __repr__(self) -> str:
        return f"Fixed({str(self.codec)!r})"

    def choose(self, send: Send) -> Codec:
        return self.codec

    def explain(self, send: Send) -> Explanation:
        costs = {self.codec: link_cost(send, self.codec)}
        return make_explanation(send, costs, self.codec, "the codec is fixed", send.budget_s)


class Schedule(Policy):
    """Replays decisions: each send gets the latest codec logged for its kind and target.

    Args:
        decisions: The ``log`` of another policy.

    Raises:
        ValueError: When asked about a send that the log does not cover.

    Example:
        >>> replay = dance.policy.Schedule(policy.log)
    """

    def __init__(self, decisions: Iterable[Decision]) -> None:
        self._codecs: dict[tuple[str, str], list[tuple[int, Codec]]] = {}
        for decision in sorted(decisions, key=lambda decision: decision.round):
            entries = self._codecs.setdefault((decision.kind, decision.target), [])
            entries.append((decision.round, to_codec(decision.codec)))

    def __repr__(self) -> str:
        count = sum(len(entries) for entries in self._codecs.values())
        return f"Schedule({count} decisions for {self._list_kinds() or 'nothing'})"

    def _list_kinds(self) -> str:
        return ", ".join(sorted(_describe_kind(kind, target) for kind, target in self._codecs))

    def _find_entry(self, send: Send) -> tuple[int, Codec]:
        """Returns the round and the codec of the latest decision up to the round of ``send``."""
        entries = self._codecs.get((send.kind, send.target), ())
        earlier_entries = [
            (first_round, codec) for first_round, codec in entries if first_round <= send.round
        ]
        if not earlier_entries:
            raise ValueError(
                f"schedule: no decision for {_describe_kind(send.kind, send.target)} "
                f"up to round {send.round}; known kinds: {self._list_kinds() or 'none'}"
            )
        return earlier_entries[-1]

    def choose(self, send: Send) -> Codec:
        _, codec = self._find_entry(send)
        return codec

    def explain(self, send: Send) -> Explanation:
        first_round, codec = self._find_entry(send)
        reason = f"replayed from round {first_round}"
        return make_explanation(send, {codec: link_cost(send, codec)}, codec, reason, send.budget_s)


def _describe_kind(kind: str, target: str) -> str:
    return f"{kind!r} to {target}" if target else repr(kind)
