"""Policies choose the codec of each send: fixed, replayed, from measurements, or by a rule of your own.

For a point-to-point packet the sender decides, but the receiver measures the link. It may report a
`LinkEstimate`, which a `Send` accepts in place of a meter. The
sender's own meter of the reverse direction is valid only for symmetric links. For collectives, all ranks of a
group make the same decision, from measurements that they have agreed on: after a call for which a
policy `shares`, its `figures` are reduced to their maximum over the ranks, and passed to `agree`. All methods
but `observe` are called on one thread, in the same order at all ranks. dance calls `choose` through `ask`.

    base, candidates, log           the base class, the codecs that a send may use, and the log of times
    auto, fixed, table, per_layer   the policies
    consensus, model                what ranks agree on, and the predicted time of a collective
    estimator                       the agreed link for a user's policy
    normal                          the errors and sizes of codecs on normal values
    migration                       the states of earlier releases

Terms:

- A *send* is a packet to a peer or one call of a collective. Its ``kind`` is what the packet carries or the
  collective's name, and its ``target`` is the receiver or the tensor's name.
- The *shape* of a call is its class of similar calls: the same collective, of a similar size.
- A *family* is the steps of ``rice``, which share their measurements, or any other single codec.
- *Figures* are the measurements that ranks exchange, as one vector. A call is *agreed* once it has been part
  of such an exchange.
- The first call with a codec is *cold*: page faults make it slower than later ones.
- ``path`` is the operating system's estimate of the TCP connections. Names that end in ``_s`` are seconds.
"""

from typing import TYPE_CHECKING

from dance.base.lazy import offer_lazily
from dance.policy.auto import Auto
from dance.policy.base import CandidateCost, Cost, Decision, Explanation, Outcome, Policy, Send
from dance.policy.fixed import Fixed, Schedule
from dance.policy.per_layer import PerLayer

# The codec "auto" does not need these.
if TYPE_CHECKING:
    from dance.policy.log import CallLog
    from dance.policy.table import Calibration, Table, read_calibration
else:
    __getattr__, __dir__ = offer_lazily(
        __name__, {"log": ["CallLog"], "table": ["Calibration", "Table", "read_calibration"]}
    )

__all__ = [
    "Auto",
    "Calibration",
    "CallLog",
    "CandidateCost",
    "Cost",
    "Decision",
    "Explanation",
    "Fixed",
    "Outcome",
    "PerLayer",
    "Policy",
    "Schedule",
    "Send",
    "Table",
    "read_calibration",
]
