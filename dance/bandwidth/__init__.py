"""Links with a rate, a delay or a trace of rates, and a meter that estimates a link from timed messages."""

from typing import TYPE_CHECKING

from dance.bandwidth.meter import LinkEstimate, LinkInfo, LinkMeter, Measured, TcpEstimate
from dance.bandwidth.reading import Reading
from dance.base.lazy import offer_lazily

# Only simulations need these.
if TYPE_CHECKING:
    from dance.bandwidth.link import Link, Links, parse_link, parse_links
    from dance.bandwidth.readers import read_trace
    from dance.bandwidth.trace import Trace, cellular, markov, parse_trace, periodic, steps, walk
else:
    __getattr__, __dir__ = offer_lazily(
        __name__,
        link=["Link", "Links", "parse_link", "parse_links"],
        readers=["read_trace"],
        trace=["Trace", "cellular", "markov", "parse_trace", "periodic", "steps", "walk"],
    )

__all__ = [
    "Link",
    "LinkEstimate",
    "LinkInfo",
    "LinkMeter",
    "Links",
    "Measured",
    "Reading",
    "TcpEstimate",
    "Trace",
    "cellular",
    "markov",
    "parse_link",
    "parse_links",
    "parse_trace",
    "periodic",
    "read_trace",
    "steps",
    "walk",
]
