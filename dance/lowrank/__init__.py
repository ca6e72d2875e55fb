"""The codec "lowrank" and the look-ahead, which `dance.ddp` and `dance.fsdp` share (docs/other_models.md).

Nothing here is public. Start with ``algorithm.py``, which has the whole method.

- A *tile* is a rectangle of a gradient matrix, which is compressed by itself (csrc/lowrank/tiling.h).
- A *stack* is several tiles of one shape, which a GPU computes together (``products.py``).
- A *message* is the tiles of some buckets, which share one all-reduce (``plan.py``, ``reducer.py``).
- A tile's *factor* is its product with a *basis* of a few orthonormal *directions*.
- A tile's *report* is the few numbers that travel uncompressed beside its factor.
- A step waits for the *prompt* directions. The late directions travel during the next step (``late.py``).
  They are a tile's *debt* from their arrival until that step's gradient gets them.
- The *rate* is the number of bits per parameter and step (``settings.py``, ``rate.py``). A
  *setting* is a rate and the share of prompt directions (``wait_choice.py``).

``reducer.py`` runs the all-reduces of a step and holds the state. ``look_ahead.py``, ``rollback.py``,
``discards.py`` and ``masks.py`` work with any codec.

    tiles, planner, budget        the state of tiles, the plans of messages, and each tensor's share
    rate_choice, worth, outlook   the automatic setting, and what the model allows it to choose
    peers, moves, precision       the other ranks, the steps of the look-ahead, and fine codecs
    migration                     the snapshots of earlier releases
"""
