"""Recovery from lost and returning nodes, for synchronous training, local SGD, gossip and GANs.

recovery   `Recovery`: regroups, compares settings, lets a `Replica` repair its state, and retries the round
transfer   `send_state` and `receive_state`: a checksummed state from one node to another, never a pickle

Terms:

- A *replica* is the state of a training method at one node, with the means to repair it.
- The *roster* of a new group lists its nodes, with the status that each has reported.
- A *donor* is the node from which another one copies its state.
"""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.distributed.recovery.recovery import AbortError, Recovery, Replica, Roster
    from dance.distributed.recovery.transfer import compress_state as compress_state
    from dance.distributed.recovery.transfer import decompress_state as decompress_state
    from dance.distributed.recovery.transfer import lacking, receive_state, send_state, take_finite, transfer
    from dance.distributed.recovery.transfer import receive_states as receive_states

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
