"""The default outer step of a codec: the decay of its residuals, and the learning rate that compensates.

A sparse codec sends a small part of an update and leaves the rest in the residual. On non-IID data a stale
residual pulls the model back towards an old update of one rank, so residuals decay. The decayed part would be
missing from the outer steps, so their learning rate is raised.
"""

from __future__ import annotations

from dance.codecs import Codec
from dance.codecs.sparse import Dgc, TopK

_DECAY = 0.95
_MOST_MORE = 1.0  # reached at a ratio of 1/128; sparser codecs would need more, but are too noisy for it


def decay_of(codec: Codec) -> float:
    """Returns the part of a residual that the next round adds to its input."""
    return _DECAY if isinstance(codec, (TopK, Dgc)) else 1.0


def rate_of(codec: Codec, decay: float, hops: int = 1) -> float:
    """Returns the outer learning rate at which a constant update is applied in full despite the decay.

    With the decay of 0.95 that is 1 + 1 / (128 ratio), and as much more for the second of two ``hops``, in
    which the sum is encoded again. It fits normal and heavier-tailed changes within a tenth for each hop, for
    ratios from 1/64 to 1/4.
    """
    if not isinstance(codec, (TopK, Dgc)):
        return 1.0
    more = (1.0 - decay) / (1.0 - _DECAY) / (128.0 * codec.ratio)
    return 1.0 + hops * min(_MOST_MORE, more)
