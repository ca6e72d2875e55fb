"""One row of the table."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Count:
    """The ``value`` of a ``quantity``, such as host waits per step, for a feature or kernel."""

    subject: str
    quantity: str
    value: float
