"""`TwoLevel` wraps a transport: uncompressed collectives within a site, and that transport along the lanes.

A reduction adds up the tensors of a site. Each lane reduces one share of that sum between the sites, and its
ranks broadcast the result within their sites. So every element crosses the slow link once.

This rank is number ``levels.index`` of the ``levels.size`` ranks of its site, and that is its own lane. A
site with fewer ranks than lanes deals the lanes out in turn; ``levels.lanes`` maps those that this rank
serves to their process groups.

Residuals keep the shape and units that they have in one level, so that snapshots fit both. A rank keeps the
errors of its own shares. Any residual outside of them, left after a snapshot was loaded or tensors were
grouped differently, goes into the sum of the site.

    transport   `TwoLevel`, which the executor calls
    call        one collective: its sums within the site, and its calls along the lanes
    site        the collectives within a site, which end alike at all of its ranks
    shares      the part of a buffer that a lane carries, with its residuals
"""

from dance.distributed.transports.two_level.transport import TwoLevel

__all__ = ["TwoLevel"]
