"""Policy with rules by tensor name, such as bf16 for biases and `Auto` for the rest."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any

import numpy as np

from dance.codecs import Codec, Like
from dance.policy.base import Decision, Explanation, Figures, Outcome, Policy, Send
from dance.policy.fixed import Fixed


def for_tensor(like: Codec | Policy, target: str) -> tuple[Codec | Policy, bool]:
    """Returns the codec or policy of the tensor ``target``, and whether a `PerLayer` rule matched.

    That is ``like`` itself unless it is a policy with rules.
    """
    return like.for_tensor(target) if isinstance(like, Policy) else (like, False)


class PerLayer(Policy):
    """Chooses a codec or policy by tensor name.

    The name is the ``key`` of a collective: the parameter name in DDP and local SGD, the module name in
    FSDP2. Each nested policy learns from its own calls, and ``log`` concatenates their decisions; to replay a
    run, pass the same rules with ``default=Schedule(auto.log)``.

    Args:
        rules: Codecs or policies by glob pattern, such as ``layer[12].*``; the first match wins.
        default: The codec or policy of all other tensors.

    Raises:
        ValueError: A codec's string is invalid.

    Example:
        >>> policy = dance.policy.PerLayer({"*.bias": "bf16"}, default=dance.policy.Auto())
    """

    def __init__(self, rules: Mapping[str, Like | Policy], default: Like | Policy) -> None:
        self._rules = [(pattern, _policy(each)) for pattern, each in rules.items()]
        self._default = _policy(default)
        self._latest_asked = self._default
        # One policy may serve several patterns.
        self._policies = list(dict.fromkeys([*(policy for _, policy in self._rules), self._default]))
        self._lengths = [0] * len(self._policies)

    def __repr__(self) -> str:
        rules = ", ".join(f"{pattern!r}: {_shown(policy)}" for pattern, policy in self._rules)
        return f"PerLayer({{{rules}}}, {_shown(self._default)})"

    def rule_of(self, target: str) -> Codec | Policy | None:
        """Returns the codec or policy of the first pattern that matches, None if none does."""
        policy = self._matching(target)
        return None if policy is None else _plain(policy)

    @property
    def default(self) -> Codec | Policy:
        """The codec or policy of names that no pattern matches."""
        return _plain(self._default)

    def for_tensor(self, target: str) -> tuple[Codec | Policy, bool]:
        rule = self.rule_of(target)
        return for_tensor(self.default if rule is None else rule, target)[0], rule is not None

    @property
    def log(self) -> list[Decision]:  # type: ignore[override]  # made of other logs, so it cannot be set
        return [decision for policy in self._policies for decision in policy.log]

    def _matching(self, target: str) -> Policy | None:
        return next((policy for pattern, policy in self._rules if fnmatchcase(target, pattern)), None)

    def _of(self, send: Send) -> Policy:
        return self._matching(send.target) or self._default

    def choose(self, send: Send) -> Codec:
        self._latest_asked = self._of(send)
        return self._latest_asked.choose(send)

    def explain(self, send: Send) -> Explanation:
        return self._of(send).explain(send)

    def observe(self, send: Send, codec: Codec, outcome: Outcome) -> None:
        self._of(send).observe(send, codec, outcome)

    def shares(self, call: int) -> bool:
        return self._latest_asked.shares(call)

    def figures(self) -> Figures:
        """Returns the concatenated measurements of all nested policies."""
        figures = [policy.figures() for policy in self._policies]
        self._lengths = [each.size for each in figures]
        return np.concatenate(figures)

    def agree(self, figures: Figures) -> None:
        parts = np.split(figures, np.cumsum(self._lengths)[:-1])
        for policy, part in zip(self._policies, parts, strict=True):
            policy.agree(part)

    def state_dict(self) -> dict[str, Any]:
        return {"policies": [policy.state_dict() for policy in self._policies]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores policies built with the same rules. Raises ValueError if their number differs."""
        if len(state["policies"]) != len(self._policies):
            raise ValueError(
                f"per-layer policy: expected the state of {len(self._policies)} policies, "
                f"got {len(state['policies'])}; build it with the rules it was saved with"
            )
        for policy, each in zip(self._policies, state["policies"], strict=True):
            policy.load_state_dict(each)


def _policy(each: Like | Policy) -> Policy:
    return Fixed(each) if isinstance(each, (str, Codec)) else each


def _shown(policy: Policy) -> str:
    part = _plain(policy)
    return repr(str(part) if isinstance(part, Codec) else part)


def _plain(policy: Policy) -> Codec | Policy:
    """Returns the codec of a `Fixed`, so that collectives need not ask a policy."""
    return policy.codec if type(policy) is Fixed else policy
