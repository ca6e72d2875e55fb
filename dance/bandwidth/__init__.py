"""Links with a rate, a delay or a trace of rates, and a meter that estimates a link from timed messages."""

from importlib import import_module
from typing import TYPE_CHECKING

from dance.bandwidth.link import Link, Links, parse_link, parse_links
from dance.bandwidth.meter import LinkEstimate, LinkInfo, LinkMeter, Measured, TcpEstimate
from dance.bandwidth.reading import Reading
from dance.bandwidth.trace import Trace, cellular, markov, parse_trace, periodic, steps, walk

if TYPE_CHECKING:
    from dance.bandwidth.readers import read_trace
else:

    def __getattr__(name: str) -> object:
        """Imports the readers of trace files on first access, because only simulations need them."""
        if name == "read_trace":
            return import_module("dance.bandwidth.readers").read_trace
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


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
