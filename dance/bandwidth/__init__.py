"""Links with a rate, a delay or a trace of rates, and a meter that estimates a link from timed messages.

meter, reading                  `LinkMeter`, and what a rank's meters say about a collective
link, trace, units              modelled links, rates that change with time, and their units
readers, mahimahi               a trace file's format, and Mahimahi's traces
tables, columns, clock          traces from tables of times and rates
iperf                           traces from the logs of iperf3
migration                       the meters of version 0.5 and earlier
"""

from typing import TYPE_CHECKING

from dance.bandwidth.meter import LinkEstimate, LinkInfo, LinkMeter, TcpEstimate
from dance.bandwidth.reading import Reading
from dance.base.lazy import offer_lazily

# Only simulations need these.
if TYPE_CHECKING:
    from dance.bandwidth.link import Link, Links, parse_links
    from dance.bandwidth.readers import read_trace
    from dance.bandwidth.trace import Trace, parse_trace
else:
    __getattr__, __dir__ = offer_lazily(
        __name__,
        {
            "link": ["Link", "Links", "parse_links"],
            "readers": ["read_trace"],
            "trace": ["Trace", "parse_trace"],
        },
    )

__all__ = [
    "Link",
    "LinkEstimate",
    "LinkInfo",
    "LinkMeter",
    "Links",
    "Reading",
    "TcpEstimate",
    "Trace",
    "parse_links",
    "parse_trace",
    "read_trace",
]
