"""Compressed gossip (CHOCO, Koloskova et al. 2019): nodes average parameters in compressed packets.

    choco, node          gossip in a training loop, and a node on a graph
    vectors, step_size   the flat vectors, and the step size with its guard
    replica, repair      the recovery from lost nodes, and the repair of public copies

Terms:

- ``theta`` is a node's weights as one flat vector.
- Its *public copy* ``theta_hat`` (the ``reference``) is all that the neighbours know of them. Each round adds
  one packet to it.
- To *mix* is to move theta towards the neighbours' public copies.
- A node has a *position*, its index in the graph, and an id, its address in messages. A ``neighbor`` is given
  by its position, and a ``peer`` by its id. The edge between positions i and j has the weight w_ij.
- A graph with ``period == 1`` is *fixed*: it is the same in all rounds.
- A *guard* watches a public copy, and raises an alarm if the step size is too large.
"""

from typing import TYPE_CHECKING

from dance.base.lazy import offer_lazily
from dance.errors import needed_by

with needed_by(__name__):
    from dance.gossip.step_size import GossipOptions, theory_step_size

# The sites of `gan.attach` need only `node`.
if TYPE_CHECKING:
    from dance.gossip.choco import ChocoGossip
else:
    __getattr__, __dir__ = offer_lazily(__name__, {"choco": ["ChocoGossip"]})

__all__ = [
    "ChocoGossip",
    "GossipOptions",
    "theory_step_size",
]
