"""Policies choose the codec of each send: fixed, replayed from a log, or from measurements of the link.

For a point-to-point packet the sender decides, but the receiver measures the link. It may report a
`LinkEstimate`, which a `Send` accepts in place of a meter (as in dance.gan.nodes.network). The sender's own
meter of the reverse direction is valid only for symmetric links. For collectives, all ranks of a group make
the same decision, from measurements that they have agreed on (`Policy`).
"""

from dance.policy.auto import Auto
from dance.policy.base import CandidateCost, Cost, Decision, Explanation, Figures, Outcome, Policy, Row, Send
from dance.policy.candidates import CANDIDATES, WITH_FEEDBACK, WITHOUT_FEEDBACK
from dance.policy.fixed import Fixed, Schedule
from dance.policy.log import CallLog
from dance.policy.per_layer import PerLayer
from dance.policy.table import Calibration, Table, read_calibration

__all__ = [
    "CANDIDATES",
    "WITHOUT_FEEDBACK",
    "WITH_FEEDBACK",
    "Auto",
    "Calibration",
    "CallLog",
    "CandidateCost",
    "Cost",
    "Decision",
    "Explanation",
    "Figures",
    "Fixed",
    "Outcome",
    "PerLayer",
    "Policy",
    "Row",
    "Schedule",
    "Send",
    "Table",
    "read_calibration",
]
