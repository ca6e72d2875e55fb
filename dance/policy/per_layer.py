"""Policy with rules by tensor name, such as bf16 for biases and `Auto` for the rest."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any

from dance.codecs import Codec, Like
from dance.policy.base import Decision, Explanation, Policy, Send
from dance.policy.fixed import Fixed


def for_tensor(codec_or_policy: Codec | Policy, target: str) -> tuple[Codec | Policy, bool]:
    """Returns the codec or policy of the tensor ``target``, and whether a `PerLayer` rule matched.

    That is ``codec_or_policy`` itself unless it is a policy with rules.
    """
    if isinstance(codec_or_policy, Policy):
        return codec_or_policy._for_tensor(target)
    return codec_or_policy, False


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
        self._rules = [(pattern, _as_policy(codec_or_policy)) for pattern, codec_or_policy in rules.items()]
        self._default = _as_policy(default)
        # One policy may serve several patterns.
        rule_policies = [policy for _, policy in self._rules]
        self._policies = list({id(each): each for each in [*rule_policies, self._default]}.values())

    def __repr__(self) -> str:
        rules = ", ".join(f"{pattern!r}: {_format_policy(policy)}" for pattern, policy in self._rules)
        return f"PerLayer({{{rules}}}, {_format_policy(self._default)})"

    def _for_tensor(self, target: str) -> tuple[Codec | Policy, bool]:
        """Returns the innermost codec or policy of the tensor ``target``, and whether a rule matched."""
        rule = self._match_rule(target)
        outer_choice = _unwrap_fixed(self._default if rule is None else rule)
        inner_choice, _ = for_tensor(outer_choice, target)  # it may have rules of its own
        return inner_choice, rule is not None

    @property
    def log(self) -> list[Decision]:  # type: ignore[override]  # made of other logs, so it cannot be set
        decisions = []
        for policy in self._policies:
            decisions.extend(policy.log)
        return decisions

    def _match_rule(self, target: str) -> Policy | None:
        for pattern, policy in self._rules:
            if fnmatchcase(target, pattern):
                return policy
        return None

    def _get_policy(self, send: Send) -> Policy:
        policy = self._match_rule(send.target)
        return self._default if policy is None else policy

    def _get_inner(self, send: Send) -> Policy:
        return self._get_policy(send)._get_inner(send)

    def choose(self, send: Send) -> Like:
        return self._get_policy(send).choose(send)

    def explain(self, send: Send) -> Explanation:
        return self._get_policy(send).explain(send)

    def state_dict(self) -> dict[str, Any]:
        return {"policies": [policy.state_dict() for policy in self._policies]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores policies built with the same rules. Raises ValueError if their number differs."""
        if len(state["policies"]) != len(self._policies):
            raise ValueError(
                f"per-layer policy: expected the state of {len(self._policies)} policies, "
                f"got {len(state['policies'])}; build it with the rules it was saved with"
            )
        for policy, policy_state in zip(self._policies, state["policies"], strict=True):
            policy.load_state_dict(policy_state)


def _as_policy(codec_or_policy: Like | Policy) -> Policy:
    return Fixed(codec_or_policy) if isinstance(codec_or_policy, (str, Codec)) else codec_or_policy


def _format_policy(policy: Policy) -> str:
    if type(policy) is Fixed:
        return repr(str(policy.codec))
    return repr(policy)


def _unwrap_fixed(policy: Policy) -> Codec | Policy:
    """Returns the codec of a `Fixed`, so that collectives need not ask a policy."""
    return policy.codec if type(policy) is Fixed else policy
