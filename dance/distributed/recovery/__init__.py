"""Recovery from lost and returning nodes, for local SGD, gossip and GANs.

recovery   `Recovery`: regroups, compares settings, lets a `Replica` repair its state, and retries the round
transfer   `send_state` and `receive_state`: a checksummed state from one node to another, never a pickle
"""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.distributed.recovery.recovery import AbortError, Recovery, Replica, Roster
    from dance.distributed.recovery.transfer import lacking, receive_state, send_state, take_finite, transfer

__all__ = [
    "AbortError",
    "Recovery",
    "Replica",
    "Roster",
    "lacking",
    "receive_state",
    "send_state",
    "take_finite",
    "transfer",
]
