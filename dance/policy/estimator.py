"""The estimate of the link that a user's policy sees in collectives, which is the same at all ranks.

A measured transfer is uncertain by the time of its encoding, because receivers also wait for the sender's
encoder.
"""

from __future__ import annotations

from dance.codecs import Codec
from dance.policy.base import Figures, Policy, Send
from dance.policy.consensus import ConsensusPolicy
from dance.policy.fixed import Fixed, Schedule


class Estimator(ConsensusPolicy):
    """Measures the calls of ``policy`` as `Auto` does its own, and tells it what the ranks agree on."""

    def __init__(self, policy: Policy) -> None:
        super().__init__(arguments="")
        self._policy = policy

    def follow(self, send: Send, codec: Codec) -> None:
        """Notes the policy's choice. After a change the ranks compare their choices and measurements."""
        self._record_choice(send, codec, changed=self._latest.get((send.kind, send.target)) != codec)
        self._latest[send.kind, send.target] = codec

    def agree(self, figures: Figures) -> None:
        super().agree(figures)
        self._policy.observe_link(self._model.link)


def make_estimator(policy: Policy, send: Send) -> ConsensusPolicy | None:
    """Returns what measures the link for ``policy``, which may be itself; None if it ignores the link."""
    inner = policy._get_inner(send)
    if isinstance(inner, ConsensusPolicy):
        return inner
    return None if type(inner) in (Fixed, Schedule) else Estimator(policy)
